//! Listings of folders, compared with an ordered map, and the compare-and-set of the key browser.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::{BatchOperation, Cas, Client, Error, PutOptions};
use nodenomad_net::rng::Rng;
use nodenomad_simulation::for_seeds;
use nodenomad_view::browse::folder::{self, Entry, FolderQuery};

use crate::query::restricted_client;

/// The type and the size of each name.
type Model = BTreeMap<Bytes, (&'static str, Option<u64>)>;

async fn fill(client: &Client) -> Model {
    let rng = Rng::from_seed(1);
    let mut names: Vec<Vec<u8>> = Vec::new();
    for n in 0..150 {
        names.extend(["/flat/", "/big/1/", "/big/2/"].map(|folder| format!("{folder}{n}").into_bytes()));
        let random = (0..rng.between(0, 5)).map(|_| b"ab//\0\x1b\xff"[rng.between(0, 7) as usize]);
        names.push(std::iter::once(b'/').chain(random).collect());
    }
    let mut model: Model =
        names.into_iter().map(|it| (Bytes::from(it.clone()), ("value", Some(it.len() as u64)))).collect();
    let puts =
        model.keys().map(|key| BatchOperation::Put { key: key.clone(), value: key.clone(), ttl: None });
    client.batch(puts.collect()).await.unwrap();
    let members = (0..300).map(|n| Bytes::from(format!("{n:050}"))).collect();
    let _ = client.set(b"/flat/5s").add_all(members).await.unwrap();
    model.insert("/flat/5s".into(), ("set", Some(300)));
    model
}

async fn check(client: &Client, model: &Model, prefix: &str) {
    let mut expected = Model::new();
    for (name, key) in model.iter().filter(|(name, _)| name.starts_with(prefix.as_bytes())) {
        match name[prefix.len()..].iter().position(|byte| *byte == b'/') {
            Some(at) => expected.insert(name.slice(..=prefix.len() + at), ("folder", None)),
            None => expected.insert(name.clone(), *key),
        };
    }
    for (limit, reverse) in [(1, false), (2, true), (100, false), (100, true)] {
        let mut query =
            FolderQuery { limit, reverse, size_budget: u64::MAX, ..FolderQuery::new(prefix.as_bytes()) };
        let mut pages: Vec<Vec<Entry>> = Vec::new();
        while pages.is_empty() || query.start.is_some() {
            let page = folder::list(client, &query).await.unwrap();
            assert!(page.entries.len() as u64 <= limit);
            pages.insert(if reverse { 0 } else { pages.len() }, page.entries);
            query.start = page.next;
        }
        let found: Vec<_> =
            pages.iter().flatten().map(|it| (it.name.clone(), (it.type_name(), it.size))).collect();
        assert_eq!(found, Vec::from_iter(expected.clone()), "{query:?}");
    }
}

#[test]
fn listings_have_exactly_the_permitted_keys() {
    for_seeds("listings_have_exactly_the_permitted_keys", [1], |world| async move {
        world.services.borrow_mut().outbox = true;
        let client = world.start_single_node().await;
        let mut model = fill(&client).await;
        for prefix in ["", "/", "/b", "/big/", "/flat/", "/none/"] {
            check(&client, &model, prefix).await;
        }
        let budgeted = FolderQuery { size_budget: 1, limit: 2, ..FolderQuery::new(b"/flat/") };
        let entries = folder::list(&client, &budgeted).await.unwrap().entries;
        assert_eq!([entries[0].size, entries[1].size], [Some(7), None]);

        let readable = ["/a", "/ab", "/big/2/", "/flat/14", "/flat/5"];
        let mut rules = readable.map(|prefix| ("read", prefix)).to_vec();
        rules.push(("write", "/big/1/"));
        let user = restricted_client(&world, "ann", &rules).await;
        model.retain(|name, _| readable.iter().any(|prefix| name.starts_with(prefix.as_bytes())));
        for prefix in ["", "/", "/b", "/big/", "/big/2/9", "/flat/"] {
            check(&user, &model, prefix).await;
        }
        let refused = folder::list(&user, &FolderQuery::new(b"/big/1/")).await;
        assert!(matches!(refused, Err(Error::Forbidden(_))), "{refused:?}");
    });
}

#[test]
fn a_replaced_value_keeps_its_expiry_time() {
    for_seeds("a_replaced_value_keeps_its_expiry_time", [1], |world| async move {
        let client = world.start_single_node().await;
        for ttl in [Some(Duration::from_secs(600)), None] {
            client.put_with(b"/k", "old", &PutOptions { ttl, condition: None }).await.unwrap();
            let before = client.get(b"/k").await.unwrap().unwrap();
            for wrong in [None, Some(Bytes::from("other"))] {
                let outcome = client.replace_value(b"/k", wrong, "new".into()).await.unwrap();
                assert_eq!(outcome, Cas::Failed { found: Some(before.clone()) });
            }
            client.replace_value(b"/k", Some(before.value), "new".into()).await.unwrap();
            let after = client.get(b"/k").await.unwrap().unwrap();
            assert_eq!((after.value, after.expires_at_ms), (Bytes::from("new"), before.expires_at_ms));
        }
    });
}
