//! The hidden keyspace: its rows behave like other rows, but only a gateway can reach them, for their owner.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_backup::create::BackupJob;
use nodenomad_backup::location::Location;
use nodenomad_backup::repository::Repository;
use nodenomad_client::local_node::{Authorizer, Delegation};
use nodenomad_client::{Client, Error, Options, RangeQuery, ReadOptions};
use nodenomad_machine::disk::sim::SimDisk;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::id::ShardId;
use nodenomad_model::wire::{
    Operation, Put, ReadSetEntry, Span, Transaction, operation, outcome, read_set_entry,
};
use nodenomad_net::identity::Secrets;
use nodenomad_net::transport::{Address, Peer};
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{self, Failure, ShardMerge, ShardSplit, reply, request};
use nodenomad_node::serve::{GatewayCaller, GatewayCredential, NodeRequestHandler, ReadPurpose};
use nodenomad_simulation::machine::EXEC;
use nodenomad_simulation::resharder::{LIMIT, Resharder};
use nodenomad_simulation::wire_client::WireClient;
use nodenomad_simulation::{World, for_first, for_seeds};
use tokio::time::sleep;

const TTL: Duration = Duration::from_secs(600);
const ROWS: u8 = 8;

struct AsUser(Arc<NodeRequestHandler>, GatewayCaller);

impl Authorizer for AsUser {
    fn authorize(&self, request: &request::Body) -> Result<(), Failure> {
        self.0.authorize(&self.1, ReadPurpose::ForCaller, request)
    }
}

/// Returns a client like the one that the gateway of the first machine uses for `user`.
async fn gateway_client(world: &World, user: &str, port: u16) -> Client {
    let (machine, address) = (world.machine(0), format!("10.0.2.1:{port}"));
    let transport = Arc::new(world.net.transport(&address, Peer::Node(machine.id())));
    let options = Options::new(transport, vec![Address(machine.address.clone())], EXEC, world.rng.fork());
    let user = Some((user.to_owned(), GatewayCredential::Guest));
    let caller = GatewayCaller { user, address: address.parse().unwrap() };
    Client::connect(options).await.unwrap().delegate(Delegation {
        authorizer: Box::new(AsUser(machine.node().requests.clone(), caller)),
        timeout: LIMIT,
        timeout_per_mib: Duration::ZERO,
    })
}

fn hidden(n: u8) -> Key {
    Key::idempotency("ann", &[n; 32])
}

/// Writes a user key and a hidden row in one transaction, unless that row exists. Returns whether it wrote.
async fn write_once(client: &Client, n: u8) -> Result<bool, Error> {
    client
        .txn(|txn| async move {
            txn.snapshot_of(&[KeyRange::of(&hidden(n))]).await?;
            if txn.get_many(&[hidden(n)]).await?[&hidden(n)].is_some() {
                return Ok(false);
            }
            txn.put(format!("z{n}").as_bytes(), "visible")?;
            txn.write(hidden(n), Bytes::from(vec![n]), RowKind::Value, Some(TTL))?;
            Ok(true)
        })
        .await
}

async fn hidden_values(client: &Client) -> Result<Vec<u8>, Error> {
    let keys: Vec<Key> = (0..ROWS).map(hidden).collect();
    let rows = client.get_many(&keys, &ReadOptions::default()).await?;
    Ok(rows.into_values().flatten().map(|row| row.value.value[0]).collect())
}

/// Sends a split or merge until it starts, and waits for its end. Returns whether the new or right shard exists.
async fn reshard(world: &World, resharder: &Resharder, body: Body) -> bool {
    let begin = world.now_ms();
    let shard = loop {
        match resharder.client.admin(body.clone()).await {
            Ok(reply) => break reply.split.map_or(reply.gone, |split| split.child),
            Err(error) => assert!(world.now_ms() - begin < LIMIT.as_millis() as u64, "{error:?}"),
        }
        sleep(Duration::from_millis(200)).await;
    };
    resharder.wait_until_settled(ShardId(shard)).await
}

async fn shard_of(client: &Client, key: &Key) -> ShardId {
    client.newest_map().await.unwrap().route(key).unwrap().shard
}

async fn split_at(world: &World, resharder: &Resharder, at: Key) {
    let split = ShardSplit { shard: shard_of(&resharder.client, &at).await.0, at: at.to_bytes() };
    assert!(reshard(world, resharder, Body::ShardSplit(split)).await);
}

/// Asserts that scans, watches and backups return exactly the user keys that [`write_once`] wrote.
async fn assert_only_user_keys_are_visible(world: &Rc<World>, client: &Client, since: Timestamp) {
    let start = Key::from_name(b"z").unwrap();
    for reverse in [false, true] {
        let range = KeyRange::new(start.clone(), Some(hidden(1)));
        let rows = client.range(RangeQuery { reverse, ..RangeQuery::new(range) });
        assert_eq!(rows.try_collect::<Vec<_>>().await.unwrap().len(), usize::from(ROWS));
    }

    // The client library would bound this range itself.
    let shard = shard_of(client, &start).await;
    let changes = request::Body::Changes(wire::ChangesRequest {
        shard: shard.0,
        start: start.to_bytes(),
        after: since.0,
        settle: client.fresh_snapshot().await.unwrap().at().0,
        ..Default::default()
    });
    let reply = WireClient::new(world, "watcher").send(world.wait_for_leader(shard).await, changes).await;
    let Some(reply::Body::Changes(page)) = reply else { panic!("{reply:?}") };
    let keys: Vec<Bytes> = page.changes.into_iter().map(|change| change.key).collect();
    assert_eq!(keys, (0..ROWS).map(|n| format!("\x10z{n}")).collect::<Vec<_>>());

    let location = Location::on_disk(Arc::new(SimDisk::new()), EXEC);
    let repository = Repository::create(location, None, Secrets::Simulated(world.rng.fork())).await.unwrap();
    let job = BackupJob {
        client: client.clone(),
        repository,
        exec: EXEC,
        full: true,
        manual: false,
        bytes_per_s: None,
    };
    assert_eq!(job.run(|_| ()).await.unwrap().rows(), u64::from(ROWS));
}

#[test]
#[ignore = "slow"]
fn hidden_rows_survive_splits_and_merges_and_expire() {
    for_first("hidden_rows_survive_splits_and_merges_and_expire", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        let (resharder, ann) = (Resharder::new(&world).await, gateway_client(&world, "ann", 9000).await);
        let all: Vec<u8> = (0..ROWS).collect();
        for n in 0..ROWS / 2 {
            assert!(write_once(&ann, n * 2).await.unwrap());
        }
        split_at(&world, &resharder, hidden(3)).await;
        split_at(&world, &resharder, hidden(6)).await;
        for n in 0..ROWS {
            assert_eq!(write_once(&ann, n).await.unwrap(), n % 2 == 1, "row {n}");
        }
        assert_eq!(hidden_values(&ann).await.unwrap(), all);

        let last_user_shard = shard_of(&client, &hidden(0)).await;
        for _ in 0..2 {
            let merge = Body::ShardMerge(ShardMerge { shard: last_user_shard.0 });
            assert!(!reshard(&world, &resharder, merge).await);
            assert_eq!(hidden_values(&ann).await.unwrap(), all);
        }
        world.assert_equal_digests(&client).await;

        sleep(TTL).await;
        assert_eq!(hidden_values(&ann).await.unwrap(), Vec::<u8>::new());
        assert!(write_once(&ann, 0).await.unwrap());
    });
}

#[test]
fn hidden_rows_are_invisible_to_users() {
    for_seeds("hidden_rows_are_invisible_to_users", [1], |world| async move {
        let client = world.start_cluster(3).await;
        let (resharder, ann) = (Resharder::new(&world).await, gateway_client(&world, "ann", 9000).await);
        let since = client.fresh_snapshot().await.unwrap().at();
        for n in 0..ROWS {
            assert!(write_once(&ann, n).await.unwrap());
        }
        assert_only_user_keys_are_visible(&world, &client, since).await;
        split_at(&world, &resharder, hidden(3)).await;
        assert_only_user_keys_are_visible(&world, &client, since).await;

        // Permissions are not enforced in this cluster, and the native client has the owner's name.
        for other in [world.client("ann").await, gateway_client(&world, "admin", 9001).await] {
            assert!(matches!(hidden_values(&other).await, Err(Error::Forbidden(_))));
            let txn = other.begin();
            txn.remove(hidden(0)).unwrap();
            assert!(matches!(txn.commit().await, Err(Error::Forbidden(_))));
        }

        // A transaction that has read all keys does not conflict with a hidden write.
        let raw = WireClient::new(&world, "reader");
        let snapshot = raw.snapshot().await;
        let txn = ann.begin();
        txn.remove(hidden(0)).unwrap();
        txn.commit().await.unwrap();
        let everything =
            read_set_entry::What::Span(Span { start: Key::FIRST_USER.to_bytes(), end: Bytes::new() });
        let (key, change) =
            (Key::from_name(b"a").unwrap().to_bytes(), operation::Change::Put(Put::default()));
        let transaction = Transaction {
            snapshot,
            relies_on: vec![ReadSetEntry { what: Some(everything), ..Default::default() }],
            then: vec![Operation { key, condition: None, change: Some(change) }],
            ..Default::default()
        };
        let outcome = raw.commit(snapshot, transaction).await;
        assert!(!matches!(outcome.kind, Some(outcome::Kind::Conflict(_))), "{outcome:?}");
        assert!(client.get(b"a").await.unwrap().is_some());
    });
}
