//! Gateways and coordinators whose link to a leader is down, and the limits of the relay calls.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{Client, Error};
use nodenomad_gateway::{Host, ReadPurpose, local_client};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::wire::Transaction;
use nodenomad_net::kind;
use nodenomad_net::relay::CallPath;
use nodenomad_net::rpc::{CallError, Caller};
use nodenomad_net::transport::{Address, Class, Peer, Transport};
use nodenomad_net::wire::{CommitRequest, MapRequest, RelayedCall, Reply, Request, reply, request};
use nodenomad_simulation::machine::EXEC;
use nodenomad_simulation::resp::{RedisGateways, RespConnection, RespReply, split_args};
use nodenomad_simulation::wire_client::{WireClient, is_applied, key, put};
use nodenomad_simulation::{World, for_seeds};
use prost::Message;
use tokio::time::{Instant, sleep, timeout};

use crate::acknowledged::{add_user, enforce_permissions};

const LEADER: usize = 0;
const RELAY: usize = 1;
const GATEWAY: usize = 2;
const LIMIT: Duration = Duration::from_secs(10);
/// Long enough for the connections over the broken link to time out.
const CUT_DURATION: Duration = Duration::from_secs(12);

fn relayed_calls(world: &World) -> u64 {
    (0..world.count()).map(|n| world.machine(n).node().requests.counts.relayed.get()).sum()
}

fn relay_between(world: &World, from: usize, to: usize) -> Option<NodeId> {
    world.machine(from).node().requests.relays.path(world.machine(to).id()).relay
}

async fn start_three(world: &World) -> Client {
    let client = world.start_cluster(3).await;
    world.pin_leaders(&client).await;
    world.transfer_all_leaders(&client, LEADER).await;
    client
}

/// Cuts the link between the gateway and the leader, and waits until both have a relay.
async fn cut_link(world: &World) {
    world.partition(GATEWAY, LEADER, true);
    let have_relays = || async {
        relay_between(world, GATEWAY, LEADER).is_some() && relay_between(world, LEADER, GATEWAY).is_some()
    };
    world.until("both ends have a relay", LIMIT, have_relays).await;
}

/// The client that the gateways of a node share.
async fn gateway_client(world: &World) -> Client {
    let machine = world.machine(GATEWAY);
    let node = machine.node().handle(machine.address.clone());
    local_client::connect(&node, "test", &world.rng.fork()).await
}

/// Commands that increment counters, and how often they have run.
struct Increments {
    commands: Vec<Vec<String>>,
    acknowledged: i64,
    /// A failed attempt may or may not have been applied.
    failed: i64,
}

impl Increments {
    fn new(commands: &[&str]) -> Increments {
        Increments {
            commands: commands.iter().map(|it| split_args(it)).collect(),
            acknowledged: 0,
            failed: 0,
        }
    }

    /// Returns whether the commands succeeded, and checks that no increment was lost or applied twice.
    async fn execute(&mut self, connection: &mut RespConnection) -> bool {
        let mut replies = connection.pipeline(&self.commands).await.expect("the gateway replies in time");
        let counters = match replies.pop().unwrap() {
            RespReply::Array(Some(counters)) => counters,
            RespReply::Error(_) => {
                self.failed += 1;
                return false;
            }
            counter => vec![counter],
        };
        self.acknowledged += 1;
        let possible = self.acknowledged..=self.acknowledged + self.failed;
        let is_possible =
            |it: &RespReply| matches!(it, RespReply::Integer(value) if possible.contains(value));
        assert!(
            counters.iter().all(|it| is_possible(it) && *it == counters[0]),
            "{counters:?}, not {possible:?}"
        );
        true
    }

    /// Repeats the commands until they succeed after [`CUT_DURATION`].
    async fn repeat(&mut self, connection: &mut RespConnection, case: &str) {
        let begin = Instant::now();
        let mut succeeded_at = begin;
        while succeeded_at < begin + CUT_DURATION {
            let has_succeeded = self.execute(connection).await;
            assert!(succeeded_at.elapsed() < LIMIT, "{case}: {:?} stalled", self.commands);
            if has_succeeded {
                succeeded_at = Instant::now();
            }
            sleep(Duration::from_millis(500)).await;
        }
    }
}

/// Cuts the link between the leader of `a` and each other node, in each direction and in both.
async fn cut_each_link(world: &Rc<World>, nodes: usize) {
    let client = world.start_cluster(nodes).await;
    world.pin_leaders(&client).await;
    let gateways = RedisGateways::new(world);
    for offset in 1..nodes {
        for (cuts_requests, cuts_responses) in [(true, false), (false, true), (true, true)] {
            let leader = world.wait_for_leader(ShardId(1)).await;
            let gateway = (leader + offset) % nodes;
            let case =
                format!("{gateway} to {leader}, requests: {cuts_requests}, responses: {cuts_responses}");
            let name = format!("{offset}{cuts_requests}{cuts_responses}");
            let mut write = Increments::new(&[&format!("INCR a{name}")]);
            let mut transaction =
                Increments::new(&["MULTI", &format!("INCR b{name}"), &format!("INCR z{name}"), "EXEC"]);
            let mut first = gateways.connect(gateway).await.unwrap();
            let mut second = gateways.connect(gateway).await.unwrap();
            // This opens the direct connections, so that the cut catches requests on them.
            write.execute(&mut first).await;
            transaction.execute(&mut second).await;

            let before = relayed_calls(world);
            let near = world.machine(gateway);
            let far = world.machine(leader);
            world.net.partition_one_way(&near.address, &far.address, cuts_requests);
            world.net.partition_one_way(&far.address, &near.address, cuts_responses);
            tokio::join!(biased; write.repeat(&mut first, &case), transaction.repeat(&mut second, &case));
            assert!(relayed_calls(world) > before, "{case}: nothing was relayed");

            world.partition(gateway, leader, false);
            let is_healed = || async {
                near.node().requests.heartbeats.is_alive(far.id())
                    && far.node().requests.heartbeats.is_alive(near.id())
            };
            world.until("the link works again", LIMIT, is_healed).await;
            assert_eq!(relay_between(world, gateway, leader), None, "{case}");
            // The other connections over the link may still be backing off.
            sleep(LIMIT / 2).await;
            assert!(write.execute(&mut first).await && transaction.execute(&mut second).await, "{case}");
        }
    }
}

#[test]
fn writes_resume_exactly_once_on_three_nodes() {
    for_seeds("writes_resume_exactly_once_on_three_nodes", [1], |world| async move {
        cut_each_link(&world, 3).await;
    });
}

#[test]
#[ignore = "slow"]
fn writes_resume_exactly_once_on_five_nodes() {
    for_seeds("writes_resume_exactly_once_on_five_nodes", [1], |world| async move {
        cut_each_link(&world, 5).await;
    });
}

#[test]
fn reads_watches_the_memory_tier_steps_and_messages_are_relayed() {
    for_seeds("reads_watches_the_memory_tier_steps_and_messages_are_relayed", [1], |world| async move {
        let client = start_three(&world).await;
        client.set_class(b"m/", "ephemeral", &[]).await.unwrap();
        client.put(b"m/1", "cached").await.unwrap();
        let memory_shard = client.newest_map().await.unwrap().route(&key("m/1")).unwrap().shard;
        world.transfer_leader(memory_shard, LEADER).await;
        let gateway = gateway_client(&world).await;
        let mut subscriber =
            world.machine(LEADER).node().requests.messages.new_subscriber(Default::default());
        let channel = Bytes::from_static(b"news");
        subscriber.subscribe(&channel, false).unwrap();
        cut_link(&world).await;

        let mut watch = gateway.watch(KeyRange::of(&key("a")), None).await.unwrap();
        let stamp = client.put(b"a", "1").await.unwrap();
        let changes = timeout(LIMIT, watch.try_next()).await.expect("the change arrives");
        assert_eq!(changes.unwrap().unwrap().stamp, stamp);
        assert_eq!(gateway.get(b"a").await.unwrap().unwrap().value, "1");
        assert_eq!(gateway.incr(b"m/2", 1).await.unwrap(), 1);

        // The gateway's node coordinates this commit.
        let wire = WireClient::new(&world, "desk");
        let transaction =
            Some(Transaction { then: vec![put("b", "1"), put("z", "1")], ..Transaction::default() });
        let commit =
            CommitRequest { identity: Some(wire.identity(client.seen().0)), transaction, again: false };
        let committed = wire.send(GATEWAY, request::Body::Commit(commit)).await;
        assert!(matches!(&committed, Some(reply::Body::Commit(it)) if is_applied(it)), "{committed:?}");

        let messages = world.machine(GATEWAY).node().requests.messages.clone();
        assert_eq!(messages.publish(channel, Bytes::from_static(b"hello")).await, 1);
        assert_eq!(subscriber.next().await.unwrap().message, "hello");
    });
}

#[test]
fn a_relayed_request_keeps_its_permissions_and_its_origin() {
    for_seeds("a_relayed_request_keeps_its_permissions_and_its_origin", [1], |world| async move {
        let client = start_three(&world).await;
        client.put(b"a", "1").await.unwrap();
        client.admin(add_user("ann", "reader")).await.unwrap();
        enforce_permissions(&world, &client).await;
        let machine = world.machine(GATEWAY);
        let host = Host::start(machine.node().handle(machine.address.clone()), None, world.rng.fork());
        let address = std::net::SocketAddr::from(([127, 0, 0, 1], 1));
        let connect = async |user: &str| {
            host.anonymous(address, address, Some(user)).await.client(ReadPurpose::ForCaller).clone()
        };
        let ann = connect("ann").await;
        let admin = connect("whole").await;
        let member = gateway_client(&world).await;
        cut_link(&world).await;

        assert_eq!(ann.get(b"a").await.unwrap().unwrap().value, "1");
        assert!(relayed_calls(&world) > 0);
        for refused in
            [ann.put(b"a", "2").await.map(drop), ann.admin(add_user("eve", "admin")).await.map(drop)]
        {
            assert!(matches!(refused, Err(Error::Forbidden(_))), "{refused:?}");
        }

        let origin = Peer::Node(machine.id()).to_string();
        for (sender, who, added) in [(&member, origin.as_str(), "bob"), (&admin, "whole", "carol")] {
            sender.with_timeout(LIMIT).admin(add_user(added, "reader")).await.unwrap();
            let leader = world.machine(world.wait_for_leader(ShardId::META).await).id();
            let is_audited = || async {
                let lines = client.audit(leader, 20).await.unwrap();
                lines.iter().any(|line| line.contains(added) && line.contains(who))
            };
            world.until(&format!("the audit log names {who}"), LIMIT, is_audited).await;
        }
    });
}

#[test]
fn only_members_can_relay_and_only_for_one_hop() {
    for_seeds("only_members_can_relay_and_only_for_one_hop", [1], |world| async move {
        start_three(&world).await;
        cut_link(&world).await;
        let id = |n: usize| world.machine(n).id();
        let member = world.net.transport("member", Peer::Node(id(GATEWAY)));
        let user = world.net.transport("user", Peer::Client("ann".to_owned()));
        let open = async |transport: &dyn Transport, n: usize, class: Class| {
            let to = Address(world.machine(n).address.clone());
            Caller::open(transport.connect(&to, class, None).await.unwrap(), EXEC).await.unwrap()
        };
        let body = Some(request::Body::Map(MapRequest::default()));
        let request = Bytes::from(Request { timeout_ms: 1_000, body, ..Request::default() }.encode_to_vec());
        let path = CallPath { target: id(LEADER), relay: Some(id(RELAY)) };

        let to_relay = open(&member, RELAY, Class::Client).await;
        let response = path.call(&to_relay, kind::CLIENT_REQUEST, request.clone(), LIMIT).await.unwrap();
        assert!(matches!(Reply::decode(response).unwrap().body, Some(reply::Body::Map(_))));

        let forbidden = || world.machine(RELAY).node().requests.counts.forbidden.get();
        let before = forbidden();
        let as_user = open(&user, RELAY, Class::Client).await;
        assert!(path.call(&as_user, kind::CLIENT_REQUEST, request.clone(), LIMIT).await.is_err());
        let forged = RelayedCall {
            origin: id(GATEWAY).0,
            address: "10.0.0.3:7300".to_owned(),
            kind: kind::CLIENT_REQUEST.into(),
            body: request.clone(),
            ..RelayedCall::default()
        };
        assert!(as_user.call(kind::RELAYED, forged.encode_to_vec().into()).await.unwrap().is_empty());
        assert_eq!(forbidden() - before, 2);

        let to_relay = open(&member, RELAY, Class::Control).await;
        for payload in [kind::RELAY, kind::RELAYED, kind::BALLOT, kind::APPEND, kind::PULSE] {
            let refused = path.call(&to_relay, payload, Bytes::new(), LIMIT).await;
            assert!(matches!(refused, Err(CallError::NotSent(_))), "kind {payload}: {refused:?}");
        }

        // This node reaches the target only through its own relay.
        let to_gateway = open(&member, GATEWAY, Class::Client).await;
        let begin = Instant::now();
        let path = CallPath { relay: Some(id(GATEWAY)), ..path };
        let refused = path.call(&to_gateway, kind::CLIENT_REQUEST, request, LIMIT).await;
        assert!(matches!(refused, Err(CallError::NotSent(_))), "{refused:?}");
        assert!(begin.elapsed() < Duration::from_millis(100), "{:?}", begin.elapsed());
    });
}

#[test]
fn a_dead_relay_is_replaced_and_a_dead_target_has_none() {
    for_seeds("a_dead_relay_is_replaced_and_a_dead_target_has_none", [1], |world| async move {
        let client = world.start_cluster(5).await;
        world.pin_leaders(&client).await;
        let gateway = gateway_client(&world).await;
        cut_link(&world).await;
        let relay = relay_between(&world, GATEWAY, LEADER).unwrap();
        world.machine(world.machine_index(relay)).cut_power();
        gateway.node_status(world.machine(LEADER).id()).await.unwrap();
        assert!(relay_between(&world, GATEWAY, LEADER).is_some_and(|other| other != relay));

        world.machine(LEADER).cut_power();
        sleep(LIMIT).await;
        assert_eq!(relay_between(&world, GATEWAY, LEADER), None);
    });
}
