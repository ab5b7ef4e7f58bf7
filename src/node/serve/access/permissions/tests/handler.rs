//! Checks callers against the cluster metadata of one simulated node.

use std::sync::Arc;
use std::time::Duration;

use nodenomad_machine::disk::sim::SimDisk;
use nodenomad_machine::member::{Bootstrap, Member};
use nodenomad_machine::process::UsageSample;
use nodenomad_machine::wall_clock::SimWallClock;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::memory::Budgets;
use nodenomad_model::wire::{NodeRecord, ReplicaRecord, ReplicaRole, RoleRecord, RuleRecord, ShardRecord};
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::Secrets;
use nodenomad_net::rng::Rng;
use nodenomad_net::transport::{self, sim::SimNet};
use nodenomad_net::wire::{CatalogRequest, ScrubRequest};
use nodenomad_store::{MemoryBudget, StoreOptions};
use nodenomad_wal::WalOptions;
use tokio::task::LocalSet;

use super::*;
use crate::features::authentication::{AuthError, PresentedSecret};
use crate::meta::bootstrap::{FIRST_NODE, FIRST_REPLICA};
use crate::meta::metadata::MetadataBatch;
use crate::run::running::{Node, NodeDeps};
use crate::serve::in_process::StandInConnection;
use crate::serve::{GatewayCaller, GatewayCredential, ReadPurpose};

fn founder() -> Member {
    Member {
        cluster_id: "simulated".to_owned(),
        node: FIRST_NODE,
        meta_replica: FIRST_REPLICA,
        insecure: true,
        seeds: Vec::new(),
        opened: false,
        fenced: false,
        bootstrap: Some(Bootstrap::default()),
    }
}

/// Bootstraps a cluster of one node, and runs `test` with that node's request handler.
async fn with_handler(test: impl AsyncFnOnce(&NodeRequestHandler)) {
    with_handler_of(founder(), test).await;
}

async fn with_handler_of(member: Member, test: impl AsyncFnOnce(&NodeRequestHandler)) {
    let (rng, address) = (Rng::from_seed(1), "first:7300");
    let deps = NodeDeps {
        disk: Arc::new(SimDisk::new()),
        transport: Arc::new(SimNet::new(rng.fork()).transport(address, Peer::Node(FIRST_NODE))),
        exec: Exec::Inline { delay: Duration::ZERO, gate: None },
        wall_clock: Arc::new(SimWallClock::new(1_700_000_000_000)),
        rng: rng.fork(),
        readiness: Default::default(),
        member,
        advertise: address.to_owned(),
        zone: String::new(),
        weight: None,
        labels: Vec::new(),
        ca_fingerprint: String::new(),
        secrets: Secrets::Simulated(rng.fork()),
        authority: None,
        formation: None,
        wal: WalOptions { segment_bytes: 512 << 10, spare_segments: 1, ..WalOptions::default() },
        store: StoreOptions::new(MemoryBudget::new(1 << 20)),
        budgets: Budgets::of(16 << 30),
        release_memory: || {},
        resource_usage: UsageSample::default,
        processor_supply: Default::default,
        memory_limit_bytes: u64::MAX,
    };
    LocalSet::new().run_until(async { test(&Node::start(deps).await.unwrap().requests).await }).await;
}

/// Writes a record of the cluster metadata, and waits until the node's view includes it.
async fn set_record(handler: &NodeRequestHandler, (name, value): (SystemKey, Vec<u8>)) {
    let expected = handler.metadata.read(&name).unwrap().map(|(_, stamp)| stamp);
    let stamp = handler.metadata.commit(MetadataBatch::default().put(&name, value, expected)).await.unwrap();
    handler.view.watch().wait_for(|cluster| cluster.map.version() >= stamp).await.unwrap();
}

fn node_record(node: NodeId, state: NodeState) -> (SystemKey, Vec<u8>) {
    let record = NodeRecord { node: node.0, state: state.name().to_owned(), ..NodeRecord::default() };
    (SystemKey::Node(node), record.encode_to_vec())
}

fn ann() -> Peer {
    Peer::Client("ann".into())
}

fn put_request() -> request::Body {
    write(operation(operation::Change::Put(Put::default())))
}

fn forbidden(message: &str) -> Result<(), Failure> {
    Err(failure(FailureCode::FailureForbidden, message))
}

#[tokio::test(start_paused = true)]
async fn user_is_limited_to_their_roles_once_permissions_are_enforced() {
    with_handler(async |handler| {
        set_record(handler, reader_record("ann")).await;
        assert_eq!(handler.check_request(&ann(), &put_request()), Ok(()));

        set_record(handler, enforcement_record()).await;
        let get = request::Body::Get(wire::Get { key: key("app/x"), ..Default::default() });
        assert_eq!(handler.check_request(&ann(), &get), Ok(()));
        assert_eq!(handler.check_request(&ann(), &put_request()), forbidden("ann may not write app/x"));
        assert_eq!(handler.check_request(&Peer::Node(FIRST_NODE), &put_request()), Ok(()));
    })
    .await;
}

fn gateway_caller(credential: GatewayCredential) -> GatewayCaller {
    GatewayCaller { user: Some(("ann".to_owned(), credential)), address: ([127, 0, 0, 1], 1).into() }
}

#[tokio::test(start_paused = true)]
async fn node_without_metadata_serves_users_only_diagnostics() {
    with_handler_of(Member { insecure: false, bootstrap: None, ..founder() }, async |handler| {
        let debug = |query| request::Body::Debug(wire::DebugRequest { query: Some(query) });
        let current = Some(Secret { text: "old".to_owned() });
        let own_password = PasswordSet { user: "ann".to_owned(), current, ..PasswordSet::default() };
        for body in [
            put_request(),
            request::Body::Get(wire::Get { key: key("app/x"), ..Default::default() }),
            request::Body::Changes(Default::default()),
            request::Body::Audit(Default::default()),
            debug(debug_request::Query::Profile(Default::default())),
            access(access_request::Body::PasswordSet(own_password)),
        ] {
            assert_eq!(handler.check_request(&ann(), &body), Err(replaying()), "{body:?}");
            assert_eq!(handler.check_request(&Peer::Node(NodeId(2)), &body), Ok(()), "{body:?}");
        }
        for body in [
            request::Body::Map(Default::default()),
            request::Body::Status(Default::default()),
            request::Body::History(Default::default()),
            debug(debug_request::Query::Slow(Default::default())),
        ] {
            assert_eq!(handler.check_request(&ann(), &body), Ok(()), "{body:?}");
        }
        assert_eq!(handler.readable_hot_keys(&ann(), &vec![Key::from_name(b"app/x").unwrap(); 200]), []);

        for credential in [GatewayCredential::Guest, GatewayCredential::Certificate("c".to_owned())] {
            let caller = gateway_caller(credential);
            assert!(!handler.permits_request(&caller, &put_request()), "{caller:?}");
            assert!(
                handler.authorize(&caller, ReadPurpose::ForCaller, &put_request()).is_err(),
                "{caller:?}"
            );
        }
        let token = PresentedSecret::Token { id: "t".to_owned(), secret: Bytes::new() };
        assert_eq!(handler.sign_in.authenticate(token).await.err(), Some(AuthError::Replaying));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn founder_and_insecure_node_serve_users_at_once() {
    for member in [Member { insecure: false, ..founder() }, Member { bootstrap: None, ..founder() }] {
        with_handler_of(member.clone(), async |handler| {
            assert_eq!(handler.check_request(&ann(), &put_request()), Ok(()), "{member:?}");
            let guest = gateway_caller(GatewayCredential::Guest);
            assert!(handler.permits_request(&guest, &put_request()), "{member:?}");
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn hot_key_is_named_only_to_users_who_may_read_it() {
    with_handler(async |handler| {
        set_record(handler, reader_record("ann")).await;
        set_record(handler, enforcement_record()).await;
        let sample = vec![Key::from_name(b"app/x").unwrap(); 200];
        let hot = wire::HotKey { key: key("app/x"), permille: 1000 };
        assert_eq!(handler.readable_hot_keys(&ann(), &sample), [hot]);
        assert_eq!(handler.readable_hot_keys(&Peer::Client("bob".into()), &sample), []);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn monitor_receives_only_the_sampled_keys_that_its_user_may_read() {
    with_handler(async |handler| {
        let rules = vec![RuleRecord { verb: "read".to_owned(), prefix: Bytes::from_static(b"app/") }];
        let role = RoleRecord { name: "app".to_owned(), rules, ..RoleRecord::default() };
        let user =
            UserRecord { name: "bob".to_owned(), roles: vec!["app".to_owned()], ..UserRecord::default() };
        set_record(handler, (SystemKey::Role("app".to_owned()), role.encode_to_vec())).await;
        set_record(handler, (SystemKey::User("bob".to_owned()), user.encode_to_vec())).await;
        set_record(handler, reader_record("ann")).await;
        set_record(handler, enforcement_record()).await;
        let report = |keys: [Bytes; 4]| {
            let split_points =
                keys.map(|key| wire::LoadSplitPoint { key, below: 0.5, ..Default::default() }).to_vec();
            vec![wire::ShardWork { split_points, ..Default::default() }]
        };
        let mut sampled = report([key("a"), key("ap"), key("z"), Key::FIRST_HIDDEN.sibling(b"x").to_bytes()]);
        sampled[0].split_points[1].sampled_key = key("app/x");
        let sent_to = |name: &str| handler.key_space(&Peer::Client(name.into()), sampled.clone());
        let first = || Key::FIRST_USER.to_bytes();
        assert_eq!(
            sent_to("ann").busiest,
            report([key("a"), key("app/x"), key("z"), Key::FIRST_HIDDEN.to_bytes()])
        );
        assert_eq!(sent_to("bob").busiest, report([first(), key("app/x"), key("app0"), key("app0")]));
        assert_eq!(sent_to("bob").readable, [Span { start: key("app/"), end: key("app0") }]);
        assert_eq!(sent_to("eve").busiest, report([first(), first(), first(), first()]));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn current_password_replaces_the_permission_only_for_the_callers_own_password() {
    with_handler(async |handler| {
        set_record(handler, reader_record("ann")).await;
        set_record(handler, enforcement_record()).await;
        let set_password = |user: &str, current: Option<&str>| {
            let current = current.map(|text| Secret { text: text.to_owned() });
            let set = PasswordSet { user: user.to_owned(), current, ..PasswordSet::default() };
            handler.check_request(&ann(), &access(access_request::Body::PasswordSet(set)))
        };
        assert_eq!(set_password("ann", Some("old")), Ok(()));
        assert_eq!(set_password("ann", None), forbidden("ann may not access"));
        assert_eq!(set_password("bob", Some("old")), forbidden("ann may not access"));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn requests_of_a_node_are_refused_once_it_has_left() {
    with_handler(async |handler| {
        let (node, caller) = (NodeId(2), Peer::Node(NodeId(2)));
        for state in [NodeState::Member, NodeState::Draining] {
            set_record(handler, node_record(node, state)).await;
            assert_eq!(handler.check_request(&caller, &put_request()), Ok(()), "{state:?}");
            assert!(!handler.is_released(&caller), "{state:?}");
        }
        set_record(handler, node_record(node, NodeState::Left)).await;
        let refusal = forbidden(&format!("{caller} was removed from the cluster"));
        assert_eq!(handler.check_request(&caller, &put_request()), refusal);
        assert!(handler.is_released(&caller));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn removed_node_is_not_released_while_a_shard_has_a_replica_on_it() {
    with_handler(async |handler| {
        let (node, caller, shard) = (NodeId(2), Peer::Node(NodeId(2)), ShardId(1));
        set_record(handler, node_record(node, NodeState::Left)).await;
        let mut record = ShardRecord::from(handler.view.current().map.shard(shard).unwrap());
        let role = ReplicaRole::RoleVoter.into();
        record.replicas.push(ReplicaRecord { replica: 9, node: node.0, role });
        set_record(handler, (SystemKey::Shard(shard), record.encode_to_vec())).await;

        assert!(!handler.is_released(&caller));
        assert!(handler.check_request(&caller, &put_request()).is_err());
    })
    .await;
}

/// Sends an encoded request as the user `ann`, and returns its failure.
async fn refusal_of(
    handler: &NodeRequestHandler,
    body: request::Body,
    extension: Option<request::Extension>,
) -> Failure {
    let from = StandInConnection {
        peer: ann(),
        class: transport::Class::Client,
        address: ([127, 0, 0, 1], 1).into(),
        key_hash: None,
    };
    let envelope = wire::Request { timeout_ms: 10_000, body: Some(body), extension, ..Default::default() };
    let encoded = envelope.encode_to_vec();
    match wire::Reply::decode(handler.serve_client(&from, encoded.into()).await).unwrap().body {
        Some(wire::reply::Body::Failure(refusal)) => refusal,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn denial_after_the_check_of_the_envelope_is_audited_once() {
    use request::Extension;
    with_handler(async |handler| {
        set_record(handler, enforcement_record()).await;
        let empty = || request::Body::Admin(AdminRequest::default());
        let scrub = |start| Some(Extension::Scrub(Box::new(ScrubRequest { start, shards: Vec::new() })));
        let versions = CatalogRequest { after: 1, ..Default::default() };
        let accept = wire::outbox_request::Body::Accept(Default::default());
        let delegated = OutboxRequest { on_behalf_of: Some(Default::default()), body: Some(accept) };
        for (body, added, what) in [
            (empty(), scrub(true), "scrub shards"),
            (empty(), scrub(false), "follow a scrub"),
            (empty(), Some(Extension::Recover(Default::default())), "plan or follow a recovery"),
            (empty(), Some(Extension::Catalog(Box::new(versions))), "read the catalog"),
            (empty(), Some(Extension::Claim(Default::default())), "read the cluster metadata"),
            (request::Body::Outbox(Box::new(delegated)), None, "use the outbox"),
        ] {
            let before = handler.audit.last(100).await.len();
            let refusal = refusal_of(handler, body, added).await;
            assert_eq!(refusal.code(), FailureCode::FailureForbidden, "{what}: {refusal:?}");
            let lines = handler.audit.last(100).await;
            assert_eq!(lines.len(), before + 1, "{what}: {lines:?}");
            assert!(lines.iter().any(|line| line.contains(what) && line.contains("forbidden")), "{lines:?}");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn empty_admin_request_without_a_matching_extension_is_unknown() {
    with_handler(async |handler| {
        for added in [None, Some(request::Extension::SharedGet(true))] {
            let refusal = refusal_of(handler, request::Body::Admin(AdminRequest::default()), added).await;
            assert_eq!(refusal, invalid(nodenomad_model::reason::UNKNOWN_REQUEST));
        }
    })
    .await;
}
