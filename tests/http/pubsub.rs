//! Publish/subscribe between REST, gRPC, Redis and the Rust client.

use std::time::Duration;

use futures_util::TryStreamExt;
use nodenomad_api::proto;
use nodenomad_client::pubsub::{Channels, SubscriptionEvent};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::support::grpc::{Messages, Status};
use crate::support::process::stalls::repeat_if_stalled;
use crate::support::reply::Streaming;
use crate::support::{Cluster, Http, TIMEOUT, eventually};

type GrpcStream = Messages<proto::SubscribeResponse>;

async fn subscribe_with_rest(http: &Http, query: &str) -> Streaming {
    let mut stream = http.get(&format!("/v1/subscribe?{query}")).stream().await;
    assert_eq!(stream.event().await.unwrap().name, "subscribed");
    stream
}

async fn subscribe_with_grpc(http: &Http, channel: &'static str) -> GrpcStream {
    let request = proto::SubscribeRequest { channels: vec![channel.into()], patterns: Vec::new() };
    let mut stream: GrpcStream = http.call_streaming("PubSub/Subscribe", &request).await.unwrap();
    assert!(stream.next().await.unwrap().unwrap().subscribed);
    stream
}

async fn publish_with_grpc(http: &Http, channel: &'static str, message: &'static str) -> Result<u64, Status> {
    let request = proto::PublishRequest { channel: channel.into(), message: message.into() };
    Ok(http.call::<proto::PublishResponse>("PubSub/Publish", &request).await?.receivers)
}

async fn next_event(stream: &mut Streaming, name: &str) -> Value {
    let event = stream.event().await.expect("the stream is open");
    assert_eq!(event.name, name, "{}", event.data);
    event.data
}

/// Skips the responses that only keep the stream alive.
async fn next_messages(stream: &mut GrpcStream) -> Result<Vec<proto::ChannelMessage>, Status> {
    loop {
        let response = stream.next().await?.expect("a subscription ends only with an error");
        if !response.messages.is_empty() {
            return Ok(response.messages);
        }
    }
}

/// Sends an inline command, unless it is empty, and asserts the next bytes from the gateway.
async fn redis(connection: &mut TcpStream, command: &str, expected: &str) {
    if !command.is_empty() {
        connection.write_all(format!("{command}\r\n").as_bytes()).await.unwrap();
    }
    let mut reply = vec![0; expected.len()];
    timeout(TIMEOUT, connection.read_exact(&mut reply)).await.expect("the gateway replies").unwrap();
    assert_eq!(String::from_utf8_lossy(&reply), expected, "{command}");
}

#[test]
fn every_protocol_hears_every_other_on_another_node() {
    repeat_if_stalled(publish_with_every_protocol);
}

#[tokio::main(flavor = "multi_thread")]
async fn publish_with_every_protocol() {
    // Only the first node has a Redis gateway.
    let mut cluster = Cluster::new(2);
    cluster.nodes[0].start(&["--bootstrap", "--redis", "127.0.0.1:0", "--redis-user", "admin"]);
    let token = cluster.nomad(&["token", "new", "-o", "raw"]);
    let first = cluster.quic(0);
    cluster.nodes[1].start(&["--join", &first, "--token", token.trim()]);
    let http = Http::admin(&cluster, 1).await;
    let mut address = String::new();
    eventually("the node has reported its Redis address", async || {
        let node = http.get("/v1/nodes/n1").await;
        address = node.json()["redis"].as_str().unwrap_or_default().to_owned();
        !address.is_empty()
    })
    .await;
    let mut context = nodenomad_client::Context::read(&cluster.context()).unwrap();
    context.endpoints = vec![cluster.quic(1)];
    let client = context.connect(Some(Duration::from_secs(30))).await.unwrap();

    let mut commands = TcpStream::connect(&address).await.unwrap();
    let mut subscriber = TcpStream::connect(&address).await.unwrap();
    redis(&mut commands, "CONFIG SET notify-keyspace-events EA", "+OK\r\n").await;
    redis(&mut subscriber, "SUBSCRIBE news", "*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n").await;
    let mut rest = subscribe_with_rest(&http, "pattern=n*&channel=__keyevent@0__:set&limit=6").await;
    let mut grpc = subscribe_with_grpc(&http, "news").await;
    let mut native = client.subscribe(Channels::new().channel(b"news")).await.unwrap();

    for publisher in ["redis", "rest", "grpc", "native"] {
        match publisher {
            "redis" => redis(&mut commands, "PUBLISH news redis", ":4\r\n").await,
            "rest" => {
                let published = http.post("/v1/publish?channel=news").body(publisher).await;
                assert_eq!(published.ok(), json!({ "receivers": 4 }));
            }
            "grpc" => assert_eq!(publish_with_grpc(&http, "news", publisher).await.unwrap(), 4),
            _ => assert_eq!(client.publish(b"news", publisher).await.unwrap(), 4),
        }
        let pushed = format!("*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n${}\r\n{publisher}\r\n", publisher.len());
        redis(&mut subscriber, "", &pushed).await;
        let expected = json!({ "channel": "news", "pattern": "n*", "message": publisher });
        assert_eq!(next_event(&mut rest, "message").await, expected);
        let expected =
            proto::ChannelMessage { channel: "news".into(), message: publisher.into(), ..Default::default() };
        assert_eq!(next_messages(&mut grpc).await.unwrap(), [expected]);
        let event = timeout(TIMEOUT, native.try_next()).await.unwrap().unwrap();
        assert!(
            matches!(&event, Some(SubscriptionEvent::Message(it)) if it.message == publisher),
            "{event:?}"
        );
    }

    // The channel is `n` and the byte 0xff.
    http.post("/v1/publish?channel_b64=bv8").body(vec![0xff_u8]).await.ok();
    let binary = json!({ "channel_b64": "bv8=", "pattern": "n*", "message_b64": "/w==" });
    assert_eq!(next_event(&mut rest, "message").await, binary);
    redis(&mut commands, "SET key 1", "+OK\r\n").await;
    let notification = json!({ "channel": "__keyevent@0__:set", "message": "key" });
    assert_eq!(next_event(&mut rest, "message").await, notification);
    next_event(&mut rest, "end").await;
    assert!(rest.event().await.is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_ends_with_its_permission_its_credential_or_its_node() {
    let mut cluster = Cluster::single();
    cluster.nomad(&["role", "add", "shop", "read:shop/", "write:shop/orders"]);
    cluster.nomad(&["user", "add", "ann", "--role", "shop"]);
    let admin = Http::admin(&cluster, 0).await;
    let ann = Http::user(&cluster, 0, "ann").await;
    for query in ["", "channel=", "chanel=shop/a"] {
        ann.get(&format!("/v1/subscribe?{query}")).await.problem(400, "invalid");
    }
    ann.get("/v1/subscribe?channel=shop/a&pattern=*").await.problem(403, "forbidden");
    ann.post("/v1/publish").await.problem(400, "invalid");
    ann.post("/v1/publish?channel=shop/prices").await.problem(403, "forbidden");
    publish_with_grpc(&ann, "shop/prices", "1").await.unwrap_err().expect(7, "forbidden");
    assert_eq!(publish_with_grpc(&ann, "shop/orders", "1").await.unwrap(), 0);

    let mut prices = subscribe_with_rest(&ann, "channel=shop/prices").await;
    let mut orders = subscribe_with_grpc(&ann, "shop/orders").await;
    cluster.nomad(&["role", "add", "shop", "read:shop/orders", "--replace"]);
    assert_eq!(next_event(&mut prices, "error").await["code"], "forbidden");
    assert_eq!(publish_with_grpc(&admin, "shop/orders", "paid").await.unwrap(), 1);
    assert_eq!(next_messages(&mut orders).await.unwrap()[0].message, "paid");
    cluster.nomad(&["cert", "revoke", "ann", "--yes"]);
    next_messages(&mut orders).await.unwrap_err().expect(16, "unauthenticated");

    let mut news = subscribe_with_rest(&admin, "channel=news").await;
    cluster.nodes[0].request_stop();
    assert_eq!(next_event(&mut news, "error").await["code"], "unavailable");
    cluster.nodes[0].wait_for_exit();
}
