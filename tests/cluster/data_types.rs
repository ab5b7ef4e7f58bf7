//! The client library's data types, and its ordinary writes on a prefix with `writes=available`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::{BatchOperation, Error, Expected, WriteState};
use nodenomad_simulation::for_seeds;
use tokio::time::sleep;

fn result(state: Result<WriteState, Error>) -> i64 {
    match state.unwrap() {
        WriteState::Committed { number, .. } => number,
        accepted => panic!("{accepted:?}"),
    }
}

#[test]
fn types_read_back_what_was_written_on_both_kinds_of_prefix() {
    for_seeds("types_read_back_what_was_written_on_both_kinds_of_prefix", [1], |world| async move {
        world.services.borrow_mut().outbox = true;
        let client = world.start_cluster(3).await;
        client.set_class(b"cart/", "persistent", &["writes=available"]).await.unwrap();
        client.set_class(b"mem/", "ephemeral", &[]).await.unwrap();
        client.put(b"mem/k", "v").await.unwrap();
        assert!(matches!(client.register(b"mem/k").local().get().await, Err(Error::Invalid(_))));
        // Enough for several levels of pages.
        let items: Vec<Bytes> = (0..900).map(|n| format!("{n:060}").into()).collect();
        for prefix in ["cart/", "plain/"] {
            let key = |name: &str| format!("{prefix}{name}").into_bytes();
            let counter = client.counter(&key("n"));
            assert_eq!(counter.get().await.unwrap().value, 0);
            assert_eq!([result(counter.add(5).await), result(counter.add(-7).await)], [5, -2]);
            assert_eq!(result(counter.reset().await), 0);

            let set = client.set(&key("s"));
            assert_eq!(result(set.add_all(items.clone()).await), 900);
            assert_eq!(result(set.remove(items[0].clone()).await), 1);
            assert_eq!(set.members().await.unwrap().value, items[1..]);
            assert!(
                set.contains(&items[1]).await.unwrap().value && !set.contains(&items[0]).await.unwrap().value
            );

            let map = client.hash_map(&key("m"));
            let mut fields: BTreeMap<Bytes, Bytes> =
                items[..400].iter().map(|it| (it.clone(), it.clone())).collect();
            assert_eq!(result(map.put_all(fields.clone().into_iter().collect()).await), 400);
            assert_eq!(result(map.incr("count", 3).await), 3);
            assert_eq!(result(map.turn_on(vec!["gift".into(), "express".into()]).await), 2);
            assert_eq!(result(map.turn_off(vec!["express".into()]).await), 1);
            fields.extend([("count".into(), "3".into()), ("gift".into(), "1".into())]);
            assert_eq!(map.fields().await.unwrap().value, fields);
            assert_eq!(map.get(b"count").await.unwrap().value.unwrap(), "3");

            let list = client.list(&key("l"));
            assert_eq!(result(list.push_all(items[1..].to_vec()).await), 899);
            assert_eq!(result(list.push_front(vec![items[0].clone()]).await), 900);
            assert_eq!(list.range(0..u64::MAX).await.unwrap().value, items);
            assert!(list.range(1000..1001).await.unwrap().value.is_empty());

            let wrong = client.set(&key("l"));
            assert!(matches!(wrong.add("a").await, Err(Error::Invalid(_))));
            assert!(
                wrong.members().await.unwrap_err().cause().to_string().contains("holds a list, not a set")
            );
        }
    });
}

#[test]
fn every_write_says_whether_it_was_committed() {
    for_seeds("every_write_says_whether_it_was_committed", [1], |world| async move {
        world.services.borrow_mut().outbox = true;
        let admin = world.start_cluster(3).await;
        let (address, client) = world.client_of("minority", &[2]).await;
        admin.set_class(b"cart/", "persistent", &["writes=available"]).await.unwrap();

        // This client has not learned of the class yet.
        let put = |key: &'static str| BatchOperation::Put { key: key.into(), value: "v".into(), ttl: None };
        assert_eq!(client.batch(["a", "cart/a", "cart/b", "z"].map(put).to_vec()).await.unwrap().applied, 4);
        assert_eq!(client.incr(b"cart/n", 10).await.unwrap(), 10);
        assert!(client.delete(b"cart/a").await.unwrap() && !client.delete(b"cart/a").await.unwrap());
        assert!(matches!(client.cas(b"cart/a", Expected::Absent, "v").await, Err(Error::Invalid(_))));
        assert_eq!(result(client.set(b"cart/s").add("milk").await), 1);
        sleep(Duration::from_secs(2)).await;

        let cut = |is_cut| {
            for other in 0..2 {
                world.partition(2, other, is_cut);
                world.net.partition(&address, &world.machine(other).address, is_cut);
            }
        };
        cut(true);
        let (set, accepted) = (client.set(b"cart/s").local(), WriteState::Accepted { copies: 1 });
        let read = set.members().await.unwrap();
        assert_eq!((read.value.len(), read.pending), (1, Some(0)));
        assert_eq!(set.clone().seen(read.seen).remove("milk").await.unwrap(), accepted);
        assert_eq!(set.add("tea").await.unwrap(), accepted);
        assert_eq!(client.counter(b"cart/n").reset().await.unwrap(), accepted);
        assert_eq!(client.incr(b"cart/n", 1).await.unwrap_err().accepted_copies(), Some(1));
        let read = set.members().await.unwrap();
        assert_eq!((read.value, read.pending), (vec!["tea".into()], Some(2)));
        assert!(client.set(b"cart/s").members().await.is_err(), "a linearizable read needs a quorum");

        let (_, majority) = world.client_of("majority", &[0]).await;
        assert_eq!(result(majority.set(b"cart/s").add("milk").await), 0);
        assert_eq!(result(majority.counter(b"cart/n").add(100).await), 110);
        cut(false);
        while majority.counter(b"cart/n").get().await.unwrap().value != 101 {
            sleep(Duration::from_millis(200)).await;
        }
        assert_eq!(majority.set(b"cart/s").members().await.unwrap().value, ["milk", "tea"]);
    });
}
