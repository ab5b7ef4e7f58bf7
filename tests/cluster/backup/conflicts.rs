//! The key selection and the conflict policies of a restore from a backup.

use nodenomad_backup::restore::RestoreOptions;
use nodenomad_model::jobs::data_job::{OnConflict, RestoreChoice, RestoreReport};
use nodenomad_simulation::resp::{RedisGateways, RespReply};

use super::restores::Saved;
use super::*;
use crate::data_jobs::redis;

const PERSON: &str =
    r#"{"title": "person", "x-prefix": "p", "properties": {"n": {"type": "integer", "x-unique": true}}}"#;

/// Restores some prefixes, after a dry run that must report the same.
async fn merge(saved: &Saved, prefixes: &[&str], options: RestoreOptions) -> RestoreReport {
    let ranges: Vec<KeyRange> =
        prefixes.iter().map(|it| KeyRange::with_prefix(it.as_bytes()).unwrap()).collect();
    let mapping = KeyMapping::Ranges(RestoreChoice::new(&ranges, OnConflict::Unspecified));
    let job = RestoreJob { mapping, overwrite: true, ..saved.job("", "") };
    let no_changes = overlay(SORT_BUFFER_BYTES);
    let preview = job.preview((&saved.manifest, &no_changes), options, None, &|_| ()).await.unwrap();
    let outcome = saved.run(job, options).await.unwrap();
    assert!(outcome.is_verified, "{outcome:?}");
    assert_eq!((preview.progress, &preview.report), (outcome.progress, &outcome.report));
    outcome.report
}

#[test]
fn a_restore_resolves_the_conflicts_of_its_ranges() {
    for_seeds("a_restore_resolves_the_conflicts_of_its_ranges", [1], |world| async move {
        world.bootstrap_split_at(Vec::new()).await;
        let client = world.client("restorer").await;
        let gateways = RedisGateways::new(&world);
        client.apply_schema(PERSON).await.unwrap();
        client.put(b"p1", r#"{"n":1}"#).await.unwrap();
        client.put(b"p2", r#"{"n":2}"#).await.unwrap();
        redis(&gateways, &["HSET h1 a BIG b BIG c 1", "HSET h2 a BIG b BIG c 1", "SET h3 old", "SET k old"])
            .await;
        let saved = Saved::new(&client, &repository().await.0).await;
        redis(&gateways, &["DEL p1 p2 k", "SET h3 stale"]).await;
        let changed_after = client.fresh_snapshot().await.unwrap().at();
        redis(&gateways, &["HSET h1 c 22"]).await;
        client.put(b"p3", r#"{"n":1}"#).await.unwrap();

        let strict = RestoreJob { overwrite: true, ..saved.job("p", "p") };
        let refusal = saved.run(strict, RestoreOptions::default()).await.unwrap_err().to_string();
        assert!(refusal.contains("p1: its old `n` now belongs to p3"), "{refusal}");
        let policy = |on_conflict| RestoreOptions { on_conflict, changed_after, ..RestoreOptions::default() };
        let report = merge(&saved, &["h", "p"], policy(OnConflict::Rename)).await;
        assert_eq!((report.restored, report.kept, report.renamed, report.blocked), (2, 2, 2, 1));
        let reads =
            ["HSTRLEN h1 c", "HSTRLEN restored/h1 b", "STRLEN h3", "EXISTS k p1", "EXISTS p2 restored/p1"];
        assert_eq!(redis(&gateways, &reads).await, [2, 20_000, 3, 0, 2].map(RespReply::Integer));
        assert_eq!(merge(&saved, &["h"], policy(OnConflict::Overwrite)).await.restored, 1);
        assert_eq!(redis(&gateways, &["HSTRLEN h1 c"]).await, [RespReply::Integer(1)]);
    });
}
