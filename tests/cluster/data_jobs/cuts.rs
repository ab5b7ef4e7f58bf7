//! History cuts in health checks, and the rebuild of indexes.

use nodenomad_admin::cuts;
use nodenomad_model::time::Timestamp;
use nodenomad_simulation::for_seeds;
use nodenomad_view::cluster::problems::ProblemKind;
use nodenomad_view::observation;

use super::reservations::frozen;
use super::*;

async fn unresolved(client: &Client) -> u64 {
    ProblemKind::HistoryCut.count_in(&observation::health(client).await.unwrap().problems)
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
