//! The memory tier in the model: nested prefixes that move between the tiers, compared with a map of the present.
//!
//! The guarantee allows any key to vanish, which a tier that stores nothing would satisfy. This model is stricter: keys
//! can vanish only in a restart, a split, a merge or a change of class. At all other times, including handovers, every
//! result has exactly one right answer.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{BatchOperation, Cas, Expected, PutOptions, RangeQuery, ReadOptions};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::ShardId;
use nodenomad_net::fault::{Armed, arm, disarm};
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{ClassChange, LeadSet, ShardMerge};
use nodenomad_simulation::resp::{RespReply, split_args};
use nodenomad_simulation::{World, for_seeds};
use tokio::time::sleep;

use super::{OPERATION_MS, Run, SECOND_MS, STEPS, key, seeds, string_names, text};

const PREFIXES: [&str; 4] = ["", "f", "k", "k2"];
const CLASS_TTL_MS: u64 = 150 * SECOND_MS;
const SHORT_TTL_MS: u64 = 20 * SECOND_MS;

#[derive(Clone, Copy)]
struct Stored {
    number: i64,
    expires_at_ms: Option<u64>,
}

struct Tiers {
    run: Run,
    /// Whether each prefix with a class has `storage=memory`.
    prefixes: BTreeMap<&'static str, bool>,
    keys: BTreeMap<String, Stored>,
}

fn number(value: &[u8]) -> i64 {
    text(value).parse().unwrap()
}

impl Tiers {
    fn is_in_memory(&self, name: &str) -> bool {
        (0..=name.len()).rev().find_map(|length| self.prefixes.get(&name[..length])) == Some(&true)
    }

    fn expected(&self, name: &str) -> Option<i64> {
        self.keys.get(name).map(|stored| stored.number)
    }

    fn random_number(&self) -> i64 {
        self.run.rng.between(1, 10_000) as i64
    }

    fn record_put(&mut self, name: &str, number: i64, ttl_ms: Option<u64>) {
        let ttl_ms = ttl_ms.or(self.is_in_memory(name).then_some(CLASS_TTL_MS));
        let expires_at_ms = ttl_ms.map(|ttl_ms| self.run.now_ms() + ttl_ms);
        self.keys.insert(name.to_owned(), Stored { number, expires_at_ms });
    }

    /// Records a write that keeps the expiry time of an existing key.
    fn record_update(&mut self, name: &str, number: i64) {
        match self.keys.get_mut(name) {
            Some(stored) => stored.number = number,
            None => self.record_put(name, number, None),
        }
    }

    /// Waits until no key is about to expire, and removes the expired keys.
    async fn expire(&mut self) {
        let expiries = || self.keys.values().filter_map(|stored| stored.expires_at_ms);
        while expiries().any(|at_ms| at_ms.abs_diff(self.run.now_ms()) < OPERATION_MS) {
            sleep(Duration::from_secs(1)).await;
        }
        let now_ms = self.run.now_ms();
        self.keys.retain(|_, stored| stored.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms));
    }

    async fn step(&mut self) {
        let name = self.run.name();
        match self.run.rng.between(0, 30) {
            0..4 => self.put(&name).await,
            4..7 => self.batch().await,
            7..9 => self.increment(&name).await,
            9..13 => self.redis().await,
            13..16 => self.get(&name).await,
            16..20 => self.scan().await,
            20..23 => self.hand_over(&name).await,
            23 => self.run.flush().await,
            24 => sleep(Duration::from_secs(15)).await,
            25 | 26 => self.change_class(self.run.pick(&PREFIXES)).await,
            event => {
                match event {
                    27 => self.run.restart().await,
                    28 => _ = self.run.resharder.split().await,
                    _ => self.merge().await,
                }
                self.accept_losses().await;
            }
        }
    }

    async fn put(&mut self, name: &str) {
        let (new, ttl_ms) = (self.random_number(), self.run.one_in(4).then_some(SHORT_TTL_MS));
        let (client, expects_absent) = (&self.run.client, self.run.one_in(2));
        let condition = Some(if expects_absent { Expected::Absent } else { Expected::Present });
        let options = PutOptions { ttl: ttl_ms.map(Duration::from_millis), condition };
        let outcome = client.put_with(name.as_bytes(), new.to_string(), &options).await.unwrap();
        let holds = expects_absent == self.expected(name).is_none();
        match outcome {
            Cas::Done { .. } if holds => self.record_put(name, new, ttl_ms),
            Cas::Failed { found } if !holds => {
                assert_eq!(found.map(|it| number(&it.value)), self.expected(name), "model: {name} in a put");
            }
            outcome => panic!("model: {options:?} on {name}: {outcome:?}"),
        }
    }

    async fn increment(&mut self, name: &str) {
        let sum = self.expected(name).unwrap_or(0) + 3;
        assert_eq!(self.run.client.incr(name.as_bytes(), 3).await.unwrap(), sum, "model: increment {name}");
        self.record_update(name, sum);
    }

    async fn batch(&mut self) {
        let names: Vec<_> = string_names().into_iter().filter(|_| self.run.one_in(2)).collect();
        let mut operations = Vec::new();
        for name in names {
            let (key, new) = (Bytes::from(name.clone()), self.random_number());
            if self.run.one_in(4) {
                operations.push(BatchOperation::Delete { key });
                self.keys.remove(&name);
            } else {
                operations.push(BatchOperation::Put { key, value: new.to_string().into(), ttl: None });
                self.record_put(&name, new, None);
            }
        }
        self.run.client.batch(operations).await.unwrap();
    }

    /// Sends one pipeline on a few keys of either tier, and checks the order of its effects.
    async fn redis(&mut self) {
        let names = [self.run.name(), self.run.name(), self.run.name()];
        let (mut commands, mut expected) = (Vec::new(), Vec::new());
        for _ in 0..12 {
            let name = self.run.pick(&names);
            let (before, new) = (self.expected(&name), self.random_number());
            let (command, reply) = match self.run.rng.between(0, 5) {
                0 => (format!("DEL {name}"), Some(i64::from(self.keys.remove(&name).is_some()))),
                1 => {
                    self.record_put(&name, new, None);
                    (format!("GETSET {name} {new}"), before)
                }
                2 => {
                    let sum = before.unwrap_or(0) + new;
                    self.record_update(&name, sum);
                    (format!("INCRBY {name} {new}"), Some(sum))
                }
                3 if before.is_some() => {
                    self.record_put(&name, before.unwrap_or(0), Some(SHORT_TTL_MS));
                    (format!("PEXPIRE {name} {SHORT_TTL_MS}"), Some(1))
                }
                _ => (format!("GET {name}"), before),
            };
            commands.push(command);
            expected.push(reply);
        }
        commands.push("DBSIZE".to_owned());
        expected.push(Some(self.keys.len() as i64));
        let node = self.run.resharder.random_index(self.run.world.count());
        let mut connection = self.run.gateways.connect(node).await.expect("every node runs");
        let requests: Vec<_> = commands.iter().map(|command| split_args(command)).collect();
        let replies = connection.pipeline(&requests).await.expect("the gateway replies");
        let found = replies.into_iter().map(|reply| match reply {
            RespReply::Integer(found) => Some(found),
            RespReply::Bulk(found) => found.map(|value| number(&value)),
            reply => panic!("model: {reply:?} in {commands:?}"),
        });
        assert_eq!(found.collect::<Vec<_>>(), expected, "model: {commands:?}");
    }

    async fn get(&self, name: &str) {
        let found = self.run.client.get(name.as_bytes()).await.unwrap();
        assert_eq!(found.map(|it| number(&it.value)), self.expected(name), "model: get {name}");
        let keys: Vec<_> = string_names().iter().filter(|_| self.run.one_in(2)).map(|it| key(it)).collect();
        let rows = self.run.client.get_many(&keys, &ReadOptions::default()).await.unwrap();
        for key in keys {
            let (name, found) = (text(key.name()), rows[&key].as_ref().map(|it| number(&it.value.value)));
            assert_eq!(found, self.expected(&name), "model: {name} among several keys");
        }
    }

    async fn rows(&self, query: RangeQuery) -> Vec<(String, i64)> {
        let rows = self.run.client.range(query).map_ok(|row| (text(&row.key), number(&row.value)));
        rows.try_collect().await.unwrap()
    }

    async fn scan(&self) {
        let (limit, reverse) = (self.run.pick(&[1, 7, 100]), self.run.one_in(2));
        let query = RangeQuery { limit: Some(limit), reverse, ..RangeQuery::new(self.run.range()) };
        let inside = self.keys.iter().filter(|(name, _)| query.range.contains(&key(name)));
        let mut expected: Vec<_> = inside.map(|(name, stored)| (name.clone(), stored.number)).collect();
        if reverse {
            expected.reverse();
        }
        expected.truncate(limit as usize);
        assert_eq!(self.rows(query.clone()).await, expected, "model: {query:?}");
    }

    async fn hand_over(&self, name: &str) {
        let (client, world) = (&self.run.client, &self.run.world);
        let shard = client.newest_map().await.unwrap().route(&key(name)).unwrap().shard.0;
        let node = world.machine(self.run.resharder.random_index(world.count())).id().0;
        client.admin(Body::LeadSet(LeadSet { shard, node })).await.unwrap();
    }

    /// Merges the first two shards that no class separates, if there are any.
    async fn merge(&self) {
        let map = self.run.client.newest_map().await.unwrap();
        for route in map.shards().filter(|route| route.shard != ShardId::META) {
            if self.run.client.admin(Body::ShardMerge(ShardMerge { shard: route.shard.0 })).await.is_ok() {
                return;
            }
        }
    }

    /// Moves a prefix to the other tier, where its keys start empty.
    async fn change_class(&mut self, prefix: &'static str) {
        let before: Vec<_> = self.keys.keys().map(|name| (name.clone(), self.is_in_memory(name))).collect();
        let to_memory = !self.is_in_memory(prefix);
        let (class, options) = match to_memory {
            true => ("ephemeral", vec![format!("ttl={CLASS_TTL_MS}ms")]),
            false => ("persistent", Vec::new()),
        };
        println!("the class of `{prefix}` is {class}");
        let change = ClassChange {
            prefix: prefix.into(),
            class: class.into(),
            options,
            discard: to_memory,
            ..ClassChange::default()
        };
        self.run.client.change_class_and_wait(change).await.unwrap();
        self.prefixes.insert(prefix, to_memory);
        for (name, was_in_memory) in before {
            if was_in_memory != self.is_in_memory(&name) {
                self.keys.remove(&name);
            }
        }
        self.accept_losses().await;
    }

    /// Waits for the end of an event that may lose keys in memory, and checks that it has had no other effect.
    async fn accept_losses(&mut self) {
        self.run.resharder.wait_until_settled(ShardId::META).await;
        // The members must see each other again before the next handover.
        sleep(Duration::from_secs(5)).await;
        self.expire().await;
        let found = self.rows(RangeQuery::new(KeyRange::user())).await;
        let is_lost = |name: &&String| self.is_in_memory(name) && found.iter().all(|row| row.0 != **name);
        let lost: Vec<String> = self.keys.keys().filter(is_lost).cloned().collect();
        self.keys.retain(|name, _| !lost.contains(name));
        let expected: Vec<_> = self.keys.iter().map(|(name, stored)| (name.clone(), stored.number)).collect();
        assert_eq!(found, expected, "model: the keys after {} were lost", lost.len());
    }
}

async fn compare(world: Rc<World>) {
    arm(Armed::generate(world.rng.fork()).without_points().with_knobs(&world.rng));
    world.shrink_run_layouts();
    let (rng, client) = (world.rng.fork(), world.start_cluster(3).await);
    let run = Run::on_cluster(world, rng, client).await;
    run.world.configure(&run.client, "balance_leaders", "0").await;
    let mut tiers = Tiers { run, prefixes: BTreeMap::new(), keys: BTreeMap::new() };
    tiers.change_class("").await;
    for n in 0..STEPS {
        tiers.expire().await;
        println!("step {n} at {} ms", tiers.run.now_ms());
        tiers.step().await;
    }
    tiers.run.world.assert_equal_digests(&tiers.run.client).await;
    disarm();
}

#[test]
fn the_memory_tier_matches_the_model() {
    for_seeds("the_memory_tier_matches_the_model", seeds(1..2), compare);
}
