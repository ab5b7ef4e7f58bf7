//! What the outbox's requests return, their limits, and the fence around the prefix.

use nodenomad_model::id::ShardId;
use nodenomad_net::wire::FieldIncrement;
use nodenomad_outbox::write::{ELEMENTS_MAX, WRITE_MAX_BYTES, WRITES_MAX};

use super::*;

#[test]
fn a_connected_node_commits_and_returns_results() {
    guard("a_connected_node_commits_and_returns_results", &[], |world| async move {
        let cluster = Cluster::start(world, &[]).await;
        // The same writes have the same results on an ordinary prefix.
        for prefix in ["a/", "z/"] {
            let writes = [
                ("n", Change::Increment(5), 5),
                ("n", Change::Increment(-7), -2),
                ("n", Change::Reset(true), 0),
                ("n", Change::Delete(true), 1),
                ("n", Change::Expire(true), 0),
                ("set", Change::SetAdd(items(["a", "b", "a"])), 2),
                ("set", Change::SetRemove(items(["a", "c"])), 1),
                ("map", Change::MapPut(items(["f", "1", "g", "2"])), 2),
                ("map", Change::MapIncrement(FieldIncrement { field: "f".into(), by: 2 }), 3),
                ("map", Change::MapRemove(items(["g", "h"])), 1),
                ("map", Change::FlagOn(items(["on"])), 1),
                ("list", Change::PushBack(items([2, 3])), 2),
                ("list", Change::PushFront(items([1, 0])), 4),
                ("stream", Change::StreamAppend(items(["f", "v"])), 1),
            ];
            let sent =
                writes.iter().map(|(name, change, _)| write(&format!("{prefix}{name}"), change.clone()));
            let results = cluster.client.accept(sent.collect()).await.unwrap();
            for (result, (_, change, number)) in results.iter().zip(&writes) {
                assert_eq!(
                    (result.state(), result.number),
                    (AcceptState::AcceptCommitted, *number),
                    "{change:?}"
                );
            }
            assert!(results[13].stream_id.ends_with("-0") && results[0].stamp > 0);
            for (name, expected) in [("n", "-"), ("set", "b"), ("map", "f=3 on=1"), ("list", "0 1 2 3")] {
                cluster.holds(&format!("{prefix}{name}"), expected).await?;
            }
            let refused =
                cluster.client.accept(vec![incr(&format!("{prefix}set"), 1)]).await.unwrap().remove(0);
            assert_eq!(
                (refused.state(), refused.reason()),
                (AcceptState::AcceptRefused, DeadLetterReason::DeadWrongType)
            );
        }
        // After its lanes have been removed for idleness, a node still commits.
        sleep(60 * SECOND).await;
        assert_eq!(
            cluster.client.accept(vec![incr("a/n", 1)]).await.unwrap()[0].state(),
            AcceptState::AcceptCommitted
        );
        cluster.has_letters(&[]).await
    });
}

#[test]
fn a_write_with_seen_keeps_what_its_read_missed() {
    guard("a_write_with_seen_keeps_what_its_read_missed", &[], |world| async move {
        let cluster = Cluster::start(world, &[]).await;
        let seen = cluster.send(1, [write("a/set", Change::SetAdd(items(["old"])))]).await.stamp;
        cluster.send(1, [write("a/set", Change::SetAdd(items(["new"])))]).await;
        cluster.send(0, [AvailableWrite { seen, ..write("a/set", Change::Delete(true)) }]).await;
        cluster.holds("a/set", "new").await
    });
}

#[test]
fn an_isolated_node_reads_its_own_writes_and_answers_at_once() {
    guard("an_isolated_node_reads_its_own_writes_and_answers_at_once", &[], |world| async move {
        let cluster = Cluster::start(world, &[]).await;
        let push = |range: std::ops::Range<u32>| write("a/list", Change::PushBack(items(range)));
        cluster.send(1, [incr("a/n", 10), push(0..1000), push(1000..2000), put("a/gone", "v")]).await;
        cluster.isolate(0).await;
        let result =
            cluster.send(0, [incr("a/n", 1), push(2000..3000), write("a/gone", Change::Delete(true))]).await;
        assert_eq!((result.state(), result.copies), (AcceptState::AcceptAccepted, 1));
        assert_eq!(cluster.overlay(0, "a/n").await, "11");
        let start = Instant::now();
        cluster.send(0, [incr("a/n", 1), write("a/n", Change::Reset(true)), incr("a/n", 2)]).await;
        assert!(start.elapsed() < SECOND, "a stalled lane does not wait for accept_after");
        cluster.send(1, [incr("a/n", 100)]).await;

        let list = (0..3000).map(|item: u32| item.to_string()).collect::<Vec<_>>().join(" ");
        for (name, expected) in [("a/list", &*list), ("a/gone", "-"), ("a/n", "2")] {
            expect(cluster.overlay(0, name).await.as_str(), expected)?;
        }
        // A replica that restarts without a leader has the state of its last flush.
        let replica = cluster.world.replica(0, ShardId(1)).unwrap();
        cluster.world.machine(0).spawn(|_| async move { replica.flush().await.unwrap() }).await.unwrap();
        cluster.restart(0).await;
        expect(&cluster.overlay(0, "a/list").await, &list)?;
        cluster.heal().await?;
        sleep(2 * SECOND).await;
        expect(cluster.overlay(0, "a/list").await, list)?;
        cluster.holds("a/n", "102").await
    });
}

#[test]
fn only_the_outbox_writes_an_available_prefix() {
    guard("only_the_outbox_writes_an_available_prefix", &[], |world| async move {
        let cluster = Cluster::start(world, &[]).await;
        let commit = |name: &'static str| {
            let txn = cluster.client.begin();
            txn.put(name.as_bytes(), "direct").unwrap();
            async move { txn.commit().await }
        };
        cluster.client.set_class(b"a/ordered/", "persistent", &[]).await.unwrap();
        commit("a/ordered/x").await.unwrap();
        assert!(matches!(commit("a/x").await, Err(Error::Invalid(_))));
        cluster.client.unset_class(b"a/ordered/").await.unwrap();
        assert!(matches!(commit("a/ordered/x").await, Err(Error::Invalid(_))));
        cluster.set_class(&["conflict=keep"]).await;
        cluster.client.unset_class(PREFIX).await.unwrap();
        commit("a/x").await.unwrap();
        expect(cluster.world.machine(0).node().view.current().fences.guards().count(), 0)
    });
}

#[test]
fn invalid_requests_change_nothing() {
    guard("invalid_requests_change_nothing", &[], |world| async move {
        let cluster = Cluster::with_nodes(world, 1, &[]).await;
        for (more, expected) in [
            (vec![incr("a/n", 1); WRITES_MAX], "at most 1000 writes"),
            (vec![write("a/s", Change::SetAdd(items(0..=ELEMENTS_MAX)))], "1 to 1000 elements"),
            (vec![write("a/s", Change::SetAdd(Elements::default()))], "1 to 1000 elements"),
            (vec![write("a/m", Change::MapPut(items(["f"])))], "has no value"),
            (vec![put("a/x", &"v".repeat(WRITE_MAX_BYTES))], "at most 1 MiB"),
            (vec![put("z", "v")], "both with and without"),
            (vec![put("_/nodes/1", "v")], "reserved"),
            (vec![AvailableWrite { change: None, ..incr("a/n", 1) }], "no change"),
        ] {
            let error = cluster.client.accept([vec![incr("a/n", 1)], more].concat()).await.unwrap_err();
            assert!(
                matches!(&error, Error::Invalid(cause) if cause.to_string().contains(expected)),
                "{error:?}"
            );
        }
        cluster.heal().await?;
        cluster.holds("a/n", "-").await
    });
}

#[test]
fn a_full_outbox_refuses_writes_until_it_is_delivered() {
    guard("a_full_outbox_refuses_writes_until_it_is_delivered", &[], |world| async move {
        let cluster = Cluster::start(world, &[]).await;
        // This leaves 1 MiB for the outbox.
        cluster.world.machine(0).memory_bytes.set(32 << 20);
        cluster.isolate(0).await;
        cluster.restart(0).await;
        let (batch, mut accepted) = (|| vec![incr("a/n", 1); 100], 0);
        let error = loop {
            match cluster.try_send(0, batch()).await {
                Ok(_) => accepted += 100,
                Err(error) => break error,
            }
        };
        assert!(matches!(error, Error::Full(_)), "{error:?}");
        assert!(
            cluster.status(0).pending == accepted && (900_000..=1 << 20).contains(&cluster.status(0).bytes)
        );
        cluster.heal().await?;
        cluster.send(0, batch()).await;
        cluster.heal().await?;
        cluster.holds("a/n", &(accepted + 100).to_string()).await
    });
}

#[test]
fn dead_letters_are_listed_past_a_page() {
    guard("dead_letters_are_listed_past_a_page", &[], |world| async move {
        let cluster = Cluster::with_nodes(world, 1, &["accept_after=0s"]).await;
        cluster.send(0, [put("a/text", "t")]).await;
        for _ in 0..2 {
            cluster.send(0, (0..520).map(|by| incr("a/text", by))).await;
        }
        cluster.heal().await?;
        expect(
            cluster.letters().await.iter().map(|letter| letter.number).collect::<Vec<_>>(),
            (1..=1040).collect(),
        )
    });
}
