//! Connects a command to the cluster. All commands connect through this module.
//!
//! Guarantees: connecting takes no longer than the timeout. The context file is updated automatically when
//! the members or the client certificate change, and a failure to update it does not fail the command.
//! Retries are left to the client library.

use std::path::Path;
use std::sync::OnceLock;
use std::time::{Duration, SystemTime};

use nodenomad_client::{Client, ContextError, TraceParent};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::metadata::map::NodeState;
use nodenomad_model::wire::NodeRecord;
use nodenomad_net::happy_eyeballs::STAGGER_MS;
use nodenomad_net::identity::Identity;
use nodenomad_net::rng::Rng;
use nodenomad_net::transport::quic::BindError;
use nodenomad_net::wire::{MapReply, StatusReply};
use nodenomad_view::cluster::{Cluster, NodeView, ShardView};
use nodenomad_view::observation::{self, LeaderWait, Observed};
use nodenomad_view::view_model::HealthMessage;
use tokio::time::Instant;

use crate::cluster::context_file::{Context, refresh_endpoints, sdk_fields, write_with_sdk_fields};
use crate::cluster::endpoint_hint::EndpointHint;
use crate::cluster::global::Global;
use crate::output::exit::Exit;
use crate::output::failure::{Failure, OrFail};
use crate::output::ui::{Ui, set_cluster};

/// The client library enforces the timeout itself. This margin is a fallback for cases in which it does not.
const GRACE: Duration = Duration::from_millis(250);

/// Connects to the cluster selected by the global options.
pub async fn connect(global: &Global) -> Result<Client, Failure> {
    if let Some(simulation) = &global.simulation {
        return Ok(simulation.client.clone());
    }
    let target = global.target()?;
    let client = connect_with_hint(&target.context, target.timeout).await?;
    // With `--endpoint`, an insecure context can reach another cluster than the one that it names.
    set_cluster(match target.context.name.as_str() {
        name if !name.is_empty() && global.endpoint.is_empty() => format!("context {}", name.escape_debug()),
        _ => format!("cluster at {}", target.context.endpoints.join(", ")),
    });
    if let Some(file) = &target.file {
        update_context_file(file, &target.context, &client).await;
    }
    Ok(if global.trace { client.with_trace(trace(global)) } else { client })
}

/// Connects without waiting for endpoints that a recent command found silent.
async fn connect_with_hint(context: &Context, timeout: Duration) -> Result<Client, Failure> {
    let hint = EndpointHint::of(&context.endpoints);
    let reordered = hint.as_ref().and_then(|hint| hint.reordered(SystemTime::now()));
    let reordered = reordered.map(|endpoints| Context { endpoints, ..context.clone() });
    let began = Instant::now();
    let client = connect_to(reordered.as_ref().unwrap_or(context), timeout).await?;
    if reordered.is_none()
        && began.elapsed() >= Duration::from_millis(STAGGER_MS)
        && client.tunnel_entry().is_none()
        && let Some((hint, responder)) = hint.zip(client.nearest_address())
    {
        hint.record(&responder);
    }
    Ok(client)
}

/// Warns that `what`, such as "watches", skip the keys of `range` that are in the memory tier.
pub fn warn_of_memory_prefixes(ui: &Ui, client: &Client, range: &KeyRange, what: &str) {
    for prefix in client.memory_prefixes(range) {
        ui.warn(&format!(
            "{what} skip the keys under `{}`, whose class has storage=memory",
            prefix.escape_ascii()
        ));
    }
}

/// The one trace of this process, which is announced when it is first used.
fn trace(global: &Global) -> TraceParent {
    static TRACE: OnceLock<TraceParent> = OnceLock::new();
    *TRACE.get_or_init(|| {
        let rng = Rng::system();
        let trace_id = (u128::from(rng.number()) << 64) | u128::from(rng.number().max(1));
        global.ui().note(&format!("to see the trace: nomad debug slow --trace-id {trace_id:032x}"));
        TraceParent { trace_id, span_id: 0, sampled: true }
    })
}

/// Connects to the cluster of a context.
pub async fn connect_to(context: &Context, timeout: Duration) -> Result<Client, Failure> {
    let what = || format!("cannot reach the cluster at {}", context.endpoints.join(", "));
    match tokio::time::timeout(timeout + GRACE, context.connect(Some(timeout))).await {
        Ok(Err(ContextError::Connect(error))) => Err(error).or_fail(what),
        Ok(Err(error)) => Err(context_failure(context, &error)),
        Ok(Ok(client)) => {
            if let Ok(region) = std::env::var("NODENOMAD_REGION") {
                client.set_region(&region);
            }
            Ok(client)
        }
        Err(_) => Err(Failure::new(Exit::Unreachable, what())
            .because(format!("no node responded within {}", humantime::format_duration(timeout)))),
    }
}

/// Rewrites the client's context file if the members or the client certificate have changed.
pub async fn update_context_file(file: &Path, context: &Context, client: &Client) {
    if let Some(newer) = context.renewed_by(client).await
        // Another process may have stored a different key in the meantime.
        && Context::read(file).is_ok_and(|stored| stored == *context)
    {
        rewrite(file, &newer);
    }
}

/// Fetches the latest shard map, so that the caller sees the effect of its own admin request.
pub async fn map(client: &Client) -> Result<MapReply, Failure> {
    let map = client.newest_map().await.or_fail(|| "cannot fetch the shard map".to_owned())?;
    Ok(nodenomad_view::metadata::to_wire(client, &map))
}

/// Returns the members' addresses as currently known to the client.
pub fn members(client: &Client) -> Vec<String> {
    client.members().into_iter().map(|(_, address)| address.0).collect()
}

/// Fetches the status of all nodes.
pub async fn status(client: &Client) -> Result<StatusReply, Failure> {
    client.status().await.or_fail(|| "cannot get the status of the nodes".to_owned())
}

/// Fetches the current views of all shards. Fails without a quorum.
pub async fn shards(client: &Client) -> Result<Vec<ShardView>, Failure> {
    let Layout { shards, outage, .. } = layout(client).await?;
    require_quorum(outage.as_ref()).map(|()| shards)
}

/// The nodes and shards, from the same reports as `status`.
pub struct Layout {
    pub nodes: Vec<NodeView>,
    pub shards: Vec<ShardView>,
    /// Why they come from the members' own reports, if they do.
    pub outage: Option<HealthMessage>,
}

pub async fn layout(client: &Client) -> Result<Layout, Failure> {
    let what = || "cannot get the status of the nodes".to_owned();
    let leader = Box::pin(client.status_with_details());
    match observation::observe(client, LeaderWait::UntilTimeout, leader).await.or_fail(what)? {
        Observed::Leader((status, details)) => {
            let map = map(client).await?;
            let cluster = Cluster::new(&map, &status).with_evidence(&details.evidence);
            let shards = cluster.shards();
            Ok(Layout { nodes: cluster.nodes_with(&shards), shards, outage: None })
        }
        Observed::Members(probe) => {
            let model = observation::from_members(client, probe, None).or_fail(what)?;
            Ok(Layout {
                nodes: model.nodes.into_iter().map(|row| row.view).collect(),
                shards: model.shards.into_iter().map(|row| row.view).collect(),
                outage: model.messages.into_iter().next(),
            })
        }
    }
}

/// Ends a command that has shown the members' own reports, so that a script does not rely on them.
pub fn require_quorum(outage: Option<&HealthMessage>) -> Result<(), Failure> {
    let Some(outage) = outage else { return Ok(()) };
    let failure = Failure::new(Exit::Unreachable, "cannot get the status from the meta leader");
    Err(failure.because(outage.text.clone()).hint(outage.hint.clone()))
}

/// Returns the members' addresses, ordered by node ID.
pub fn member_endpoints(nodes: &[NodeRecord]) -> Vec<String> {
    let mut members: Vec<&NodeRecord> =
        nodes.iter().filter(|node| node.state != NodeState::Left.name()).collect();
    members.sort_by_key(|node| node.node);
    members.into_iter().map(|node| node.quic.clone()).collect()
}

/// Rewrites a context file if the members' addresses have changed.
pub fn refresh(file: &Path, context: &Context, members: &[String]) {
    let endpoints = refresh_endpoints(&context.endpoints, members);
    if endpoints != context.endpoints {
        rewrite(file, &Context { endpoints, ..context.clone() });
    }
}

fn rewrite(file: &Path, context: &Context) {
    if let Err(failure) = write_with_sdk_fields(file, context, &sdk_fields(file)) {
        tracing::debug!(file = %file.display(), cause = ?failure.because, "cannot refresh the context file");
    }
}

/// Returns the context with `identity` as its credentials.
pub fn with_identity(context: Context, identity: &Identity) -> Context {
    context.with_identity(identity)
}

/// Converts an error that prevents any connection attempt.
fn context_failure(context: &Context, error: &ContextError) -> Failure {
    match error {
        ContextError::Bind(cause) => {
            let exit = match cause {
                BindError::Identity(_) | BindError::Tls(_) => Exit::Usage,
                BindError::NotLoopback(_) | BindError::CannotListen | BindError::Socket { .. } => {
                    Exit::Unreachable
                }
            };
            Failure::new(exit, "cannot open a connection").caused_by(cause)
        }
        _ => Failure::usage(format!("the context `{}` cannot be used", context.name))
            .caused_by(error)
            .hint("nomad context ls, or pass another file to -c"),
    }
}
