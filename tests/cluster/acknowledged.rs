//! Acknowledged admin changes: when a change returns, every member that its reply does not name obeys it.

use std::time::Duration;

use futures_util::future::join;
use nodenomad_client::Client;
use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::wire::{AccessRecord, CredentialRecord, Transaction};
use nodenomad_net::fault::{Armed, arm};
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{
    AccessRequest, ClassChange, CommitRequest, ConfigSet, FailureCode, SchemaApply, SchemaRequest, UserAdd,
    UserGrant, UserRemove, access_request, reply, request, schema_request,
};
use nodenomad_node::meta::metadata::MetadataBatch;
use nodenomad_simulation::log_capture::LogCapture;
use nodenomad_simulation::resp::{RedisGateways, RespReply, split_args};
use nodenomad_simulation::wire_client::{WireClient, is_applied, put};
use nodenomad_simulation::{World, for_seeds};
use prost::Message;
use tokio::time::{Instant, sleep};

const META_LEADER: usize = 0;
const DATA_LEADER: usize = 1;
const LAGGING: usize = 2;
/// How long the lagging node receives no metadata.
const LAG: Duration = Duration::from_millis(800);

async fn start(world: &World) -> Client {
    arm(Armed::generate(world.rng.fork()).without_points());
    let client = world.start_cluster_split_at(3, Vec::new()).await;
    world.configure(&client, "balance_leaders", "0").await;
    world.transfer_leader(ShardId::META, META_LEADER).await;
    world.transfer_leader(ShardId(1), DATA_LEADER).await;
    client
}

/// Makes a change while the metadata of one node is delayed, and runs `probe` as soon as the change has returned.
async fn probe_after<T>(world: &World, client: &Client, change: Body, probe: impl Future<Output = T>) -> T {
    world.partition(LAGGING, META_LEADER, true);
    let heal = async {
        sleep(LAG).await;
        let applied = |n| world.replica(n, ShardId::META).unwrap().store.state(|state| state.highest_stamp);
        assert!(applied(LAGGING) < applied(META_LEADER), "the lagging node does not have the change yet");
        world.partition(LAGGING, META_LEADER, false);
    };
    let change_and_probe = async {
        assert_eq!(client.admin(change).await.unwrap().sentences, [""; 0]);
        probe.await
    };
    join(change_and_probe, heal).await.0
}

/// Has the lagging node coordinate a write of the key `k`.
async fn write_through_lagging_node(wire: &WireClient, client: &Client) -> reply::Body {
    let transaction = Some(Transaction { then: vec![put("k", "1")], ..Transaction::default() });
    let commit = CommitRequest { identity: Some(wire.identity(client.seen().0)), transaction, again: false };
    wire.send(LAGGING, request::Body::Commit(commit)).await.unwrap()
}

fn access(body: access_request::Body) -> Body {
    Body::Access(AccessRequest { body: Some(body) })
}

pub(crate) fn add_user(name: &str, role: &str) -> Body {
    access(access_request::Body::UserAdd(UserAdd { name: name.to_owned(), roles: vec![role.to_owned()] }))
}

/// Enforces permissions, with the cluster's client as the administrator. The records are written directly, because
/// simulated nodes have no keys to register.
pub(crate) async fn enforce_permissions(world: &World, client: &Client) {
    client.admin(add_user("whole", "admin")).await.unwrap();
    let credential = CredentialRecord { id: "c".to_owned(), user: "whole".to_owned(), ..Default::default() };
    let node = world.machine(META_LEADER).node();
    let stamp = node.requests.metadata.read(&SystemKey::Access).unwrap().map(|(_, stamp)| stamp);
    let change = MetadataBatch::default()
        .put(&SystemKey::Credential(credential.id.clone()), credential.encode_to_vec(), None)
        .put(&SystemKey::Access, AccessRecord { enforced: true }.encode_to_vec(), stamp);
    node.requests.metadata.commit(change).await.unwrap();
    let is_known = || async { world.machine(LAGGING).node().view.current().access.is_enforced() };
    world.until("permissions are enforced", Duration::from_secs(10), is_known).await;
}

#[test]
fn a_revoked_role_is_refused_by_a_lagging_node() {
    for_seeds("a_revoked_role_is_refused_by_a_lagging_node", [1], |world| async move {
        let client = start(&world).await;
        client.admin(add_user("ann", "writer")).await.unwrap();
        enforce_permissions(&world, &client).await;
        let ann = WireClient::new(&world, "ann");
        let before = write_through_lagging_node(&ann, &client).await;
        assert!(matches!(&before, reply::Body::Commit(outcome) if is_applied(outcome)), "{before:?}");

        let revoke =
            UserGrant { name: "ann".to_owned(), take: vec!["writer".to_owned()], ..UserGrant::default() };
        let revoke = access(access_request::Body::UserGrant(revoke));
        let after = probe_after(&world, &client, revoke, write_through_lagging_node(&ann, &client)).await;
        let reply::Body::Failure(failure) = after else { panic!("{after:?}") };
        assert_eq!(failure.code(), FailureCode::FailureForbidden);
    });
}

#[test]
fn a_new_class_is_applied_by_a_lagging_node() {
    for_seeds("a_new_class_is_applied_by_a_lagging_node", [1], |world| async move {
        let client = start(&world).await;
        let (class, options) = ("persistent".to_owned(), vec!["ttl=1h".to_owned()]);
        let change =
            Body::ClassChange(ClassChange { prefix: "k".into(), class, options, ..Default::default() });
        let wire = WireClient::new(&world, "ann");
        probe_after(&world, &client, change, write_through_lagging_node(&wire, &client)).await;
        assert!(client.get(b"k").await.unwrap().unwrap().expires_at_ms.is_some());
    });
}

/// A gateway that does not know a schema lets a pipeline share one commit, which validates only the last value.
#[test]
fn a_pipeline_at_a_lagging_node_obeys_a_new_schema() {
    for_seeds("a_pipeline_at_a_lagging_node_obeys_a_new_schema", [1], |world| async move {
        let client = start(&world).await;
        let mut connection = RedisGateways::new(&world).connect(LAGGING).await.unwrap();
        let text = r#"{"title": "person", "x-prefix": "p", "properties": {}}"#.to_owned();
        let apply = schema_request::Body::Apply(SchemaApply { text, expected_version: 0 });
        let commands = ["SET p5 bad", "SET p5 {}"].map(split_args);
        let apply = Body::Schema(SchemaRequest { body: Some(apply) });
        let replies = probe_after(&world, &client, apply, connection.pipeline(&commands)).await.unwrap();
        assert_eq!(replies[1], RespReply::Status("OK".to_owned()));
        assert!(matches!(replies[0], RespReply::Error(_)), "{replies:?}");
    });
}

#[test]
fn an_unreachable_member_is_named_and_then_not_waited_for() {
    for_seeds("an_unreachable_member_is_named_and_then_not_waited_for", [1], |world| async move {
        let client = start(&world).await;
        let named = format!("not confirmed by {};", world.machine(LAGGING).id());
        // Returns how long a change of a setting took, in milliseconds.
        let set = async |client: &Client, minutes: u64| {
            let (name, value) = ("retention_ms".to_owned(), format!("{minutes}m"));
            let (client, warnings) = client.collecting_warnings();
            let begin = Instant::now();
            let reply = client.admin(Body::ConfigSet(ConfigSet { name, value, ..Default::default() })).await;
            let sentences = reply.unwrap().sentences;
            assert!(matches!(&sentences[..], [warning] if warning.contains(&named)), "{sentences:?}");
            assert_eq!(warnings.take(), sentences);
            let applied = world.machine(DATA_LEADER).node().view.current().settings.retention_ms;
            assert_eq!(applied, minutes * 60_000);
            begin.elapsed().as_millis()
        };
        client.newest_map().await.unwrap();
        world.machine(LAGGING).crash();
        let logged = LogCapture::start("warn,openraft=error");
        let took_ms = set(&client.with_timeout(Duration::from_millis(500)), 6).await;
        assert_eq!(logged.count("is not confirmed by every node"), 1, "{}", logged.text());
        assert!((300..400).contains(&took_ms), "the wait leaves time for the response: {took_ms} ms");
        let took_ms = set(&client, 7).await;
        assert!((2000..2200).contains(&took_ms), "{took_ms} ms");

        sleep(Duration::from_secs(3)).await;
        let took_ms = set(&client, 8).await;
        assert!(took_ms < 200, "the member is known to be down: {took_ms} ms");
        let begin = Instant::now();
        client.set_class(b"k", "persistent", &["ttl=1h"]).await.unwrap();
        assert!(begin.elapsed() < Duration::from_millis(400), "{:?}", begin.elapsed());
    });
}

#[test]
fn each_user_of_the_same_name_has_another_incarnation() {
    for_seeds("each_user_of_the_same_name_has_another_incarnation", [1], |world| async move {
        let client = start(&world).await;
        let mut incarnations = Vec::new();
        for _ in 0..2 {
            let remove =
                access_request::Body::UserRemove(UserRemove { name: "ann".to_owned(), handover: None });
            for change in [add_user("ann", "reader"), access(remove)] {
                client.admin(change).await.unwrap();
                let node = world.machine(META_LEADER).node();
                node.requests.controller.sync_view().await.unwrap();
                incarnations.push(node.view.current().user_incarnations.get("ann").copied());
            }
        }
        let differ = matches!(incarnations[..], [Some(first), None, Some(second), None] if first != second);
        assert!(differ, "{incarnations:?}");
    });
}
