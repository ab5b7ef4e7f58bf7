//! History cuts in health checks, and the rebuild of indexes.

use nodenomad_admin::cuts;
use nodenomad_backup::graphs::repair_graphs;
use nodenomad_graph::{Edge, Graph, GraphOptions, Vertex};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_simulation::for_seeds;
use nodenomad_view::cluster::problems::ProblemKind;
use nodenomad_view::observation;

use super::reservations::frozen;
use super::*;

async fn unresolved(client: &Client) -> u64 {
    ProblemKind::HistoryCut.count_in(&observation::health(client).await.unwrap().problems)
}

fn confirmed(assignment: &str) -> JobRequest {
    let Some(JobKind::Migrate(migrate)) = migration(assignment).kind else { unreachable!() };
    request(JobKind::Migrate(Migrate { ignore_unfinished: true, ..migrate }))
}

#[test]
fn a_killed_restore_is_a_problem_until_it_is_repeated() {
    for_seeds("a_killed_restore_is_a_problem_until_it_is_repeated", [1], |world| async move {
        let client = start(&world, 1).await;
        settled(&client, frozen(&world, &client, "p").await.id).await;
        for (prefix, left) in [("q", 1), ("p1", 1), ("p", 0)] {
            let id = frozen(&world, &client, prefix).await.id;
            client.order_job(id, JobOrder::Finish).await.unwrap();
            settled(&client, id).await;
            assert_eq!(unresolved(&client).await, left, "{prefix}");
        }
    });
}

#[test]
fn a_cut_repairs_an_index_and_names_its_duplicates() {
    for_seeds("a_cut_repairs_an_index_and_names_its_duplicates", [1], |world| async move {
        let client = start(&world, 1).await;
        fill_with_schema(&client).await;
        let stored = client.schema("person").await.unwrap().unwrap();
        let index = stored.index_of(&stored.record.indexes[0]).all();
        let snapshot = client.fresh_snapshot().await.unwrap();
        let entries = snapshot.stored(index, Timestamp::MAX).try_concat().await.unwrap();
        client.delete_hidden(entries.into_iter().map(|entry| entry.key).collect()).await.unwrap();
        client.put(b"p-twin", row(1)).await.unwrap();

        world.machine(0).node().requests.controller.record_restored_disks(Timestamp(1)).await.unwrap();
        let cut = || async { cuts::list(&client).await.unwrap().remove(0) };
        world.until("the index is rebuilt", LIMIT, || async { cut().await.is_rebuilt }).await;
        assert_eq!(cut().await.findings.len(), 1);
        assert_eq!(client.check_schema("person", &|_, _| {}).await.unwrap().wrong_entries, 1);
        assert!(client.put(b"p-other", row(2)).await.is_err());
        assert!(cuts::accept(&client, 2).await.is_err());
        cuts::accept(&client, 1).await.unwrap();
        assert_eq!(unresolved(&client).await, 0);
    });
}

#[test]
fn a_graph_is_not_repaired_while_its_rows_await_a_restore() {
    for_seeds("a_graph_is_not_repaired_while_its_rows_await_a_restore", [1], |world| async move {
        let client = start(&world, 1).await;
        settled(&client, frozen(&world, &client, "/g/Vb").await.id).await;
        let graph = Graph::create(&client, "/g/", &GraphOptions::default()).await.unwrap();
        graph.put_vertices(&["a", "b"].map(Vertex::new)).await.unwrap();
        let at = client.fresh_snapshot().await.unwrap().at();
        graph.put_edge(&Edge::new("a", "knows", "b")).await.unwrap();

        let warnings = run(&client, undo::restore("/g/Va", at)).await.unwrap().warnings;
        assert!(warnings.concat().contains("await a restore"), "{warnings:?}");
        cuts::accept(&client, 1).await.unwrap();
        let warnings = repair_graphs(&client, &keys("/g/")).await.unwrap();
        assert!(warnings.concat().starts_with("repaired 1 row"), "{warnings:?}");
    });
}

#[test]
fn the_printed_way_out_of_a_stopped_migration_changes_each_row_once() {
    for_seeds("the_printed_way_out_of_a_stopped_migration_changes_each_row_once", [1], |world| async move {
        let client = start(&world, 1).await;
        fill_with_schema(&client).await;
        let id = paused(&world, &client, migration("n = n * 100")).await.id;
        world.machine(0).node().requests.controller.record_restored_disks(Timestamp(1)).await.unwrap();
        let is_rebuilt = || async { cuts::list(&client).await.unwrap()[0].is_rebuilt };
        world.until("the index is rebuilt", LIMIT, is_rebuilt).await;

        let job = settled(&client, id).await;
        let command = format!("`nomad restore --from history --at {} --range '0:p' '0:q'`", job.started_at);
        assert!(job.error.as_ref().unwrap().message.contains(&command), "{job:?}");
        let restore = JobRequest { supersede: true, ..undo::restore("p", Timestamp(job.started_at)) };
        run(&client, restore).await.unwrap();
        run(&client, confirmed("n = n * 100")).await.unwrap();
        assert_eq!(numbers(&client).await, expected(|n| n * 100));
    });
}

#[test]
fn a_cut_migration_stays_unfinished_and_its_repeat_needs_a_confirmation() {
    for_seeds(
        "a_cut_migration_stays_unfinished_and_its_repeat_needs_a_confirmation",
        [1],
        |world| async move {
            let client = start(&world, 1).await;
            fill_with_schema(&client).await;
            let id = paused(&world, &client, migration("n = n * 100")).await.id;
            world.machine(0).node().requests.controller.record_restored_disks(Timestamp(1)).await.unwrap();
            let is_rebuilt = || async { cuts::list(&client).await.unwrap()[0].is_rebuilt };
            world.until("the index is rebuilt", LIMIT, is_rebuilt).await;
            settled(&client, id).await;
            nodenomad_admin::jobs::forget(&client, id).await.unwrap();

            let (stored, before) = (client.schema("person").await.unwrap().unwrap(), numbers(&client).await);
            let unfinished = client.unfinished_migrations(&stored).await.unwrap();
            assert_eq!(nodenomad_view::schema::SchemaView::current(&stored, &unfinished).state, "migrating");
            let refusal = explain(run(&client, migration("n = n * 100")).await.unwrap_err());
            assert!(refusal.contains("a recovery has stopped it"), "{refusal}");
            assert_eq!(numbers(&client).await, before);
            run(&client, confirmed("n = n * 100")).await.unwrap();
            assert_eq!(client.unfinished_migrations(&stored).await.unwrap(), []);
        },
    );
}
