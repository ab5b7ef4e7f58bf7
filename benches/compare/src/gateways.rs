//! Benchmarks gRPC and REST with one load generator for both systems. It uses plaintext, and spreads its connections
//! over all three nodes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::body::Bytes;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use serde_json::json;
use tokio::net::TcpStream;

use crate::clients::{self, CONNECTIONS};
use crate::machine::Servers;
use crate::{Measurement, Operation, Protocol, Result, Workload};

/// The system to measure.
pub enum System {
    /// Every request carries this token.
    Nomad {
        token: String,
    },
    Etcd,
}

/// The requests for a put and for a get have the same field numbers in both systems.
#[derive(Message)]
struct KeyValue {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bytes, tag = "2")]
    value: Vec<u8>,
}

enum Sender {
    Http1(http1::SendRequest<Full<Bytes>>),
    Http2(http2::SendRequest<Full<Bytes>>),
}

pub async fn measure(
    system: System,
    addresses: &[String],
    servers: &Servers,
    workload: &Workload,
) -> Result<Measurement> {
    let senders = connect(addresses, workload).await?;
    let (system, cpu_before, start) = (Arc::new(system), servers.cpu_seconds(), Instant::now());
    let end = start + Duration::from_secs_f64(workload.seconds);
    let mut tasks = Vec::new();
    for (mut sender, n) in senders.into_iter().zip(0..) {
        let (system, workload) = (system.clone(), *workload);
        tasks.push(tokio::spawn(async move {
            let (mut rng, mut latency, mut errors) =
                (SmallRng::seed_from_u64((workload.seed << 32) | n), clients::histogram(), 0);
            while Instant::now() < end {
                let (request, start) = (system.request(&workload, &mut rng), Instant::now());
                // A get must return its value.
                let min_bytes = if workload.kind == Operation::Put { 1 } else { workload.value_bytes };
                match sender.send(request).await {
                    Ok(bytes) if bytes >= min_bytes => {
                        latency.saturating_record(start.elapsed().as_micros() as u64)
                    }
                    _ => errors += 1,
                }
            }
            (latency, errors)
        }));
    }
    clients::collect(tasks, start, servers, cpu_before).await
}

/// Returns one sender for each client. gRPC clients share their connections.
async fn connect(addresses: &[String], workload: &Workload) -> Result<Vec<Sender>> {
    let mut senders: Vec<Sender> = Vec::new();
    for n in 0..workload.clients as usize {
        if let Some(Sender::Http2(shared)) = n.checked_sub(CONNECTIONS).map(|earlier| &senders[earlier]) {
            senders.push(Sender::Http2(shared.clone()));
            continue;
        }
        let stream = TcpStream::connect(&addresses[n % addresses.len()]).await?;
        stream.set_nodelay(true)?;
        senders.push(if workload.protocol == Protocol::Grpc {
            let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
            tokio::spawn(connection);
            Sender::Http2(sender)
        } else {
            let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
            tokio::spawn(connection);
            Sender::Http1(sender)
        });
    }
    Ok(senders)
}

impl System {
    fn request(&self, workload: &Workload, rng: &mut SmallRng) -> Request<Full<Bytes>> {
        let (number, is_put) = (rng.random_range(0..workload.keys), workload.kind == Operation::Put);
        let mut value = vec![0; if is_put { workload.value_bytes } else { 0 }];
        rng.fill_bytes(&mut value);
        let (key, request) = match self {
            System::Nomad { token } => {
                (format!("bench/k{number:012}"), Request::builder().header("authorization", token))
            }
            System::Etcd => (clients::key(number), Request::builder()),
        };
        let (request, body) = match (workload.protocol, self) {
            (Protocol::Grpc, _) => {
                let uri = match (self, is_put) {
                    (System::Nomad { .. }, true) => "http://localhost/nomad.v1.Kv/Put",
                    (System::Nomad { .. }, false) => "http://localhost/nomad.v1.Kv/Get",
                    (System::Etcd, true) => "http://localhost/etcdserverpb.KV/Put",
                    (System::Etcd, false) => "http://localhost/etcdserverpb.KV/Range",
                };
                let message = KeyValue { key, value }.encode_to_vec();
                let request = request
                    .method("POST")
                    .uri(uri)
                    .header("content-type", "application/grpc")
                    .header("te", "trailers");
                (request, [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat())
            }
            (_, System::Nomad { .. }) => {
                let request =
                    request.method(if is_put { "PUT" } else { "GET" }).uri(format!("/v1/kv?key={key}"));
                (request.header("host", "localhost"), value)
            }
            (_, System::Etcd) => {
                let (key, value) = (BASE64_STANDARD.encode(key), BASE64_STANDARD.encode(value));
                let (uri, body) = match is_put {
                    true => ("/v3/kv/put", json!({ "key": key, "value": value })),
                    false => ("/v3/kv/range", json!({ "key": key })),
                };
                (request.method("POST").uri(uri).header("host", "localhost"), body.to_string().into_bytes())
            }
        };
        request.body(Full::from(body)).expect("the request is valid")
    }
}

impl Sender {
    /// Returns the size of a successful response's body.
    async fn send(&mut self, request: Request<Full<Bytes>>) -> Result<usize> {
        let response = match self {
            Sender::Http1(sender) => {
                sender.ready().await?;
                sender.send_request(request).await?
            }
            Sender::Http2(sender) => sender.send_request(request).await?,
        };
        let (status, body) = (response.status(), response.into_body().collect().await?);
        let has_failed =
            body.trailers().and_then(|trailers| trailers.get("grpc-status")).is_some_and(|code| code != "0");
        match status.is_success() && !has_failed {
            true => Ok(body.to_bytes().len()),
            false => Err("the request failed".into()),
        }
    }
}
