//! Undo: restoring keys from the MVCC history that the cluster retains.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_backup::history_restore::{HistoryRestore, HistoryRestoreProgress};
use nodenomad_client::schema::SchemaError;
use nodenomad_client::{Client, Error, PutOptions, RangeQuery, Txn};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::jobs::data_job::wire::{Range, RestoreHistory};
use nodenomad_model::jobs::data_job::{JobKind, JobRequest, RestoreChoice};
use nodenomad_net::rng::Rng;
use nodenomad_simulation::resharder::Resharder;
use nodenomad_simulation::{World, for_first, for_seeds};
use tokio::time::sleep;

use crate::data_jobs::{request, run};

fn prefix() -> KeyRange {
    KeyRange::with_prefix(b"p/").unwrap()
}

async fn rows(client: &Client, range: KeyRange, at: Option<Timestamp>) -> BTreeMap<Bytes, Bytes> {
    let at = at.unwrap_or(client.fresh_snapshot().await.unwrap().at());
    let rows = client.snapshot(at).range(RangeQuery::new(range));
    rows.map_ok(|row| (row.key, row.value)).try_collect().await.unwrap()
}

async fn undo(world: &World, client: &Client, at: Timestamp, dry_run: bool) -> HistoryRestoreProgress {
    let undo = HistoryRestore { client: client.clone(), range: prefix(), at, dry_run, rng: world.rng.fork() };
    let mut done = HistoryRestoreProgress::default();
    undo.run(&mut done, |_| ()).await.unwrap();
    done
}

/// Changes random keys inside and outside the prefix.
async fn write_some(client: &Client, rng: &Rng, writes: usize) {
    for _ in 0..writes {
        let key_prefix = if rng.between(0, 3) == 0 { "q" } else { "p" };
        let key = format!("{key_prefix}/{}", rng.between(0, 60));
        match rng.between(0, 4) {
            0 => _ = client.delete(key.as_bytes()).await.unwrap(),
            1 => {
                let options = PutOptions { ttl: Some(Duration::from_secs(3600)), condition: None };
                client.put_with(key.as_bytes(), "for an hour", &options).await.unwrap();
            }
            _ => _ = client.put(key.as_bytes(), format!("{}", rng.number())).await.unwrap(),
        }
    }
}

#[test]
fn definitions_can_expire_before_the_history_of_idle_keys() {
    for_seeds("definitions_can_expire_before_the_history_of_idle_keys", [1], |world| async move {
        let client = world.start_single_node().await;
        world.configure(&client, "retention_ms", "30s").await;
        client.set_class(b"p/", "persistent", &["ttl=1d"]).await.unwrap();
        client.put(b"p/1", "old").await.unwrap();
        let at = client.fresh_snapshot().await.unwrap().at();
        let restore = async |accept_missing| {
            let history =
                RestoreHistory { range: Some(Range::new(&prefix())), at: at.0, ..Default::default() };
            let choice = Some(RestoreChoice { accept_missing, ..RestoreChoice::default() });
            run(&client, JobRequest { choice, no_undo: true, ..request(JobKind::RestoreHistory(history)) })
                .await
        };
        sleep(Duration::from_secs(120)).await;
        client.unset_class(b"p/").await.unwrap();
        let refusal = format!("{:?}", restore(false).await.unwrap_err());
        assert!(refusal.contains("--accept-missing"), "{refusal}");
        let warnings = restore(true).await.unwrap().warnings;
        assert!(warnings.iter().any(|it| it.contains("have expired")), "{warnings:?}");
        sleep(Duration::from_secs(120)).await;
        client.put(b"p/1", "new").await.unwrap();
        let error = restore(false).await.unwrap_err();
        assert!(matches!(error, SchemaError::Request(Error::TooOld(_))), "{error:?}");
    });
}

#[test]
fn undo_restores_earlier_values() {
    for_first("undo_restores_earlier_values", 1..=3, |world| async move {
        let client = world.start_cluster(3).await;
        write_some(&client, &world.rng, 100).await;
        let at = client.fresh_snapshot().await.unwrap().at();
        let held = rows(&client, prefix(), Some(at)).await;
        let shaper = Resharder::new(&world).await;
        write_some(&client, &world.rng, 50).await;
        shaper.split().await;
        write_some(&client, &world.rng, 50).await;
        let (before, outside) = (rows(&client, prefix(), None).await, KeyRange::with_prefix(b"q/").unwrap());
        let others = rows(&client, outside.clone(), None).await;
        let planned = undo(&world, &client, at, true).await;
        assert_eq!(rows(&client, prefix(), None).await, before, "a dry run changes nothing");
        let done = undo(&world, &client, at, false).await;
        assert_eq!((done.restored, done.removed), (planned.restored, planned.removed));
        assert_eq!(rows(&client, prefix(), None).await, held);
        assert_eq!(rows(&client, outside, None).await, others);
        let again = undo(&world, &client, at, false).await;
        assert_eq!((again.restored, again.removed), (0, 0), "{:?}", again.examples);
    });
}

#[test]
fn undo_succeeds_with_concurrent_writers() {
    for_first("undo_succeeds_with_concurrent_writers", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        for n in 0..40 {
            client.put(format!("p/{n}").as_bytes(), "old").await.unwrap();
        }
        let at = client.fresh_snapshot().await.unwrap().at();
        for n in 0..40 {
            client.put(format!("p/{n}").as_bytes(), "wrong").await.unwrap();
        }
        let writer = client.clone();
        let writer_rng = world.rng.fork();
        let work = async {
            for _ in 0..30 {
                writer.incr(format!("p/count{}", writer_rng.between(0, 3)).as_bytes(), 1).await.unwrap();
                sleep(Duration::from_millis(writer_rng.between(0, 20))).await;
            }
        };
        let (done, ()) = tokio::join!(undo(&world, &client, at, false), work);
        assert!(done.restored >= 40);
        let left = rows(&client, prefix(), None).await;
        let old = left.iter().filter(|(key, _)| !key.starts_with(b"p/count"));
        assert_eq!(old.map(|(_, value)| value.as_ref() == b"old").collect::<Vec<_>>(), [true; 40]);
    });
}

/// Writes a collection: its head, which holds the generation, and its pages.
async fn write_collection(client: &Client, name: &str, generation: u64, pages: &[&str]) {
    let owner = Key::from_name(name.as_bytes()).unwrap();
    let write = |txn: Txn| {
        let owner = owner.clone();
        let pages: Vec<Bytes> = pages.iter().map(|page| Bytes::from((*page).to_owned())).collect();
        async move {
            for (number, page) in pages.into_iter().enumerate() {
                txn.write(owner.page(generation, number as u64), page, RowKind::Page, None)?;
            }
            let head = [b"head", &generation.to_be_bytes()[..]].concat();
            txn.write(owner, head.into(), RowKind::Collection, None)
        }
    };
    client.txn::<_, Error, _>(write).await.unwrap();
}

async fn read_collection(client: &Client, name: &str) -> Option<Vec<Bytes>> {
    let owner = Key::from_name(name.as_bytes()).unwrap();
    let now = client.fresh_snapshot().await.unwrap();
    let found = now.get_many(std::slice::from_ref(&owner)).await.unwrap().remove(&owner).flatten()?;
    let head = nodenomad_backup::collections::CollectionHead::parse(found.kind, &found.value.value)?;
    let pages = nodenomad_backup::collections::pages(&now, &owner, head.generation);
    Some(pages.map_ok(|(_, page)| page).try_collect().await.unwrap())
}

#[test]
fn undo_restores_whole_collections() {
    for_seeds("undo_restores_whole_collections", 1..=1, |world| async move {
        let client = world.start_single_node().await;
        write_collection(&client, "p/deleted", 1, &["a", "b"]).await;
        write_collection(&client, "p/changed", 2, &["c", "d"]).await;
        write_collection(&client, "p/same", 3, &["e"]).await;
        client.put(b"p/was a value", "v").await.unwrap();
        let at = client.fresh_snapshot().await.unwrap().at();
        client.delete(b"p/deleted").await.unwrap();
        write_collection(&client, "p/changed", 2, &["c", "other", "more"]).await;
        write_collection(&client, "p/was a value", 4, &["f"]).await;
        write_collection(&client, "p/new", 5, &["g"]).await;
        let done = undo(&world, &client, at, false).await;
        assert_eq!((done.restored, done.removed), (3, 1), "{:?}", done.examples);
        let pages = |text: &str| Some(text.chars().map(|page| Bytes::from(page.to_string())).collect());
        assert_eq!(read_collection(&client, "p/deleted").await, pages("ab"));
        assert_eq!(read_collection(&client, "p/changed").await, pages("cd"));
        assert_eq!(read_collection(&client, "p/same").await, pages("e"));
        assert_eq!(client.get(b"p/was a value").await.unwrap().unwrap().value, "v");
        assert_eq!(read_collection(&client, "p/new").await, None);
        let again = undo(&world, &client, at, false).await;
        assert_eq!((again.restored, again.removed), (0, 0), "{:?}", again.examples);
    });
}

#[test]
fn collections_get_their_expiry_time_back() {
    for_seeds("collections_get_their_expiry_time_back", [1], |world| async move {
        const HOUR: Option<Duration> = Some(Duration::from_secs(3_600));
        let client = world.start_single_node().await;
        let key = |name: &str| Key::from_name(name.as_bytes()).unwrap();
        let set_ttl = async |name, ttl| {
            let (txn, head) = (client.begin(), [b"head", &1_u64.to_be_bytes()[..]].concat());
            txn.write(key(name), head.into(), RowKind::Collection, ttl).unwrap();
            txn.commit().await.unwrap();
        };
        let ttls = [("p/lasting", None), ("p/expiring", HOUR), ("p/expired", Some(Duration::from_secs(1)))];
        for (name, ttl) in ttls {
            write_collection(&client, name, 1, &["a"]).await;
            set_ttl(name, ttl).await;
        }
        let at = client.fresh_snapshot().await.unwrap().at();
        set_ttl("p/lasting", HOUR).await;
        set_ttl("p/expiring", None).await;
        write_collection(&client, "p/expired", 1, &["b"]).await;
        sleep(Duration::from_secs(2)).await;

        let done = undo(&world, &client, at, false).await;
        assert_eq!((done.restored, done.removed), (2, 1), "{:?}", done.examples);
        let found =
            client.fresh_snapshot().await.unwrap().get_many(&ttls.map(|(name, _)| key(name))).await.unwrap();
        let expires = |name| found[&key(name)].as_ref().map(|found| found.value.expires_at_ms.is_some());
        assert_eq!(ttls.map(|(name, _)| expires(name)), [Some(false), Some(true), None]);
        let again = undo(&world, &client, at, false).await;
        assert_eq!((again.restored, again.removed), (0, 0), "{:?}", again.examples);
    });
}
