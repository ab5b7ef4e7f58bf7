//! Indexes and unique fields under random writes, schema changes, crashes, splits, merges, moves and restores.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::{join_all, join4};
use nodenomad_backup::create::BackupJob;
use nodenomad_backup::location::Location;
use nodenomad_backup::log::overlay::{LogOverlay, SORT_BUFFER_BYTES};
use nodenomad_backup::repository::Repository;
use nodenomad_backup::restore::{KeyMapping, RestoreJob};
use nodenomad_client::schema::SchemaError;
use nodenomad_client::{Client, Error, Expected, PutOptions, Txn};
use nodenomad_machine::disk::sim::SimDisk;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::ShardId;
use nodenomad_net::fault::{Armed, Knob, Point, arm};
use nodenomad_net::identity::Secrets;
use nodenomad_net::wire::ShardSplit;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_simulation::machine::EXEC;
use nodenomad_simulation::resharder::Resharder;
use nodenomad_simulation::{World, for_seeds};
use tokio::time::sleep;

use super::{AGE, MAIL, assert_indexes_equal_rows, assert_violates, check, person, row};

const KEYS: u64 = 30;
const MAILS: u64 = 40;

#[test]
fn indexes_equal_the_data_despite_faults() {
    simulate("indexes_equal_the_data_despite_faults", 1..2);
}

#[test]
#[ignore = "takes minutes; .ci/search runs it"]
fn indexes_equal_the_data_for_many_seeds() {
    simulate("indexes_equal_the_data_for_many_seeds", 2..19);
}

fn simulate(test: &'static str, seeds: Range<u64>) {
    for_seeds(test, seeds, |world| async move {
        let client = world.start_cluster_split_at(4, vec![b"p15".to_vec()]).await;
        client.apply_schema(&person(&[MAIL])).await.unwrap();
        let armed =
            Armed::generate(world.rng.fork()).without_points().with_points(&[(Point::LostAnswer, 30)]);
        arm(armed.with_knob(Knob::BatchOperations, 4));
        let is_done = Cell::new(false);
        let writers = join_all((0..3).map(|_| write_randomly(&world, &is_done)));
        let faults = async {
            inject_faults(&world).await;
            is_done.set(true);
        };
        let (writes, changes, entries, ()) =
            join4(writers, change_indexes(&world, &is_done), compare_often(&world, &is_done), faults).await;
        let (written, refused) =
            writes.iter().fold((0, 0), |sum, (written, refused)| (sum.0 + written, sum.1 + refused));
        println!(
            "{written} writes, {refused} duplicates refused, {changes} schema changes, {entries} entries compared"
        );
        assert!(written > 50 && refused > 5 && changes > 1 && entries > 100);

        client.apply_schema(&person(&[MAIL, AGE])).await.unwrap();
        client.put(b"p99", row("kept", 1)).await.unwrap();
        assert_indexes_equal_rows(&client, "person").await.unwrap();
        assert_eq!(check(&client).await.examples, []);
        back_up_and_restore(&world, &client).await;
    });
}

/// Returns the number of writes that succeeded, and the number that were refused as duplicates.
async fn write_randomly(world: &World, is_done: &Cell<bool>) -> (u32, u32) {
    let (client, rng) = (world.client("writer").await, &world.rng);
    let (key, value) =
        (|| format!("p{}", rng.between(0, KEYS)), || row(rng.between(0, MAILS), rng.between(0, 5)));
    let (mut written, mut refused) = (0, 0);
    while !is_done.get() {
        let (one, other) = (key(), key());
        let (one, other) = (one.as_bytes(), other.as_bytes());
        let expiring = PutOptions { ttl: Some(world.random_duration_ms(100, 3000)), condition: None };
        let swap = |txn: Txn| async move {
            if let (Some(first), Some(second)) = (txn.get(one).await?, txn.get(other).await?) {
                txn.put(one, second.value)?;
                txn.put(other, first.value)?;
            }
            Ok::<_, Error>(())
        };
        let (kind, started) = (rng.between(0, 6), world.now_ms());
        let result = match kind {
            0 => client.delete(one).await.map(drop),
            1 => client.cas(one, Expected::Absent, value()).await.map(drop),
            2 => client.put_with(one, value(), &expiring).await.map(drop),
            3 => client.txn(swap).await,
            _ => client.put(one, value()).await.map(drop),
        };
        match result {
            Ok(()) => written += 1,
            Err(error @ Error::Invalid(_)) => {
                assert_ne!(kind, 3, "a swap at {started} keeps all values unique: {error:?}");
                assert_violates(Err::<(), _>(error), "must be unique");
                refused += 1;
            }
            Err(Error::Unknown(_) | Error::TimedOut(_) | Error::Unreachable(_) | Error::Conflict(_)) => {}
            Err(error) => panic!("{error:?}"),
        }
        sleep(world.random_duration_ms(20, 200)).await;
    }
    (written, refused)
}

/// Adds and drops an index in turn. Returns the number of changes that were finished.
async fn change_indexes(world: &World, is_done: &Cell<bool>) -> u32 {
    let (client, mut changes) = (world.client("admin").await, 0);
    while !is_done.get() {
        let text = if changes % 2 == 0 {
            person(&[MAIL, AGE])
        } else {
            person(&[MAIL, r#""age": {"type": "integer"}"#])
        };
        match client.apply_schema(&text).await {
            Ok(_) => changes += 1,
            Err(SchemaError::Request(_) | SchemaError::NotInForce | SchemaError::Conflict { .. }) => {}
            Err(error) => panic!("{error:?}"),
        }
        sleep(world.random_duration_ms(500, 3000)).await;
    }
    changes
}

/// Compares the indexes with the rows while everything else runs. Returns the number of entries that were compared.
async fn compare_often(world: &World, is_done: &Cell<bool>) -> usize {
    let (client, mut entries) = (world.client("reader").await, 0);
    while !is_done.get() {
        entries += assert_indexes_equal_rows(&client, "person").await.unwrap_or(0);
        sleep(world.random_duration_ms(200, 800)).await;
    }
    entries
}

async fn inject_faults(world: &Rc<World>) {
    let resharder = Resharder::new(world).await;
    let client = &resharder.client;
    // Separate the index entries from the rows.
    let shard = client.map().route(&Key::FIRST_HIDDEN).unwrap().shard.0;
    let split =
        client.admin(Body::ShardSplit(ShardSplit { shard, at: Key::FIRST_HIDDEN.to_bytes() })).await.unwrap();
    resharder.wait_until_settled(ShardId(split.split.unwrap().child)).await;
    for round in 0..4 {
        match round {
            0 | 2 => _ = resharder.split().await,
            1 => _ = resharder.migrate_one().await,
            _ => _ = resharder.merge().await,
        }
        sleep(world.random_duration_ms(0, 1000)).await;
        let victim = world.machine(resharder.random_index(world.count()));
        if round % 2 == 0 {
            victim.crash()
        } else {
            victim.cut_power()
        }
        sleep(world.random_duration_ms(500, 4000)).await;
        world.start_all().await;
        resharder.wait_until_settled(ShardId::META).await;
    }
}

/// Restores a backup under another prefix, and then over the original keys after their schema was dropped.
async fn back_up_and_restore(world: &World, client: &Client) {
    let (location, secrets) =
        (|| Location::on_disk(Arc::new(SimDisk::new()), EXEC), || Secrets::Simulated(world.rng.fork()));
    let repository = Repository::create(location(), None, secrets()).await.unwrap();
    let backup = BackupJob {
        client: client.clone(),
        repository: repository.clone(),
        exec: EXEC,
        full: true,
        manual: false,
        bytes_per_s: None,
    };
    let manifest = backup.run(|_| ()).await.unwrap();
    let renamed = KeyMapping::Prefix { from: "p".into(), to: "q".into() };
    for (mapping, name, new_key) in [(renamed, "person-2", b"q98"), (KeyMapping::All, "person", b"p98")] {
        if mapping == KeyMapping::All {
            client.drop_schema("person").await.unwrap();
            client.put(b"p99", "lost").await.unwrap();
        }
        let job = RestoreJob {
            client: client.clone(),
            repository: repository.clone(),
            mapping,
            overwrite: true,
            salt: 1,
        };
        let no_log = LogOverlay::new(Repository::scratch(location(), secrets()), EXEC, SORT_BUFFER_BYTES);
        job.run(&manifest, &no_log, |_| ()).await.unwrap();
        assert_eq!(client.schema(name).await.unwrap().map(|stored| stored.state()), Some("ready"));
        assert!(assert_indexes_equal_rows(client, name).await.unwrap() > 10);
        assert!(
            client.put(new_key, row("kept", 2)).await.is_err()
                && client.get(new_key).await.unwrap().is_none()
        );
    }
}
