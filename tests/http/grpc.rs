//! gRPC's standard services, and its errors.

use std::io::{Read, Write};

use nodenomad_api::proto;
use prost::Message;

use crate::support::grpc::{Status, frame};
use crate::support::{Cluster, Http, single_with, ts};

/// `grpc.health.v1.HealthCheckRequest`.
#[derive(prost::Message)]
struct HealthRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(prost::Message)]
struct HealthResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// The two kinds of `ServerReflectionRequest` that `grpcurl` needs.
#[derive(prost::Message)]
struct ReflectionRequest {
    #[prost(string, optional, tag = "4")]
    file_containing_symbol: Option<String>,
    #[prost(string, optional, tag = "7")]
    list_services: Option<String>,
}

/// The responses to them, still encoded.
#[derive(prost::Message)]
struct ReflectionResponse {
    #[prost(bytes = "vec", tag = "4")]
    files: Vec<u8>,
    #[prost(bytes = "vec", tag = "6")]
    services: Vec<u8>,
}

#[tokio::test(flavor = "multi_thread")]
async fn health_checks_and_reflection_need_no_credential() {
    const SERVING: i32 = 1;
    let cluster = Cluster::single();
    let http = Http::anonymous(&cluster, 0).ready().await;
    let health = |service: &str| HealthRequest { service: service.to_owned() };
    let check =
        async |service| http.call::<HealthResponse>("/grpc.health.v1.Health/Check", &health(service)).await;
    for service in ["", "nomad.v1.Kv", "nomad.v1.Cluster"] {
        assert_eq!(check(service).await.unwrap().status, SERVING);
    }
    assert_eq!(check("other").await.unwrap_err().grpc, Some(5));
    let watch = http.call_streaming::<HealthResponse>("/grpc.health.v1.Health/Watch", &health("")).await;
    assert_eq!(watch.unwrap().next().await.unwrap().unwrap().status, SERVING);

    for version in ["v1", "v1alpha"] {
        let method = format!("/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo");
        let list = ReflectionRequest { list_services: Some(String::new()), ..Default::default() };
        let listed: ReflectionResponse = http.call(&method, &list).await.unwrap();
        for (service, message) in [
            ("nomad.v1.Kv", "TxnRequest"),
            ("nomad.v1.Cluster", "Monitor"),
            ("nomad.v1.PubSub", "SubscribeRequest"),
            ("grpc.health.v1.Health", "Check"),
        ] {
            assert!(String::from_utf8_lossy(&listed.services).contains(service), "{version} {service}");
            let describe =
                ReflectionRequest { file_containing_symbol: Some(service.into()), ..Default::default() };
            let described: ReflectionResponse = http.call(&method, &describe).await.unwrap();
            assert!(String::from_utf8_lossy(&described.files).contains(message), "{version} {service}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_malformed_call_gets_a_status_and_an_error_object() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    let put = |id| frame(&proto::PutRequest { key: "a".into(), id, ..Default::default() });
    let id = proto::WriteId { client: 1, sequence: 1, lowest_awaited: 1, first_seen: 1, retry: false };
    for (method, body, grpc, code) in [
        ("Kv/Nothing", put(None), 12, "no_endpoint"),
        ("/other.Service/Put", put(None), 12, "no_endpoint"),
        ("Kv/Put", Vec::new(), 3, "invalid"),
        ("Kv/Put", put(None)[..6].to_vec(), 3, "invalid"),
        ("Kv/Put", put(None).repeat(2), 3, "invalid"),
        ("Kv/Put", vec![0, 0, 0, 0, 2, 0xff, 0xff], 3, "invalid"),
        ("Kv/Put", vec![0, 0xff, 0xff, 0xff, 0xff], 8, "too_large"),
        ("Kv/Put", vec![1, 0, 0, 0, 0], 12, "unsupported_media_type"),
        ("Kv/Put", frame(&proto::PutRequest::default()), 3, "invalid"),
        ("Kv/Put", put(Some(proto::WriteId { client: 0, ..id })), 3, "invalid"),
        ("Kv/Put", put(Some(proto::WriteId { sequence: 4097, ..id })), 3, "invalid"),
    ] {
        let reply = http.grpc(method).header("x-request-id", "r1").body(body).await.expect(200);
        let error = Status::of(&reply).expect(grpc, code);
        assert_eq!((error.outcome(), error.request_id.as_str()), (proto::Outcome::NothingChanged, "r1"));
        assert!(reply.headers.contains_key("grpc-status-details-bin") && !error.retryable, "{reply:?}");
    }
    http.get("/v1/kv?key=a").await.problem(404, "not_found");

    // Whatever becomes of this write, a client's timestamp must not move the cluster's clock.
    http.grpc("Kv/Put").body(put(Some(proto::WriteId { first_seen: u64::MAX / 2, ..id }))).await.expect(200);
    assert!(ts(&http.put("/v1/kv?key=a").await.ok()["ts"]) < u64::MAX / 16);
}

/// The metadata gets a node's address up to a second after the node has started.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_lists_its_own_gateway_at_once() {
    let cluster = single_with("--http-user admin");
    let http = Http::anonymous(&cluster, 0);
    let response: proto::GatewaysResponse =
        http.call("Kv/Gateways", &proto::GatewaysRequest {}).await.unwrap();
    let addresses: Vec<String> = response.gateways.into_iter().map(|gateway| gateway.address).collect();
    assert_eq!(addresses, [http.address.to_string()]);
}

/// Like [`frame`], with gzip.
fn compressed_frame(message: &impl Message) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(&message.encode_to_vec()).unwrap();
    let compressed = encoder.finish().unwrap();
    [&[1][..], &u32::try_from(compressed.len()).unwrap().to_be_bytes()[..], &compressed[..]].concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn gzip_is_announced_bounded_and_used_for_large_responses_on_request() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await.with_header("grpc-accept-encoding", "identity, gzip");
    let gzip = http.with_header("grpc-encoding", "gzip");
    let value = "compressible ".repeat(10_000);
    let put = proto::PutRequest { key: "a".into(), value: value.clone().into(), ..Default::default() };
    let list = ReflectionRequest { list_services: Some(String::new()), ..Default::default() };
    for (method, body) in [
        ("Kv/Put", compressed_frame(&put)),
        ("Kv/Snapshot", frame(&proto::SnapshotRequest::default())),
        ("Cluster/Nodes", compressed_frame(&proto::NodesRequest::default())),
        ("/grpc.health.v1.Health/Check", compressed_frame(&HealthRequest::default())),
        ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", compressed_frame(&list)),
    ] {
        let reply = gzip.grpc(method).body(body).await;
        assert_eq!(
            (reply.header("grpc-status"), reply.header("grpc-accept-encoding")),
            ("0", "gzip"),
            "{reply:?}"
        );
        assert_eq!(reply.body[0], 0, "a small response is not compressed: {reply:?}");
    }

    let get = proto::GetRequest { key: "a".into(), ..Default::default() };
    let plain: proto::GetResponse = http.call("Kv/Get", &get).await.unwrap();
    assert!(plain.row.as_ref().unwrap().value == value);
    let reply = gzip.grpc("Kv/Get").body(compressed_frame(&get)).await;
    assert_eq!((reply.body[0], reply.header("grpc-encoding")), (1, "gzip"), "{reply:?}");
    let mut message = Vec::new();
    flate2::read::GzDecoder::new(&reply.body[5..]).read_to_end(&mut message).unwrap();
    assert!(message == plain.encode_to_vec());
    let range = gzip.grpc("Kv/Range").body(frame(&proto::RangeRequest::default())).await;
    assert!(range.body[0] == 1 && range.body.len() < value.len() / 10, "{range:?}");

    let large =
        compressed_frame(&proto::GetRequest { key: vec![b'k'; 1 << 20].into(), ..Default::default() });
    let understated = [&large[..large.len() - 4], &100_u32.to_le_bytes()[..]].concat();
    for (encoding, body, grpc, code) in [
        ("gzip", large, 8, "too_large"),
        ("gzip", understated, 3, "invalid"),
        ("deflate", compressed_frame(&get), 12, "unsupported_media_type"),
    ] {
        let reply = http.grpc("Kv/Get").header("grpc-encoding", encoding).body(body).await;
        Status::of(&reply).expect(grpc, code);
        assert_eq!(reply.header("grpc-accept-encoding"), "gzip");
    }
}
