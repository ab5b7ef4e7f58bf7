//! Available writes in the model. Once delivered, they must look like ordinary writes to every read, watch, backup and
//! restore, and the outbox's own rows must appear in none of them.

use std::collections::BTreeMap;
use std::time::Duration;

use nodenomad_model::metadata::class::Writes;
use nodenomad_net::wire::available_write::Change;
use nodenomad_net::wire::outbox_request::Body;
use nodenomad_net::wire::{AcceptRequest, AcceptState, AvailableWrite, Elements};
use tokio::time::sleep;

use super::reference::{Content, Entry};
use super::{DAY_MS, LETTERS, Run, SECOND_MS, is_hash, key, string_names, text};

/// The time limit of each wait. No key is written that expires within a few of these.
const LIMIT: Duration = Duration::from_secs(60);
const MARGIN_MS: u64 = 250 * SECOND_MS;

impl Run {
    /// A change of a key, its time to live, and the entry that it leaves.
    fn available_change(&self, name: &str, before: Option<Entry>) -> (Change, Option<u64>, Option<Entry>) {
        let expires_at_ms = before.as_ref().and_then(|entry| entry.expires_at_ms);
        let count = before.as_ref().map_or(Some(0), |entry| entry.as_string()?.parse::<i64>().ok());
        match (self.rng.between(0, 4), count) {
            (0, _) => (Change::Delete(true), None, None),
            _ if is_hash(name) => {
                let mut fields = match before.map(|entry| entry.content) {
                    Some(Content::Hash(fields)) => fields,
                    _ => BTreeMap::new(),
                };
                let mut items = Vec::new();
                for _ in 0..self.pick(&[1, 3, 40]) {
                    let (field, value) = (format!("f{}", self.rng.between(0, 300)), self.value());
                    items.push(field.clone().into());
                    items.push(value.clone().into());
                    fields.insert(field, value);
                }
                let after = Entry { content: Content::Hash(fields), expires_at_ms };
                (Change::MapPut(Elements { items }), None, Some(after))
            }
            (1 | 2, Some(count)) => {
                let after = Entry { content: Content::String((count + 7).to_string()), expires_at_ms };
                (Change::Increment(7), None, Some(after))
            }
            _ => {
                let (value, ttl_ms) = (self.value(), self.one_in(4).then_some(DAY_MS));
                (Change::Put(value.clone().into()), ttl_ms, Some(Entry::string(value, self.now_ms(), ttl_ms)))
            }
        }
    }

    /// Gives one letter available writes, and writes its keys at one node, which may be cut off and may restart before it
    /// delivers them. The class is then removed, because the other steps cannot write such a prefix.
    pub async fn available_writes(&mut self) {
        let (prefix, n) =
            (char::from(self.pick(LETTERS)).to_string(), self.resharder.random_index(self.world.count()));
        let (node, is_cut) = (Some(self.world.machine(n).id()), self.world.count() > 1 && self.one_in(2));
        let accept_after = if is_cut || self.one_in(2) { "accept_after=0s" } else { "accept_after=3s" };
        let options = ["writes=available", "conflict=keep", accept_after];
        self.client.set_class(prefix.as_bytes(), "persistent", &options).await.unwrap();
        self.wait_for_writes(&prefix, Writes::Available).await;
        // The node's replicas must have applied all earlier writes, or the new ones would be concurrent with them.
        sleep(Duration::from_secs(2)).await;
        // This also replaces a connection that a restart has broken.
        self.wait_for_empty_outbox(n).await;

        let (began_ms, mut writes, mut expected) = (self.now_ms(), Vec::new(), Vec::new());
        let names = string_names().into_iter().filter(|name| name.starts_with(&prefix));
        for name in names.chain([format!("{prefix}h")]) {
            // A key that has just expired is skipped too, because the nodes' clocks may lag.
            if self.reference.expires_in(&name, began_ms - 2 * SECOND_MS..began_ms + MARGIN_MS) {
                continue;
            }
            let before = self.reference.get(&name, self.present()).map(|(_, entry)| entry.clone());
            let (change, ttl_ms, after) = self.available_change(&name, before);
            let (key, ttl_ms) = (key(&name).to_bytes(), ttl_ms.unwrap_or(0));
            writes.push(AvailableWrite { key, seen: 0, ttl_ms, change: Some(change) });
            expected.push((name, after));
        }
        let cut = |is_cut| {
            let others = (0..self.world.count()).filter(|other| *other != n);
            others.for_each(|other| self.world.partition(n, other, is_cut));
        };
        cut(is_cut);
        let request = Body::Accept(AcceptRequest { writes, wait_ms: 3000 });
        for result in self.client.outbox(node, request).await.unwrap().results {
            let is_stored =
                matches!(result.state(), AcceptState::AcceptCommitted | AcceptState::AcceptAccepted);
            assert!(is_stored, "model: an available write has the result {result:?}");
        }
        if is_cut {
            sleep(Duration::from_secs(3)).await;
            cut(false);
        }
        if self.one_in(3) {
            self.restart().await;
        }
        self.wait_for_empty_outbox(n).await;
        self.confirm_writes(began_ms, expected).await;
        let letters = self.client.outbox(node, Body::DeadLetters(1)).await.unwrap().dead_letters;
        assert!(letters.is_empty(), "model: writes that were not concurrent left {letters:?}");
        self.remove_available_classes().await;
    }

    pub async fn remove_available_classes(&self) {
        let classes = self.client.classes();
        for owner in classes.iter().filter(|owner| owner.class.writes == Writes::Available) {
            self.client.unset_class(&owner.prefix).await.unwrap();
            self.wait_for_writes(&text(&owner.prefix), Writes::Ordered).await;
        }
    }

    async fn wait_for_writes(&self, prefix: &str, writes: Writes) {
        let knows = |n| self.world.machine(n).node().view.classes().of(&key(prefix)).writes == writes;
        let all_know = || std::future::ready((0..self.world.count()).all(knows));
        self.world.until("every node knows the class", LIMIT, all_know).await;
    }

    async fn wait_for_empty_outbox(&self, n: usize) {
        let node = Some(self.world.machine(n).id());
        let is_empty = || async {
            self.client.outbox(node, Body::Lanes(true)).await.is_ok_and(|it| it.lanes.is_empty())
        };
        self.world.until("the outbox is empty", LIMIT, is_empty).await;
    }
}
