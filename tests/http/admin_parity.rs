//! Every admin operation has the same result and the same warnings through the command line and through REST.
//!
//! The test runs [`STEPS`] on two equal clusters, one through each interface.

use std::collections::BTreeSet;

use nodenomad_api::proto;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::NodeId;
use nodenomad_net::wire::available_write::Change;
use nodenomad_net::wire::{AcceptRequest, AvailableWrite, outbox_request};
use serde_json::Value;

use crate::operator::{items, send, settled_cluster, wait_until_idle};
use crate::support::process::commands::succeeds;
use crate::support::{Cluster, Http, eventually};

/// Each step has a command and a request, followed by what both must do:
///
/// - `$ ARGUMENTS < INPUT`, where `~` is a space within an argument.
/// - `> METHOD PATH BODY`.
/// - `= EXIT_CODE STATUS`.
/// - `! TEXT` for each warning, which must contain the text.
/// - `? PATH TEXT` or `? PATH not TEXT`: the JSON at this path must eventually contain the text, or lack it.
///
/// `{previous}` is the output of the previous step. The other names in braces are IDs that the cluster has chosen.
const STEPS: &str = r#"
$ config set split_bytes 1GiB
> PUT /config/split_bytes {"value":"1GiB"}
= 0 200
? config/split_bytes "value":1073741824

$ config set replicas 2
> PUT /config/replicas {"value":2}
= 2 409
? config/replicas "value":1

$ config reset split_bytes
> DELETE /config/split_bytes
= 0 200
? config/split_bytes not "value":1073741824

$ feed create orders --prefix order/ --keep 1h
> POST /feeds {"name":"orders","prefix":"order/","keep_ms":3600000}
= 0 200
? feeds "keep_ms":3600000

$ feed rm orders
> DELETE /feeds?name=orders
= 0 200
? feeds not orders

$ upgrade hold
> POST /upgrade/hold
= 0 200
? upgrade "held":true

$ upgrade finish
> POST /upgrade/finish
= 0 200
? upgrade "held":false

$ role add shop read:shop/*
> POST /roles {"name":"shop","rules":["read:shop/*"]}
= 1 409
? roles not shop

$ role add shop read:shop/
> POST /roles {"name":"shop","rules":["read:shop/"]}
= 0 201
? roles/shop "rules":["read:shop/"]

$ role add shop monitor
> POST /roles {"name":"shop","rules":["monitor"]}
= 5 409
? roles/shop not monitor

$ role add shop read:a,write:b --replace --rate-limit 50
> PUT /roles/shop {"rules":["read:a,write:b"],"requests_per_s":50}
= 1 409
? roles/shop "requests_per_s":null

$ role add shop read:a write:b --replace --rate-limit 50
> PUT /roles/shop {"rules":["read:a","write:b"],"requests_per_s":50}
= 0 200
? roles/shop "requests_per_s":50

$ role rm reader
> DELETE /roles/reader
= 1 409

$ user add ann --role shop
> POST /users {"name":"ann","roles":["shop"]}
= 0 201
? users/ann "roles":["shop"]

$ role rm shop
> DELETE /roles/shop
= 4 409

$ clients limit ann 5 --for 1h
> PUT /users/ann/limit {"requests_per_s":5,"duration_ms":3600000}
= 0 204

$ clients limit ann none
> DELETE /users/ann/limit
= 0 204

$ clients limit nobody 5
> PUT /users/nobody/limit {"requests_per_s":5}
= 1 404

$ clients disconnect ann --protocol redis
> POST /clients/disconnect {"user":"ann","protocol":"redis"}
= 0 200

$ user revoke ann shop
> POST /users/ann/roles {"revoke":["shop"]}
= 0 200
? users/ann "roles":[]

$ role rm shop
> DELETE /roles/shop
= 0 204
? roles not shop

$ user password ann < a long password
> PUT /users/ann/password {"password":"a long password"}
= 0 204
? users/ann "credentials":1

$ user cert ann --file {dir}/ann.toml
> POST /certs {"user":"ann"}
= 0 201
? users/ann "credentials":2

$ user token ann
> POST /tokens {"kind":"user","user":"ann"}
= 0 201
? users/ann "credentials":3

$ token revoke {user_token}
> DELETE /tokens/{user_token}
= 0 204
? users/ann "credentials":2

$ cert revoke ann
> DELETE /certs/ann
= 0 200
? users/ann "credentials":0

$ user assign ann backup-log
> POST /users/ann/work {"work":"backup-log"}
= 1 404

$ user rm ann
> DELETE /users/ann
= 0 204
? users not ann

$ token new --uses 77
> POST /tokens {"kind":"join","uses":77}
= 0 201
? tokens "uses_left":77

$ token revoke {join_token}
> DELETE /tokens/{join_token}
= 0 204
? tokens not "uses_left":77

$ access open
> POST /access/open
= 0 200
! every certificate now has full access
? users "enforced":false

$ access enforce
> POST /access/enforce
= 0 200
? users "enforced":true

$ schema apply - < {"title":"person","x-prefix":"x/"}
> PUT /schemas/person {"title":"person","x-prefix":"x/"}
= 0 200
? schemas/person "version":1

$ schema migrate person --set b=a+1
> POST /schemas/person/migrate {"set":["b=a+1"]}
= 0 200
? kv?key=x/1 "b":2

$ job pause 2
> POST /jobs/2/pause
= 1 409

$ job resume 2
> POST /jobs/2/resume
= 1 409

$ job cancel 2
> POST /jobs/2/cancel
= 1 409

$ job undo 2 --detach
> POST /jobs/2/undo
= 0 202
? jobs/2 "state":"undone"
? kv?key=x/1 not "b"

$ job forget 1
> POST /jobs/1/forget
= 0 200
? jobs/1 "can_undo":false

$ schema check person
> POST /schemas/person/check
= 0 200

$ schema rm person
> DELETE /schemas/person
= 0 204
? schemas not person

$ view create total --into y/ SELECT~count(*)~AS~n~FROM~'x/'
> PUT /views/total {"query":"SELECT count(*) AS n FROM 'x/'","target":"y/"}
= 0 200
? views/total "rows":1

$ view drop total
> DELETE /views/total
= 0 204
? views not total

$ outbox merge put concat /dev/stdin < return current .. late
> PUT /outbox/functions/concat {"source":"return current .. late"}
= 0 200
? outbox/functions/concat current .. late

$ outbox merge del concat
> DELETE /outbox/functions/concat
= 0 204
? outbox/functions/concat not_found

$ outbox apply 1
> POST /outbox/letters/1/apply
= 0 200
? outbox not "number":1
? kv?key=w/1 first

$ outbox drop 2
> DELETE /outbox/letters/2
= 0 200
? outbox "dead_letters":[]
? kv?key=w/2 second

$ outbox drop n2/7
> DELETE /outbox/lanes/n2/7
= 1 404

$ class advise
> GET /classes/advice
= 0 200
! use has been observed for only

$ class set x/ persistent ttl=1h
> PUT /classes?prefix=x/ {"class":"persistent","options":{"ttl":"1h"}}
= 0 200
! existing keys without a TTL get one
? classes ttl=1h

$ class set x/ persistent ttl=1h max=1MiB evict=lru --dry-run
> PUT /classes?prefix=x/&dry_run=true {"class":"persistent","options":{"ttl":"1h","max":"1MiB","evict":"lru"}}
= 0 200
! evict=lru deletes the keys that were written longest ago
! x/ has keys, and the oldest are deleted
? classes not max=1MiB

$ class unset x/
> DELETE /classes?prefix=x/
= 0 200
! existing keys still expire
? classes not ttl=1h

$ shard split s2 --at p
> POST /shards/s2/split {"at":"p"}
= 0 202
? shards "start":"p"
? meta?prefix=_/jobs/ "records":[]

$ shard merge s2
> POST /shards/s2/merge
= 0 202
? shards not "start":"p"
? meta?prefix=_/jobs/ "records":[]

$ shard lead s2 --to n1
> POST /shards/s2/lead {"to":"n1"}
= 0 200
? shards/s2 "leader":"n1"

$ shard scrub s2
> POST /scrubs {"shards":["s2"]}
= 0 202
? scrubs "result":"sound"

$ node label n2 rack=7
> POST /nodes/n2/labels {"set":["rack=7"]}
= 0 200
? nodes/n2 "labels":["rack=7"]

$ node label n2 --remove absent
> POST /nodes/n2/labels {"remove":["absent"]}
= 2 409

$ migrate limit 1MiB
> PUT /migrations/limit {"bytes_per_s":1048576}
= 0 200
? migrations/limit 1048576

$ migrate --shard s1 --to n2 --detach
> POST /migrations {"shard":"s1","to":"n2"}
= 0 202
? migrations/{migration} not "bytes_done":0,

$ migrate cancel {migration}
> POST /migrations/{migration}/cancel
= 0 202
! copied so far are discarded
? migrations/{migration} "state":"rolled_back"
? shards/s1 not "node":"n2"
? meta?prefix=_/jobs/ "records":[]

$ migrate --shard s1 --to n2 --detach
> POST /migrations {"shard":"s1","to":"n2"}
= 0 202

$ migrate pause {migration}
> POST /migrations/{migration}/pause
= 0 202
? migrations/{migration} "state":"paused"

$ migrate limit none
> PUT /migrations/limit {"bytes_per_s":0}
= 0 200

$ migrate resume {migration}
> POST /migrations/{migration}/resume
= 0 202
? migrations/{migration} "actions":["undo"]

$ migrate undo {migration}
> POST /migrations/{migration}/undo
= 0 202
? migrations/{migration} "state":"undone"
? shards/s1 not "node":"n2"
? meta?prefix=_/jobs/ "records":[]

$ config set undo_window_ms 300ms
> PUT /config/undo_window_ms {"value":"300ms"}
= 0 200

$ migrate plan --shard s2 --to n2 -o json
> POST /plans {"move":{"shard":"s2","to":"n2"}}
= 0 200
! one node failure during the change makes s2 unavailable

$ migrate apply - --detach < {previous}
> POST /plans/apply {previous}
= 0 202
? plans/{plan} "state":"done"
? meta?prefix=_/jobs/ "records":[]

$ migrate apply - < {"made_for":"x","changes":[{"shard":1,"source":null,"target":2}]}
> POST /plans/apply {"made_for":"x","changes":[{"shard":"s1","source":null,"target":"n2"}]}
= 2 409

$ migrate stop {plan}
> POST /plans/{plan}/stop
= 0 200

$ node remove n2
> DELETE /nodes/n2
= 4 409

$ node drain n2
> POST /nodes/n2/drain
= 0 202
! one node failure during the change makes s2 unavailable
? shards/s2 not "node":"n2"
? meta?prefix=_/jobs/ "records":[]

$ node undrain n2
> POST /nodes/n2/undrain
= 0 200
? nodes/n2 "state":"up"

$ node remove n2
> DELETE /nodes/n2
= 0 200
! n2 may have accepted writes that it has not reported
? nodes not "id":"n2"

$ cert rotate-ca
> POST /ca/rotate
= 0 202
? ca "stage":"replaced"

$ cert rotate-ca --now
> POST /ca/forget
= 0 200
! SDK contexts and CA files from before the rotation will stop working
? ca "stage":"settled"
"#;

/// The paths under which requests other than GET are not admin operations.
const DATA_PATHS: [&str; 10] = [
    "/v1/kv",
    "/v1/txn",
    "/v1/batch",
    "/v1/query",
    "/v1/graph",
    "/v1/session",
    "/v1/lock",
    "/v1/registration",
    "/v1/collections",
    "/v1/publish",
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Interface {
    CommandLine,
    Rest,
}

/// The lines of a step that start with `mark`, without it.
fn lines<'a>(step: &'a str, mark: &'a str) -> impl Iterator<Item = &'a str> {
    step.lines().filter_map(move |line| line.strip_prefix(mark))
}

/// Starts two nodes with all data on the first: enough to slow a migration down, one JSON row, and two dead letters.
async fn prepare() -> (Cluster, Http) {
    let mut cluster = Cluster::new(2);
    cluster.start_all_with_settings("m", &[("replicas", "1"), ("rebalance", "0"), ("balance_leaders", "0")]);
    let http = Http::admin(&cluster, 0).await;
    succeeds(&cluster, "class set w/ persistent writes=available conflict=keep accept_after=5s");
    let client = cluster.client().await;
    for n in 0..24_u8 {
        let mut value = vec![0; 512 << 10];
        blake3::Hasher::new().update(&[n]).finalize_xof().fill(&mut value);
        client.put(&[b'a', n], value).await.unwrap();
    }
    client.put(b"x/1", r#"{"a":1}"#).await.unwrap();
    for number in 1..=2 {
        // Neither write has seen the other, so the first one loses.
        for (node, value) in [(1, "first"), (2, "second")] {
            let key = Key::from_name(format!("w/{number}").as_bytes()).unwrap().to_bytes();
            let write = AvailableWrite { key, seen: 1, ttl_ms: 0, change: Some(Change::Put(value.into())) };
            let accept = outbox_request::Body::Accept(AcceptRequest { writes: vec![write], wait_ms: 5000 });
            client.outbox(Some(NodeId(node)), accept).await.unwrap();
        }
        wait_for(&http, &format!(r#"outbox "number":{number}"#)).await;
    }
    wait_until_idle(&http).await;
    (cluster, http)
}

async fn wait_for(http: &Http, check: &str) {
    let (path, text) = check.split_once(' ').unwrap();
    let (text, is_wanted) = text.strip_prefix("not ").map_or((text, true), |text| (text, false));
    eventually(check, async || {
        let reply = http.get(&format!("/v1/{path}")).await;
        reply.text().contains(text) == is_wanted && (is_wanted || reply.status == 200)
    })
    .await;
}

/// Replaces the names of IDs with those of the newest such objects.
async fn with_ids(http: &Http, line: &str) -> String {
    let mut line = line.to_owned();
    for (name, path, list, age) in [
        ("{migration}", "migrations", "migrations", "started_at_ms"),
        ("{plan}", "plans", "plans", "started_at_ms"),
        ("{join_token}", "tokens?kind=join", "tokens", "created_at_ms"),
        ("{user_token}", "tokens?user=ann", "tokens", "created_at_ms"),
    ] {
        if line.contains(name) {
            let all = http.get(&format!("/v1/{path}")).await.ok();
            let newest = items(&all[list]).iter().max_by_key(|item| item[age].as_u64()).unwrap();
            line = line.replace(name, newest["id"].as_str().unwrap());
        }
    }
    line
}

/// Returns the exit code, the output and the warnings of a command.
fn run_command(cluster: &Cluster, line: &str) -> (i32, String, Vec<String>) {
    let (arguments, input) = line.split_once(" < ").unwrap_or((line, ""));
    let arguments: Vec<String> =
        arguments.split(' ').chain(["--yes"]).map(|it| it.replace('~', " ")).collect();
    let (code, output, errors) =
        cluster.nomad_with(&Vec::from_iter(arguments.iter().map(String::as_str)), input.as_bytes());
    let warnings = lines(&errors, "warning: ").map(str::to_owned).collect();
    let output = if code == Some(0) { String::from_utf8(output).unwrap() } else { errors.clone() };
    (code.unwrap(), output, warnings)
}

/// Returns the status, the body and the warnings of a response.
async fn run_request(http: &Http, line: &str) -> (i32, String, Vec<String>) {
    let reply = send(http, line).await;
    let headers = reply.headers.get_all("nomad-warning");
    let warnings: Vec<String> = headers.iter().map(|warning| warning.to_str().unwrap().to_owned()).collect();
    if let Some(listed) = serde_json::from_slice::<Value>(&reply.body).unwrap_or_default().get("warnings") {
        assert_eq!(*listed, Value::from(warnings.clone()), "{reply:?}");
    }
    (reply.status.into(), reply.text().to_owned(), warnings)
}

/// Checks all steps through one interface, and returns the warnings of each, without figures that depend on time.
async fn run_steps(interface: Interface) -> Vec<Vec<String>> {
    let (cluster, http) = prepare().await;
    let mut previous = String::new();
    let mut all_warnings = Vec::new();
    for step in STEPS.split("\n\n") {
        let (exit_code, status) = lines(step, "= ").next().unwrap().split_once(' ').unwrap();
        let (mark, expected) = if interface == Interface::Rest { ("> ", status) } else { ("$ ", exit_code) };
        let line = with_ids(&http, lines(step, mark).next().unwrap()).await;
        let line = line.replace("{dir}", cluster.dir().to_str().unwrap()).replace("{previous}", &previous);
        let (code, output, warnings) = match interface {
            Interface::CommandLine => run_command(&cluster, &line),
            Interface::Rest => run_request(&http, &line).await,
        };
        assert_eq!(code.to_string(), expected, "{line}: {output}");
        // A busy machine can delay a node's confirmation of any change.
        let warnings: Vec<String> = warnings.into_iter().filter(|it| !it.contains(UNCONFIRMED)).collect();
        assert_eq!(warnings.len(), lines(step, "! ").count(), "{line}: {warnings:?}");
        for (warning, text) in warnings.iter().zip(lines(step, "! ")) {
            assert!(warning.contains(text), "{line}: {warning}");
        }
        for check in lines(step, "? ") {
            wait_for(&http, &with_ids(&http, check).await).await;
        }
        let is_stable = |word: &&str| !word.starts_with(|c: char| c.is_ascii_digit()) && !word.ends_with('B');
        all_warnings.push(
            warnings.iter().map(|it| Vec::from_iter(it.split(' ').filter(is_stable)).join(" ")).collect(),
        );
        previous = output;
    }
    all_warnings
}

/// A part of the warning that names the members that have not confirmed a change.
const UNCONFIRMED: &str = "is not confirmed by";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn every_operation_has_the_same_result_and_warnings() {
    assert_eq!(run_steps(Interface::CommandLine).await, run_steps(Interface::Rest).await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn both_interfaces_name_a_node_that_has_not_confirmed_a_change() {
    let (mut cluster, http) = settled_cluster(3).await;
    cluster.nodes[2].kill();
    wait_for(&http, r#"nodes/n3 "state":"silent""#).await;
    wait_for(&http, r#"cluster "leaderless":0"#).await;
    // On a busy machine, the warning can name n2 too.
    let without_n2 = |all: Vec<String>| Vec::from_iter(all.iter().map(|it| it.replace("n2, ", "")));
    let names_n3 =
        |all: &[String]| matches!(all, [only] if only.contains(UNCONFIRMED) && only.contains("n3"));
    for (command, request) in [
        ("role add shop read", "DELETE /roles/shop"),
        ("config set split_bytes 1GiB", "DELETE /config/split_bytes"),
        ("class set x/ persistent ttl=1h", "DELETE /classes?prefix=x/"),
        (r#"schema apply - < {"title":"person","x-prefix":"x/"}"#, "DELETE /schemas/person"),
        ("view create total --into y/ SELECT~count(*)~FROM~'x/'", "DELETE /views/total"),
    ] {
        let (_, output, warnings) = run_command(&cluster, command);
        assert!(names_n3(&warnings), "{command}: {output} {warnings:?}");
        assert_eq!(without_n2(run_request(&http, request).await.2), without_n2(warnings), "{request}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_route_that_changes_the_cluster_has_a_step() {
    let cluster = Cluster::single();
    let description = Http::anonymous(&cluster, 0).get("/openapi.json").await.ok();
    let has_step = |method: &str, template: &str| {
        lines(STEPS, "> ").filter_map(|line| line.strip_prefix(&format!("{method} "))).any(|rest| {
            let path = format!("/v1{}", rest.split([' ', '?']).next().unwrap());
            let fits = |(part, pattern): (&str, &str)| part == pattern || pattern.starts_with('{');
            path.split('/').count() == template.split('/').count()
                && path.split('/').zip(template.split('/')).all(fits)
        })
    };
    let mut routes = BTreeSet::new();
    for (path, operations) in description["paths"].as_object().unwrap() {
        let methods = operations.as_object().unwrap().keys().filter(|method| *method != "get");
        if !DATA_PATHS.iter().any(|prefix| path.starts_with(prefix)) {
            routes.extend(methods.map(|method| (method.to_uppercase(), path.as_str())));
        }
    }
    assert!(routes.len() > 40 && !has_step("POST", "/v1/nodes/{id}/restart"), "{routes:?}");
    routes.retain(|(method, path)| !has_step(method, path));
    assert!(routes.is_empty(), "add steps for {routes:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_labels_nodes_and_manages_the_outbox() {
    use proto::function_request::Change::{Delete, Source};
    use proto::resolve_request::Resolution::{ApplyLetter, DropLane, DropLetter};
    let (_cluster, http) = prepare().await;
    let label = proto::LabelRequest { node: "n2".into(), set: vec!["rack=7".into()], ..Default::default() };
    let labeled: proto::ActionResponse = http.call("Cluster/Label", &label).await.unwrap();
    assert_eq!(
        (labeled.summary.as_str(), labeled.command.as_str()),
        ("n2: rack=7", "nomad node label n2 rack=7")
    );
    eventually("the data is reported as idle", async || {
        let advice: proto::AdviseResponse =
            http.call("Cluster/Advise", &proto::AdviseRequest { idle_ms: 1 }).await.unwrap();
        advice.shards.iter().any(|idle| idle.shard == "s1" && idle.bytes > 0)
    })
    .await;

    let list = async || {
        http.call::<proto::OutboxResponse>("Cluster/Outbox", &proto::OutboxRequest { from: 0 }).await.unwrap()
    };
    let letter = list().await.dead_letters.remove(0);
    let write = letter.write.unwrap();
    assert_eq!((letter.number, letter.reason.as_str(), write.operation.as_str()), (1, "conflict", "put"));
    assert!(write.key == "w/1" && write.arguments == ["first"], "{write:?}");
    for (resolution, succeeds) in [
        (ApplyLetter(1), true),
        (DropLetter(2), true),
        (DropLetter(2), false),
        (DropLane("n2/7".into()), false),
    ] {
        let request = proto::ResolveRequest { resolution: Some(resolution) };
        assert_eq!(
            http.call::<proto::ActionResponse>("Cluster/Resolve", &request).await.is_ok(),
            succeeds,
            "{request:?}"
        );
    }
    assert!(list().await.dead_letters.is_empty());

    let function = async |change| {
        let request = proto::FunctionRequest { name: "late".into(), change };
        http.call::<proto::FunctionResponse>("Cluster/Function", &request).await.ok().map(|it| it.source)
    };
    assert_eq!(
        function(Some(Source(" ".into()))).await,
        None,
        "an empty source must not delete the function"
    );
    function(Some(Source("return late".into()))).await.unwrap();
    assert_eq!(function(None).await.as_deref(), Some("return late"));
    function(Some(Delete(true))).await.unwrap();
    assert_eq!(function(None).await, None);
}
