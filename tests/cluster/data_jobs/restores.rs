//! What a restore from history and an undo must leave alone, and what they check first.

use nodenomad_model::jobs::data_job::{OnConflict, RestoreChoice};
use nodenomad_simulation::for_seeds;

use super::undo::restore;
use super::*;

#[test]
fn a_restore_and_an_undo_skip_locks_unless_they_are_named() {
    for_seeds("a_restore_and_an_undo_skip_locks_unless_they_are_named", [1], |world| async move {
        let client = start(&world, 1).await;
        let is_held = async || client.lock_holder(b"nightly").await.unwrap().is_some();
        fill(&client).await;
        let at = client.fresh_snapshot().await.unwrap().at();
        let _lock = client.lock(b"nightly").await.unwrap();
        client.put(b"/new", "1").await.unwrap();
        let job = run(&client, restore("", at)).await.unwrap();
        assert!(job.counts().changed == 1 && job.warnings.concat().contains("/locks/"), "{job:?}");
        assert!(is_held().await && !job.overlaps(&keys("/locks/")));

        let flush = run(&client, deletion("")).await.unwrap().id;
        run(&client, undo_of(flush)).await.unwrap();
        assert_eq!((is_held().await, numbers(&client).await), (false, expected(|n| n)));
        let choice = Some(RestoreChoice::new(&[keys("/locks/")], OnConflict::Keep));
        run(&client, JobRequest { choice, ..undo_of(flush) }).await.unwrap();
        assert!(is_held().await);
        run(&client, restore("/locks/", at)).await.unwrap();
        assert!(!is_held().await);
    });
}

#[test]
fn a_restore_finds_a_row_that_violates_a_newer_schema_before_its_first_page() {
    let name = "a_restore_finds_a_row_that_violates_a_newer_schema_before_its_first_page";
    for_seeds(name, [1], |world| async move {
        let client = start(&world, 1).await;
        fill(&client).await;
        let at = client.put(b"p15", r#"{"n": "text"}"#).await.unwrap();
        run(&client, deletion("p")).await.unwrap();
        client.apply_schema(&PERSON.replace(r#", "x-unique": true"#, "")).await.unwrap();
        arm(Armed::generate(world.rng.fork()).without_points().with_knob(Knob::HistoryRestoreKeys, 10));
        let refusal = explain(run(&client, restore("p", at)).await.unwrap_err());
        assert!(refusal.starts_with("p15: "), "{refusal}");
        assert_eq!(numbers(&client).await.len(), 0);
    });
}
