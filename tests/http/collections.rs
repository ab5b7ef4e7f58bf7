//! Sets, maps and lists through gRPC and REST: a comparison with a model, retries, and refusals.

use std::collections::{BTreeMap, VecDeque};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures_util::future::join_all;
use nodenomad_api::proto::{
    self, CollectionElement as Element, CollectionOperation as Operation, CollectionReadRequest as Read,
    CollectionReadResponse as Page, CollectionType as Type, CollectionUpdateRequest as Update,
    CollectionUpdateResponse as Updated,
};
use nodenomad_net::rng::Rng;
use serde_json::{Value, json};

use crate::support::grpc::Status;
use crate::support::process::commands::succeeds;
use crate::support::{Cluster, Http, escape, eventually};

/// Each operation with its name in REST, and the members of its elements there.
const OPERATIONS: [(Operation, &str, &[&str]); 9] = [
    (Operation::SetAdd, "set_add", &["member"]),
    (Operation::SetRemove, "set_remove", &["member"]),
    (Operation::MapPut, "map_put", &["field", "value"]),
    (Operation::MapRemove, "map_remove", &["field"]),
    (Operation::MapIncr, "map_incr", &["field"]),
    (Operation::MapTurnOn, "map_turn_on", &["field"]),
    (Operation::MapTurnOff, "map_turn_off", &["field"]),
    (Operation::ListPush, "list_push", &["value"]),
    (Operation::ListPushFront, "list_push_front", &["value"]),
];

/// One collection of each type. The members of the set have empty values.
#[derive(Default)]
struct Model {
    set: BTreeMap<Bytes, Bytes>,
    map: BTreeMap<Bytes, Bytes>,
    list: VecDeque<Bytes>,
}

impl Model {
    fn apply(&mut self, update: &Update) -> i64 {
        let mut result = 0;
        for Element { name, value } in update.elements.clone() {
            match update.operation() {
                Operation::SetAdd => result += i64::from(self.set.insert(name, value).is_none()),
                Operation::SetRemove => result += i64::from(self.set.remove(&name).is_some()),
                Operation::MapPut => result += i64::from(self.map.insert(name, value).is_none()),
                Operation::MapTurnOn => result += i64::from(self.map.insert(name, "1".into()).is_none()),
                Operation::MapRemove | Operation::MapTurnOff => {
                    result += i64::from(self.map.remove(&name).is_some());
                }
                Operation::MapIncr => {
                    let parse = |text: &Bytes| std::str::from_utf8(text).unwrap().parse::<i64>().unwrap();
                    result = self.map.get(&name).map_or(0, parse) + update.by;
                    self.map.insert(name, result.to_string().into());
                }
                Operation::ListPush => self.list.push_back(value),
                Operation::ListPushFront => self.list.push_front(value),
                Operation::Unspecified => unreachable!(),
            }
        }
        let is_push = matches!(update.operation(), Operation::ListPush | Operation::ListPushFront);
        if is_push { self.list.len() as i64 } else { result }
    }

    fn elements(&self, kind: Type) -> Vec<(Bytes, Bytes)> {
        match kind {
            Type::Set => self.set.clone().into_iter().collect(),
            Type::Map => self.map.clone().into_iter().collect(),
            _ => self.list.iter().map(|item| (Bytes::new(), item.clone())).collect(),
        }
    }
}

async fn update(http: &Http, request: &Update) -> Result<Updated, Status> {
    http.call("Collections/Update", request).await
}

async fn read(http: &Http, request: &Read) -> Result<Page, Status> {
    http.call("Collections/Read", request).await
}

fn whole(key: &str, kind: Type) -> Read {
    Read { key: key.to_owned().into(), r#type: kind.into(), ..Read::default() }
}

fn push(key: &str, item: &str, id: Option<proto::WriteId>) -> Update {
    let elements = vec![Element { name: Bytes::new(), value: item.to_owned().into() }];
    let operation = Operation::ListPush.into();
    Update { key: key.to_owned().into(), operation, elements, id, ..Update::default() }
}

fn as_retry(request: &Update) -> Update {
    Update { id: request.id.map(|id| proto::WriteId { retry: true, ..id }), ..request.clone() }
}

async fn write_id(http: &Http, sequence: u64) -> Option<proto::WriteId> {
    let gateways: proto::GatewaysResponse =
        http.call("Kv/Gateways", &proto::GatewaysRequest {}).await.unwrap();
    Some(proto::WriteId {
        client: 7,
        sequence,
        lowest_awaited: sequence,
        first_seen: gateways.seen,
        retry: false,
    })
}

/// Reads through gRPC, and also returns the number of pages.
async fn read_pages(http: &Http, mut request: Read) -> (Vec<(Bytes, Bytes)>, usize) {
    let mut found = Vec::new();
    let mut pages = 0;
    loop {
        let page = read(http, &request).await.unwrap();
        found.extend(page.elements.into_iter().map(|element| (element.name, element.value)));
        pages += 1;
        if page.next_cursor == 0 {
            assert_eq!(page.length, found.len() as u64, "{request:?}");
            return (found, pages);
        }
        request = Read { cursor: page.next_cursor, at: if request.local { 0 } else { page.at }, ..request };
    }
}

async fn read_rest_pages(http: &Http, key: &str) -> Vec<(Bytes, Bytes)> {
    let data = |element: &Value, name: &str| match element[name].as_str() {
        Some(text) => Some(Bytes::from(text.to_owned())),
        None => Some(BASE64_STANDARD.decode(element[format!("{name}_b64")].as_str()?).unwrap().into()),
    };
    let mut found = Vec::new();
    let mut next = String::new();
    loop {
        let page = http.get(&format!("/v1/collections?key={key}{next}")).await.ok();
        for element in page["elements"].as_array().unwrap() {
            let name = data(element, "member").or(data(element, "field"));
            found.push((name.unwrap_or_default(), data(element, "value").unwrap_or_default()));
        }
        let Some(token) = page["next"].as_str() else { return found };
        next = format!("&page={}", escape(token));
    }
}

/// Names are binary or text, and one is empty. Values are numbers, so that every field can be incremented.
fn random_update(rng: &Rng, key: String, operation: Operation, members: &[&str]) -> Update {
    let element = |_: u64| {
        let name = match rng.between(0, 600) {
            0 => Bytes::new(),
            n if n.is_multiple_of(2) => n.to_string().into(),
            n => (!n).to_be_bytes().to_vec().into(),
        };
        let value = Bytes::from(rng.between(0, 1 << 40).to_string());
        Element {
            name: if members[0] == "value" { Bytes::new() } else { name },
            value: if members.contains(&"value") { value } else { Bytes::new() },
        }
    };
    let (count, by) = match operation {
        Operation::MapIncr => (1, rng.between(0, 20) as i64 - 10),
        Operation::SetAdd | Operation::MapPut => (rng.between(80, 120), 0),
        _ => (rng.between(20, 60), 0),
    };
    let elements = (0..count).map(element).collect();
    Update { key: key.into(), operation: operation.into(), elements, by, ..Update::default() }
}

fn to_json(request: &Update, operation: &str, members: &[&str]) -> Value {
    let element = |element: &Element| {
        let member = |name: &&str| {
            let data = if *name == "value" { &element.value } else { &element.name };
            (format!("{name}_b64"), Value::from(BASE64_STANDARD.encode(data)))
        };
        Value::Object(members.iter().map(member).collect())
    };
    let elements: Vec<Value> = request.elements.iter().map(element).collect();
    let key = BASE64_STANDARD.encode(&request.key);
    json!({ "key_b64": key, "operation": operation, "elements": elements, "by": request.by })
}

#[tokio::test(flavor = "multi_thread")]
async fn updates_and_pages_match_the_model() {
    let cluster = Cluster::single();
    succeeds(&cluster, "class set available/ persistent writes=available accept_after=8s -y");
    let http = Http::admin(&cluster, 0).await;
    let rng = Rng::from_seed(1);
    for (round, prefix) in [(0, "ordered/"), (100, "available/")] {
        let mut model = Model::default();
        // Nine operations and four ways to send them are coprime, so this covers each combination.
        for step in 0..36u64 {
            let (operation, name, members) = OPERATIONS[step as usize % OPERATIONS.len()];
            let key = format!("{prefix}{}", name.split('_').next().unwrap());
            let request = random_update(&rng, key, operation, members);
            let rest = http.post("/v1/collections").json(to_json(&request, name, members));
            let result = match step % 4 {
                0 => update(&http, &request).await.unwrap().result,
                1 => {
                    let id = write_id(&http, round + step).await;
                    update(&http, &Update { id, ..request.clone() }).await.unwrap().result
                }
                2 if prefix == "ordered/" => {
                    let rest = rest.header("idempotency-key", &step.to_string());
                    let first = rest.clone().await.ok();
                    assert_eq!(rest.await.ok(), first, "step {step}");
                    first["result"].as_i64().unwrap()
                }
                _ => rest.await.ok()["result"].as_i64().unwrap(),
            };
            assert_eq!(result, model.apply(&request), "{prefix}: step {step}, {name}");
        }
        for (kind, name) in [(Type::Set, "set"), (Type::Map, "map"), (Type::List, "list")] {
            let key = format!("{prefix}{name}");
            let expected = model.elements(kind);
            assert!(expected.len() > 128, "{key} has pages of its own: {}", expected.len());
            let small_pages = read_pages(&http, Read { limit: 37, ..whole(&key, kind) }).await.0;
            for mut found in [small_pages, read_rest_pages(&http, &key).await] {
                if kind != Type::List {
                    found.sort();
                }
                assert_eq!(found, expected, "{key}");
            }
            if kind != Type::List {
                let (name, value) = expected[5].clone();
                let named = |name| Read { name: Some(name), ..whole(&key, kind) };
                assert_eq!(
                    read(&http, &named(name.clone())).await.unwrap().elements,
                    [Element { name, value }]
                );
                assert_eq!(read(&http, &named("absent".into())).await.unwrap().elements, []);
            }
        }
        let native = cluster.client().await.hash_map(format!("{prefix}map").as_bytes());
        assert_eq!(native.fields().await.unwrap().value, model.map, "{prefix}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_are_bounded_and_read_one_snapshot() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    let items = |count, bytes| vec![Element { name: Bytes::new(), value: vec![b'v'; bytes].into() }; count];
    for _ in 0..2 {
        update(&http, &Update { elements: items(700, 3), ..push("long", "", None) }).await.unwrap();
    }
    let first = read(&http, &whole("long", Type::List)).await.unwrap();
    assert_eq!((first.elements.len(), first.length, first.next_cursor), (1000, 1400, 1000));
    update(&http, &push("long", "late", None)).await.unwrap();
    let rest = read(&http, &Read { cursor: 1000, at: first.at, ..whole("long", Type::List) }).await.unwrap();
    assert_eq!((rest.elements.len(), rest.length, rest.next_cursor), (400, 1400, 0));
    let last = http.get("/v1/collections?key=long&start=1400").await.ok();
    assert_eq!(last["elements"], json!([{ "position": 1400, "value": "late" }]), "{last}");

    update(&http, &Update { elements: items(5, 600_000), ..push("wide", "", None) }).await.unwrap();
    let (found, pages) = read_pages(&http, whole("wide", Type::List)).await;
    assert_eq!((found.len(), pages), (5, 3));

    let missing = http.get("/v1/collections?key=missing").await.ok();
    assert_eq!(json!([missing["type"], missing["length"], missing["elements"]]), json!([null, 0, []]));
    let id = write_id(&http, 1).await;
    update(&http, &Update { ttl_ms: 3_600_000, ..push("expiring", "a", id) }).await.unwrap();
    assert!(http.get("/v1/browse/key?key=expiring").await.ok()["expires_at_ms"].is_u64());
    assert_eq!(http.delete("/v1/kv?key=long").await.ok()["existed"], true);
    assert_eq!(read(&http, &whole("long", Type::List)).await.unwrap().length, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_at_another_node_gets_the_first_response() {
    let (mut cluster, _client) = Cluster::start_replicated(3, "").await;
    succeeds(&cluster, "class set cart/ persistent writes=available accept_after=0 -y");
    let http = Http::admin(&cluster, 0).await;
    let nodes = [http.clone(), http.at(&cluster, 1).accepted().await, http.at(&cluster, 2).accepted().await];

    // The first attempt is still in progress when its retries arrive.
    let raced = push("list", "a", write_id(&http, 1).await);
    let attempts = [raced.clone(), as_retry(&raced), as_retry(&raced)];
    let responses = join_all(nodes.iter().zip(&attempts).map(|(node, request)| update(node, request))).await;
    let responses: Vec<Updated> = responses.into_iter().map(Result::unwrap).collect();
    assert!(responses.iter().all(|it| *it == responses[0] && it.result == 1), "{responses:?}");
    let other = Update { id: raced.id, ..push("list", "other", None) };
    update(&nodes[1], &other).await.unwrap_err().expect(3, "idempotency_mismatch");

    // A refusal is final too, or a delayed attempt could succeed after it.
    http.put("/v1/kv?key=plain").body("v").await.ok();
    let refused = push("plain", "a", write_id(&http, 2).await);
    assert!(update(&http, &refused).await.unwrap_err().expect(9, "wrong_type").conclusive);
    http.delete("/v1/kv?key=plain").await.ok();
    assert!(update(&nodes[1], &as_retry(&refused)).await.unwrap_err().expect(9, "wrong_type").conclusive);

    let accepted = push("cart/list", "a", write_id(&http, 3).await);
    assert_ne!(update(&nodes[1], &accepted).await.unwrap().accepted_copies, 0);
    let error = update(&nodes[2], &as_retry(&accepted)).await.unwrap_err().expect(2, "unknown_outcome");
    assert!(!error.retryable && !error.conclusive, "{error:?}");
    let local = Read { local: true, ..whole("cart/list", Type::List) };
    eventually("the accepted update is in a local read", async || {
        read(&nodes[1], &local).await.is_ok_and(|page| page.length == 1)
    })
    .await;

    let lost = push("list", "b", write_id(&http, 4).await);
    let first = update(&http, &lost).await.unwrap();
    cluster.nodes[0].kill();
    eventually("another node responds to the retry", async || {
        let retried = update(&nodes[2], &as_retry(&lost)).await;
        assert!(
            retried.as_ref().map_or_else(|status| status.error.retryable, |it| *it == first),
            "{retried:?}"
        );
        retried.is_ok()
    })
    .await;
    let items = read_pages(&nodes[2], whole("list", Type::List)).await.0;
    assert_eq!(items.into_iter().map(|(_, item)| item).collect::<Vec<_>>(), ["a", "b"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_first_attempt_on_an_old_snapshot_has_the_current_result() {
    let (cluster, _client) = Cluster::start_replicated(3, "m").await;
    let http = Http::admin(&cluster, 0).await;
    let nodes = [http.clone(), http.at(&cluster, 1).accepted().await, http.at(&cluster, 2).accepted().await];

    // A follower learns of a commit later than the caller does.
    let id = write_id(&http, 1).await.unwrap();
    for (sequence, node) in (1..=60).zip(nodes.iter().cycle()) {
        let request = push("z/list", "a", Some(proto::WriteId { sequence, ..id }));
        let retried =
            if sequence % 4 == 0 { Some(update(&http, &as_retry(&request)).await.unwrap()) } else { None };
        let first = update(node, &request).await.unwrap();
        assert!(
            first.result == sequence as i64 && retried.is_none_or(|it| it == first),
            "{sequence}: {first:?}"
        );
    }

    // No write is needed for a key to expire.
    http.put("/v1/kv?key=z/ends&ttl_ms=300").body("v").await.ok();
    eventually("the key expires", async || http.get("/v1/kv?key=z/ends").await.status == 404).await;
    assert_eq!(update(&http, &push("z/ends", "a", write_id(&http, 61).await)).await.unwrap().result, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_change_nothing_and_name_their_cause() {
    let cluster = Cluster::single();
    succeeds(&cluster, "class set cache/ ephemeral -y");
    succeeds(&cluster, "role add producer write:shop/");
    succeeds(&cluster, "user add ann --role producer");
    let http = Http::admin(&cluster, 0).await;
    let ann = Http::user(&cluster, 0, "ann").await;
    let post = |http: &Http, key: &str, operation: &str, element: Value| {
        http.post("/v1/collections")
            .json(json!({ "key": key, "operation": operation, "elements": [element] }))
    };

    // An update reads the collection, but only an increment reveals its content.
    for (suffix, ann) in [("a", ann.clone()), ("b", ann.with_header("idempotency-key", "1"))] {
        let key = format!("shop/{suffix}");
        assert_eq!(
            post(&ann, &key, "map_put", json!({ "field": "f", "value": "x" })).await.ok()["result"],
            1
        );
        post(&ann, &key, "map_incr", json!({ "field": "n" })).await.problem(403, "forbidden");
        post(&ann, "other", "set_add", json!({ "member": "m" })).await.problem(403, "forbidden");
    }
    read(&ann, &whole("shop/a", Type::Map)).await.unwrap_err().expect(7, "forbidden");

    post(&http, "shop/a", "map_incr", json!({ "field": "f" })).await.problem(409, "not_a_number");
    post(&http, "shop/a", "set_add", json!({ "member": "m" })).await.problem(409, "wrong_type");
    post(&http, "shop/a", "map_put", json!({ "field": "f" })).await.problem(400, "invalid");
    post(&http, "shop/a", "map_remove", json!({ "member": "f" })).await.problem(400, "invalid");
    read(&http, &whole("shop/a", Type::Set)).await.unwrap_err().expect(9, "wrong_type");
    http.get("/v1/collections?key=shop/a&member=f").await.problem(409, "wrong_type");
    let field = http.get("/v1/collections?key=shop/a&field=f").await.ok();
    assert_eq!(json!([field["length"], field["elements"]]), json!([1, [{ "field": "f", "value": "x" }]]));

    let id = write_id(&http, 1).await;
    assert_eq!(
        update(&http, &push("cache/l", "a", id)).await.unwrap_err().expect(3, "invalid").reason,
        "memory_tier"
    );
    assert_eq!(
        http.get("/v1/collections?key=cache/l").await.problem(400, "invalid")["reason"],
        "memory_tier"
    );
    for malformed in [
        Update { elements: Vec::new(), ..push("l", "a", id) },
        Update { elements: vec![Element::default(); 1001], ..push("l", "a", None) },
        Update { operation: Operation::SetAdd.into(), ..push("l", "a", id) },
        Update { operation: 99, ..push("l", "a", id) },
        Update { by: 1, ..push("l", "a", id) },
        Update { seen: 1, ..push("l", "a", id) },
    ] {
        update(&http, &malformed).await.unwrap_err().expect(3, "invalid");
    }
    let old = push("l", "a", id.map(|id| proto::WriteId { first_seen: 1, ..id }));
    assert!(update(&http, &old).await.unwrap_err().expect(14, "unavailable").conclusive);
    update(&http, &as_retry(&old)).await.unwrap_err().expect(2, "unknown_outcome");
    assert_eq!(read(&http, &whole("l", Type::List)).await.unwrap().length, 0);
}
