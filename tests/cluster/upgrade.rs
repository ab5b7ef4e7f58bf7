//! Rolling upgrades: when the cluster version rises, and which nodes are rejected afterwards.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::Client;
use nodenomad_machine::disk::is_newer_format;
use nodenomad_model::id::ShardId;
use nodenomad_model::version::{ClusterVersion, SUPPORTED, VersionRange};
use nodenomad_net::identity::JoinToken;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{JoinReply, JoinRequest, TokenNew, UpgradeRequest, UpgradeRequestKind};
use nodenomad_node::run::running::{NodeError, StopReason};
use nodenomad_simulation::{Ledger, World, for_first, for_seeds};
use nodenomad_wal::WalError;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};

const OLD: ClusterVersion = SUPPORTED.lowest;
const NEW: ClusterVersion = SUPPORTED.highest;
/// The versions that the previous release supports, among those at which a cluster can run.
const PREVIOUS: VersionRange = VersionRange { highest: OLD, ..SUPPORTED };
const SETTLE: Duration = Duration::from_secs(10);
const LIMIT: Duration = Duration::from_secs(120);

/// Kills a machine's process and restarts it with a binary that supports other versions.
async fn replace_binary(world: &World, n: usize, supports: VersionRange) {
    let machine = world.machine(n);
    machine.crash();
    machine.supports.set(supports);
    assert!(machine.start().await);
}

/// Returns the lowest and the highest cluster version of any replica.
fn versions(world: &World) -> (ClusterVersion, ClusterVersion) {
    let running = (0..world.count()).map(|n| world.machine(n)).filter(|machine| machine.is_running());
    let replicas = running.flat_map(|machine| machine.node().shards.all().to_vec());
    let all: Vec<_> = replicas.map(|replica| replica.store.state(|state| state.version)).collect();
    (*all.iter().min().unwrap(), *all.iter().max().unwrap())
}

/// Writes to every shard until all replicas have this version.
async fn wait_for_version(world: &Rc<World>, client: &Client, version: ClusterVersion) {
    world
        .until("every shard has the next version", LIMIT, || async {
            for key in ["a", "k", "z"] {
                client.put(key.as_bytes(), "1").await.unwrap();
            }
            world.configure(client, "retention_ms", "5m").await;
            versions(world) == (version, version)
        })
        .await;
}

#[test]
fn the_version_rises_once_all_support_it() {
    for_seeds("the_version_rises_once_all_support_it", [1], |world| async move {
        world.supports.set(PREVIOUS);
        let client = world.start_cluster(3).await;
        world.configure(&client, "upgrade_settle_ms", &SETTLE.as_millis().to_string()).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 2, 200);
        // Upgrade all nodes but one. Then upgrade the last, and downgrade one before the version rises.
        for (n, supports) in [(0, SUPPORTED), (1, SUPPORTED), (2, SUPPORTED), (0, PREVIOUS)] {
            replace_binary(&world, n, supports).await;
            if n != 2 {
                sleep(SETTLE * 3 / 2).await;
            }
            // A replica that has just restarted has no version until it has replayed its log.
            assert_eq!(versions(&world).1, OLD, "not all nodes support a newer version");
        }
        replace_binary(&world, 0, SUPPORTED).await;
        let begin = Instant::now();
        wait_for_version(&world, &client, NEW).await;
        assert!(begin.elapsed() >= SETTLE, "a downgrade was possible for only {:?}", begin.elapsed());
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
        world.cut_all_power();
        world.start_all().await;
        ledger.verify(&client).await;
        assert_eq!(versions(&world).1, NEW);
    });
}

async fn send_upgrade_request(client: &Client, kind: UpgradeRequestKind) {
    client.admin(Body::UpgradeOrder(UpgradeRequest { order: kind.into() })).await.unwrap();
}

async fn request_join(world: &World, client: &Client, supports: VersionRange) -> JoinReply {
    let new = TokenNew { ttl_ms: 60_000, uses: 1 };
    let token = client.admin(Body::TokenNew(new)).await.unwrap().token;
    let token: JoinToken = token.parse().unwrap();
    let request = JoinRequest {
        token_id: token.id.clone(),
        secret: Bytes::copy_from_slice(token.secret()),
        csr_der: Bytes::from_static(b"key"),
        quic: "10.0.0.99:7300".to_owned(),
        versions: supports.to_wire(),
        ..JoinRequest::default()
    };
    let leader = world.machine(world.wait_for_leader(ShardId::META).await);
    let body = request.encode_to_vec().into();
    leader.spawn(|node| async move { node.requests.join_handler.join(body).await }).await.unwrap()
}

#[test]
fn node_without_support_for_the_version_is_rejected() {
    for_first("node_without_support_for_the_version_is_rejected", 1..=2, |world| async move {
        world.supports.set(PREVIOUS);
        let client = world.start_cluster(3).await;
        world.configure(&client, "upgrade_settle_ms", "0").await;
        send_upgrade_request(&client, UpgradeRequestKind::UpgradeHold).await;
        for n in 0..3 {
            replace_binary(&world, n, SUPPORTED).await;
        }
        sleep(Duration::from_secs(10)).await;
        world.machine(2).crash();
        assert_eq!(versions(&world), (OLD, OLD), "the upgrade is on hold");
        // A silent node counts with the versions that it last reported.
        send_upgrade_request(&client, UpgradeRequestKind::UpgradeFinish).await;
        wait_for_version(&world, &client, NEW).await;

        let refused = request_join(&world, &client, PREVIOUS).await;
        assert!(refused.refused.contains(&format!("version {NEW}")) && !refused.retry, "{refused:?}");
        // This node missed the upgrade, and learns the new version from its peers.
        world.machine(2).supports.set(PREVIOUS);
        assert!(world.machine(2).start().await);
        let stopped = timeout(LIMIT, world.machine(2).node().stopped()).await;
        assert!(
            matches!(stopped, Ok(StopReason::UnsupportedVersion(why)) if why.version == NEW),
            "{stopped:?}"
        );
        world.machine(2).crash();
        // This node has the new version on its disk.
        world.machine(1).crash();
        world.machine(1).supports.set(PREVIOUS);
        let refused = world.machine(1).try_start().await;
        let is_left_alone =
            matches!(&refused, Err(NodeError::Wal(WalError::Disk(why))) if is_newer_format(why));
        assert!(is_left_alone, "{refused:?}");
        for n in [1, 2] {
            world.machine(n).supports.set(SUPPORTED);
            assert!(world.machine(n).start().await);
        }
        wait_for_version(&world, &client, NEW).await;
        world.assert_equal_digests(&client).await;
    });
}
