//! The gRPC services for data, and the standard services for health checks and reflection.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::IntoResponse;
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};
use nodenomad_api::data::query::{QueryRun, parameters, warning_message};
use nodenomad_api::data::read::{self, Scan};
use nodenomad_api::data::write::{self, Written};
use nodenomad_api::data::{batch, changes, collections, convert, coordination, feeds, pubsub, turns};
use nodenomad_api::grpc::{Messages, streaming, unary, unary_with_limit};
use nodenomad_api::proto::{self, operation::Kind};
use nodenomad_api::{Call, OrProblem, Problem};
use nodenomad_client::Reading;
use nodenomad_gateway::Host;
use nodenomad_model::clock::time::Timestamp;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::server::NamedService;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tower_service::Service;

use super::rest::{BODY_MAX_BYTES, TXN_BODY_MAX_BYTES, query_graph, write_graph};

/// The maximum size of a request to the standard services, which need no credential.
const STANDARD_REQUEST_MAX_BYTES: usize = 4096;
/// A put can have two values: the new one, and that of its condition.
pub const PUT_MAX_BYTES: usize = 2 * BODY_MAX_BYTES;
/// How often a health watch checks the node.
const HEALTH_INTERVAL: Duration = Duration::from_secs(1);
const SERVICES: [&str; 6] = [
    "",
    "nomad.v1.Kv",
    "nomad.v1.Cluster",
    "nomad.v1.Collections",
    "nomad.v1.Coordination",
    "nomad.v1.PubSub",
];
/// See `GatewaysResponse.features` in kv.proto. Add a name for each new method, and for each new field of a request.
const FEATURES: &[&str] = &[
    "add",
    "allow_accepted",
    "batch",
    "count",
    "delete_prefix",
    "expire",
    "feeds",
    "get_many",
    "gzip",
    "incr_ttl",
    "multiplex",
    "multiplex_stream",
    "previous_values",
    "skip_renewal",
];

/// Reports the result of `/readyz` for every service.
#[derive(Clone)]
struct Readiness(Router);

pub fn router(host: &Host) -> Router {
    const VALID: &str = "the build has generated valid descriptors";
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(proto::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    Router::new()
        .route("/nomad.v1.Kv/Get", unary(get))
        .route("/nomad.v1.Kv/Put", unary_with_limit(PUT_MAX_BYTES, put))
        .route("/nomad.v1.Kv/Delete", unary_with_limit(BODY_MAX_BYTES, delete))
        .route("/nomad.v1.Kv/Incr", unary(incr))
        .route("/nomad.v1.Kv/Add", unary(add))
        .route("/nomad.v1.Kv/GetMany", unary(get_many))
        .route("/nomad.v1.Kv/Expire", unary(expire))
        .route("/nomad.v1.Kv/Batch", unary_with_limit(BODY_MAX_BYTES, write_batch))
        .route("/nomad.v1.Kv/Count", unary(count))
        .route("/nomad.v1.Kv/DeletePrefix", unary(delete_prefix))
        .route("/nomad.v1.Kv/Txn", unary_with_limit(TXN_BODY_MAX_BYTES, txn))
        .route("/nomad.v1.Kv/Snapshot", unary(snapshot))
        .route("/nomad.v1.Kv/Range", streaming(range))
        .route("/nomad.v1.Kv/Query", streaming(query))
        .route("/nomad.v1.Kv/GraphWrite", unary(write_graph))
        .route("/nomad.v1.Kv/Changes", streaming(changes::open))
        .route("/nomad.v1.Kv/CreateFeed", unary(feeds::create))
        .route("/nomad.v1.Kv/ListFeeds", unary(feeds::list))
        .route("/nomad.v1.Kv/DeleteFeed", unary(feeds::delete))
        .route("/nomad.v1.Kv/FollowFeed", streaming(feeds::follow))
        .route("/nomad.v1.Kv/Gateways", unary(gateways))
        .route("/nomad.v1.Coordination/AcquireLock", unary(coordination::acquire))
        .route("/nomad.v1.Coordination/RenewLock", unary(coordination::renew))
        .route("/nomad.v1.Coordination/ReleaseLock", unary(coordination::release))
        .route("/nomad.v1.Coordination/GetLock", unary(coordination::get))
        .route("/nomad.v1.Coordination/ObserveLock", streaming(observe_lock))
        .route("/nomad.v1.Coordination/Register", unary(coordination::register))
        .route("/nomad.v1.Coordination/Deregister", unary(coordination::deregister))
        .route("/nomad.v1.PubSub/Publish", unary_with_limit(BODY_MAX_BYTES, pubsub::publish))
        .route("/nomad.v1.PubSub/Subscribe", streaming(pubsub::subscribe))
        .route("/nomad.v1.Collections/Update", unary_with_limit(BODY_MAX_BYTES, update_collection))
        .route("/nomad.v1.Collections/Read", unary_with_limit(BODY_MAX_BYTES, collections::read_elements))
        .merge(mount(
            HealthServer::new(Readiness(host.probes()))
                .accept_compressed(Gzip)
                .max_decoding_message_size(STANDARD_REQUEST_MAX_BYTES),
        ))
        .merge(mount(
            reflection()
                .build_v1()
                .expect(VALID)
                .accept_compressed(Gzip)
                .max_decoding_message_size(STANDARD_REQUEST_MAX_BYTES),
        ))
        // Some clients know only the earlier version.
        .merge(mount(
            reflection()
                .build_v1alpha()
                .expect(VALID)
                .accept_compressed(Gzip)
                .max_decoding_message_size(STANDARD_REQUEST_MAX_BYTES),
        ))
}

fn mount<S>(service: S) -> Router
where
    S: Service<Request, Error = Infallible, Response: IntoResponse, Future: Send> + NamedService,
    S: Clone + Send + Sync + 'static,
{
    Router::new().route_service(&format!("/{}/{{method}}", S::NAME), service)
}

pub async fn get(call: Call, request: proto::GetRequest) -> Result<proto::GetResponse, Problem> {
    let (row, pending) = read::get_with_pending(&call, request, |value| 2 * value.len()).await?;
    Ok(proto::GetResponse { row, pending_writes: pending.unwrap_or(0) })
}

async fn get_many(call: Call, request: proto::GetManyRequest) -> Result<proto::GetManyResponse, Problem> {
    read::get_many(&call, request, |value| 2 * value.len()).await
}

/// A client that retries with an ID must opt in to accepted writes, or it could mistake one for a committed write.
fn for_client(
    written: Written,
    id: Option<proto::WriteId>,
    allow_accepted: bool,
) -> Result<Written, Problem> {
    if id.is_none() || allow_accepted { Ok(written) } else { written.refuse_accepted() }
}

pub async fn put(call: Call, request: proto::PutRequest) -> Result<proto::PutResponse, Problem> {
    let proto::PutRequest { key, value, ttl_ms, condition, id, allow_accepted } = request;
    let operation = proto::Operation { key, kind: Some(Kind::Put(proto::PutOperation { value, ttl_ms })) };
    let written = write::write(&call, operation, condition, id).await?;
    Ok(match for_client(written, id, allow_accepted)? {
        Written::Applied { ts, .. } => proto::PutResponse { done: true, ts, ..Default::default() },
        Written::Accepted { copies } => {
            proto::PutResponse { done: true, accepted_copies: copies, ..Default::default() }
        }
        failed => proto::PutResponse { current: failed.current(), ..Default::default() },
    })
}

pub async fn delete(call: Call, request: proto::DeleteRequest) -> Result<proto::DeleteResponse, Problem> {
    let operation =
        proto::Operation { key: request.key, kind: Some(Kind::Delete(proto::DeleteOperation {})) };
    let written = write::write(&call, operation, request.condition, request.id).await?;
    Ok(match for_client(written, request.id, request.allow_accepted)? {
        Written::Applied { ts, result } => {
            proto::DeleteResponse { done: true, ts, existed: result.existed, ..Default::default() }
        }
        Written::Accepted { copies } => {
            proto::DeleteResponse { done: true, accepted_copies: copies, ..Default::default() }
        }
        failed => proto::DeleteResponse { current: failed.current(), ..Default::default() },
    })
}

pub async fn incr(call: Call, request: proto::IncrRequest) -> Result<proto::IncrResponse, Problem> {
    let operation = proto::Operation {
        key: request.key,
        kind: Some(Kind::Incr(proto::IncrOperation { by: request.by, ttl_ms: request.ttl_ms })),
    };
    let written = write::write(&call, operation, None, request.id).await?;
    let (ts, result) = match for_client(written, request.id, request.allow_accepted)? {
        Written::Accepted { copies } => {
            return Ok(proto::IncrResponse { accepted_copies: copies, ..Default::default() });
        }
        written => written.unconditional()?,
    };
    Ok(proto::IncrResponse { value: result.value, ts, accepted_copies: 0 })
}

async fn add(call: Call, request: proto::AddRequest) -> Result<proto::IncrResponse, Problem> {
    let operation = proto::Operation { key: request.key, kind: request.add.map(Kind::Add) };
    let written = write::write(&call, operation, None, request.id).await?;
    let (ts, result) = written.refuse_accepted()?.unconditional()?;
    Ok(proto::IncrResponse { value: result.value, ts, accepted_copies: 0 })
}

async fn expire(call: Call, request: proto::ExpireRequest) -> Result<proto::ExpireResponse, Problem> {
    write::expire(&call, request).await
}

async fn write_batch(call: Call, request: proto::BatchRequest) -> Result<proto::BatchResponse, Problem> {
    batch::write(&call, request).await
}

async fn count(call: Call, request: proto::CountRequest) -> Result<proto::CountResponse, Problem> {
    Ok(proto::CountResponse { count: read::count(&call, request.range.as_ref()).await? })
}

async fn delete_prefix(
    call: Call,
    request: proto::DeletePrefixRequest,
) -> Result<proto::DeletePrefixResponse, Problem> {
    let deletion = write::delete_prefix(&call, &request.prefix).await?;
    Ok(proto::DeletePrefixResponse {
        deleted: deletion.deleted,
        job: deletion.job.unwrap_or(0),
        skipped_prefixes: deletion.skipped,
    })
}

pub async fn txn(call: Call, request: proto::TxnRequest) -> Result<proto::TxnResponse, Problem> {
    write::txn(&call, request).await
}

async fn update_collection(
    call: Call,
    request: proto::CollectionUpdateRequest,
) -> Result<proto::CollectionUpdateResponse, Problem> {
    collections::update(&call, request, None).await
}

pub async fn snapshot(
    call: Call,
    mut request: proto::SnapshotRequest,
) -> Result<proto::SnapshotResponse, Problem> {
    let key = std::mem::take(&mut request.get);
    let mut response = choose_snapshot(call.clone(), request).await?;
    if !key.is_empty() && response.at != 0 {
        // After a failure, the client reads the key itself. An error here would lose the ticket of its turn.
        response.got = get(call, proto::GetRequest { key, at: response.at, ..Default::default() }).await.ok();
    }
    Ok(response)
}

async fn choose_snapshot(
    call: Call,
    request: proto::SnapshotRequest,
) -> Result<proto::SnapshotResponse, Problem> {
    const FAILED: &str = "cannot take a snapshot";
    let ranges = convert::ranges(&request.ranges)?;
    let reading = convert::ranges(&request.reading)?;
    if !reading.is_empty() && !ranges.is_empty() {
        return Err(Problem::invalid("`ranges` cannot be combined with `reading`"));
    }
    if reading.is_empty() || request.extend == 0 {
        let mut response =
            turns::poll(&call, &request, if reading.is_empty() { &ranges } else { &reading }).await?;
        if response.queued {
            return Ok(response);
        }
        if let Some(range) = reading.first() {
            let first = call.client().first_timestamp(&reading).await.or_problem(FAILED)?;
            call.note_leader(range.start.name());
            (response.at, response.partial) = (first.at.0, first.is_partial);
        } else {
            response.at = read::snapshot(&call, &ranges).await?.0;
        }
        return Ok(response);
    }
    let mut limits = request.limits.into_iter();
    let mut with_limit = |range| {
        let limit = limits.next().unwrap_or(0);
        Reading { range, limit: (limit != 0).then_some(limit.unsigned_abs()), reverse: limit < 0 }
    };
    let reading: BTreeSet<Reading> = reading.into_iter().map(&mut with_limit).collect();
    let earlier: BTreeSet<Reading> = convert::ranges(&request.earlier)?.into_iter().map(with_limit).collect();
    let at = call
        .client()
        .extend_snapshot(Timestamp(request.extend), &earlier, &reading)
        .await
        .or_problem(FAILED)?;
    Ok(proto::SnapshotResponse { at: at.map_or(0, |at| at.0), partial: at.is_some(), ..Default::default() })
}

async fn range(call: Call, request: proto::RangeRequest) -> Result<Messages<proto::RangeResponse>, Problem> {
    let scan = Scan::begin(&call, &request).await?;
    let (at, limit) = (scan.at.0, if request.limit == 0 { u64::MAX } else { request.limit });
    let mut skipped = if at == 0 { Vec::new() } else { call.client().memory_prefixes(&scan.range) };
    Ok(scan
        .pages(call, limit)
        .await?
        .map_ok(move |page| proto::RangeResponse {
            rows: page.rows,
            at,
            skipped_prefixes: std::mem::take(&mut skipped),
        })
        .boxed())
}

async fn query(call: Call, request: proto::QueryRequest) -> Result<Messages<proto::QueryResponse>, Problem> {
    if !request.graph.is_empty() {
        return query_graph(call, request).await;
    }
    let json = Some(request.parameters_json.as_str()).filter(|json| !json.is_empty());
    let at = (request.at != 0).then_some(Timestamp(request.at));
    let max_rows_read = Some(request.max_rows_read).filter(|rows| *rows != 0);
    let run = QueryRun::start(call, &request.query, parameters(json)?, at, max_rows_read)
        .await?
        .strict(request.strict);
    let columns = Some(run.columns().to_vec());
    let messages = futures_util::stream::try_unfold((run, columns), |(mut run, columns)| async move {
        // The warnings are known after the last row, and their message is the last.
        if !run.warnings().is_empty() {
            return Ok(None);
        }
        let batch = run.next_batch(0).await?;
        if batch.is_none() && columns.is_none() && run.warnings().is_empty() {
            return Ok::<_, Problem>(None);
        }
        let stats = run.stats();
        let message = proto::QueryResponse {
            columns: columns.unwrap_or_default(),
            rows_json: batch.unwrap_or_default(),
            at: stats.at.unwrap_or_default().0,
            read_rows: stats.read_rows,
            read_bytes: stats.read_bytes,
            not_json: stats.not_json,
            warnings: run.warnings().iter().map(warning_message).collect(),
        };
        Ok(Some((message, (run, None))))
    });
    Ok(messages.boxed())
}

async fn gateways(call: Call, _request: proto::GatewaysRequest) -> Result<proto::GatewaysResponse, Problem> {
    let map = call.client().refresh().await.or_problem("cannot list the gateways")?;
    let gateways = map.members().filter_map(|(node, member)| {
        // The cluster metadata gets a node's address only some time after the node has started.
        let address =
            if node == call.host().node() { call.host().http_address() } else { member.http.clone() };
        (!address.is_empty()).then(|| proto::Gateway {
            node: node.to_string(),
            address,
            zone: member.zone.clone(),
        })
    });
    let (cluster_id, seen) = (call.host().cluster_id().to_owned(), call.client().seen().0);
    let features = FEATURES.iter().map(|name| (*name).to_owned()).collect();
    Ok(proto::GatewaysResponse { cluster_id, gateways: gateways.collect(), seen, features })
}

async fn observe_lock(
    call: Call,
    request: proto::GetLockRequest,
) -> Result<Messages<proto::LockResponse>, Problem> {
    coordination::observe(call, request.name, false).await
}

impl Readiness {
    async fn status(&self, service: &str) -> ServingStatus {
        let request = Request::get("/readyz").body(Body::empty()).expect("the request is valid");
        let Ok(response) = self.0.clone().call(request).await;
        match (SERVICES.contains(&service), response.status().is_success()) {
            (false, _) => ServingStatus::ServiceUnknown,
            (true, true) => ServingStatus::Serving,
            (true, false) => ServingStatus::NotServing,
        }
    }
}

#[tonic::async_trait]
impl Health for Readiness {
    type WatchStream = BoxStream<'static, tonic::Result<HealthCheckResponse>>;

    async fn check(
        &self,
        request: tonic::Request<HealthCheckRequest>,
    ) -> tonic::Result<tonic::Response<HealthCheckResponse>> {
        match self.status(&request.into_inner().service).await {
            ServingStatus::ServiceUnknown => Err(tonic::Status::not_found("there is no such service")),
            status => Ok(HealthCheckResponse { status: status.into() }.into()),
        }
    }

    async fn watch(
        &self,
        request: tonic::Request<HealthCheckRequest>,
    ) -> tonic::Result<tonic::Response<Self::WatchStream>> {
        let state = (self.clone(), request.into_inner().service, None);
        let changes = stream::unfold(state, |(readiness, service, last)| async move {
            loop {
                let status = readiness.status(&service).await;
                if Some(status) != last {
                    return Some((
                        Ok(HealthCheckResponse { status: status.into() }),
                        (readiness, service, Some(status)),
                    ));
                }
                tokio::time::sleep(HEALTH_INTERVAL).await;
            }
        });
        Ok(changes.boxed().into())
    }
}
