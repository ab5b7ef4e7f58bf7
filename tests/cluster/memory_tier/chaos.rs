//! Random faults and moves never make a read return an old value. `NODENOMAD_MEMORY_SEEDS=100..200` runs other seeds.
//! The tests are marked as slow, so they need `--include-ignored`.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::future::join_all;
use nodenomad_client::{Client, ErrorOutcome};
use nodenomad_net::fault::{Armed, Bug, Point, arm, disarm};
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{LeadSet, MigrationBegin, ShardMerge, ShardSplit};
use nodenomad_simulation::{World, for_seeds, run};
use tokio::time::sleep;

use super::{key, prefix, start};

const KEYS: [&str; 4] = ["/cache/b", "/cache/h", "/cache/p", "/cache/w"];
const NODES: usize = 4;
const FAULTS: usize = 24;

/// An operation after which, or during which, a key had a certain value.
#[derive(Clone, Copy, Debug)]
struct Event {
    key: usize,
    value: Option<u64>,
    is_read: bool,
    begin: u64,
    /// `u64::MAX` if the outcome is unknown.
    end: u64,
}

#[derive(Default)]
struct History {
    events: RefCell<Vec<Event>>,
    /// A logical clock, which also provides unique values.
    time: Cell<u64>,
    is_over: Cell<bool>,
}

impl History {
    fn tick(&self) -> u64 {
        self.time.replace(self.time.get() + 1)
    }

    async fn work(&self, world: &World, client: Client) {
        while !self.is_over.get() {
            let (key, begin, choice) =
                (world.rng.between(0, 4) as usize, self.tick(), world.rng.between(0, 20));
            let (name, is_read) = (KEYS[key].as_bytes(), choice > 4);
            let written = (1..=4).contains(&choice).then_some(begin);
            let decode = |value: &[u8]| u64::from_be_bytes(value.try_into().unwrap());
            let result = match written {
                Some(value) => client.put(name, value.to_be_bytes().to_vec()).await.map(|_| written),
                None if is_read => {
                    client.get(name).await.map(|found| found.map(|found| decode(&found.value)))
                }
                None => client.delete(name).await.map(|_| None),
            };
            let known = match result {
                Ok(value) => Some((value, self.tick())),
                Err(error) if error.outcome() == ErrorOutcome::Unknown && !is_read => {
                    Some((written, u64::MAX))
                }
                Err(error) if error.retryable() => None,
                Err(error) => panic!("{error}: {}", error.cause()),
            };
            self.events.borrow_mut().extend(known.map(|(value, end)| Event {
                key,
                value,
                is_read,
                begin,
                end,
            }));
            sleep(world.random_duration_ms(0, 120)).await;
        }
    }

    /// Values are unique, so a value must be current throughout the time from the first end to the last beginning of
    /// the operations that wrote or read it. Returns an operation within that time that contradicts this.
    fn violation(&self) -> Option<String> {
        let events = self.events.borrow();
        let mut current = BTreeMap::<(usize, u64), (u64, u64, bool)>::new();
        for event in events.iter() {
            let Some(value) = event.value else { continue };
            let (from, until, is_written) = current.entry((event.key, value)).or_insert((u64::MAX, 0, false));
            (*from, *until) = (event.end.min(*from), event.begin.max(*until));
            *is_written |= !event.is_read;
        }
        current.into_iter().find_map(|((key, value), (from, until, is_written))| {
            if !is_written {
                return Some(format!("{} had the value {value} of a write that failed", KEYS[key]));
            }
            let mut others = events.iter().filter(|event| event.key == key && event.value != Some(value));
            let between = others.find(|event| from < event.begin && event.end < until)?;
            Some(format!("{} had the old value {value} at {until}, after {between:?}", KEYS[key]))
        })
    }
}

/// Applies one fault or move. A request that the cluster refuses at the moment is skipped.
async fn disturb(world: &Rc<World>, client: &Client) {
    let pick = |count: usize| world.rng.between(0, count as u64) as usize;
    let Ok(map) = client.refresh().await else { return };
    let route = map.route(&key(KEYS[pick(KEYS.len())])).unwrap();
    let (shard, leader) = (route.shard.0, world.leader_of(route.shard).unwrap_or(0));
    let (machine, duration) = (world.machine(leader), world.random_duration_ms(100, 3_000));
    let request = match pick(10) {
        0 => {
            machine.crash();
            sleep(duration).await;
            return assert!(machine.start().await);
        }
        1 => {
            machine.pause();
            sleep(duration).await;
            return machine.resume();
        }
        2 => {
            let isolate =
                |cut| (0..NODES).filter(|n| *n != leader).for_each(|n| world.partition(leader, n, cut));
            isolate(true);
            sleep(duration).await;
            return isolate(false);
        }
        3 | 4 => Body::LeadSet(LeadSet { shard, node: route.replicas[pick(route.replicas.len())].node.0 }),
        5 => {
            let is_free = |node: &_| route.replicas.iter().all(|replica| replica.node != *node);
            let Some(to) = map.members().map(|(node, _)| node).find(is_free) else { return };
            Body::MigrationBegin(MigrationBegin {
                shard,
                from_node: machine.id().0,
                to_node: to.0,
                force: true,
                keep_p99_us: 0,
            })
        }
        6 | 7 => Body::ShardSplit(ShardSplit { shard, at: key(KEYS[1 + pick(3)]).to_bytes() }),
        _ if route.range.end == prefix("/cache/").end => return,
        _ => Body::ShardMerge(ShardMerge { shard }),
    };
    // Half of the requests are still in progress when the next fault strikes.
    let (client, pause) = (client.clone(), duration * pick(2) as u32);
    tokio::task::spawn_local(async move { client.admin(request).await });
    sleep(pause).await;
}

/// Returns the first violation, and the number of reads that found a value.
async fn random_run(world: Rc<World>, bug: Option<Bug>) -> (Option<String>, usize) {
    let (admin, history) = (start(&world, NODES, &[]).await, History::default());
    world.configure(&admin, "undo_window_ms", "1000").await;
    let mut clients = Vec::new();
    for _ in 0..4 {
        clients.push(world.client("worker").await);
    }
    let armed = Armed::generate(world.rng.fork()).without_points().with_points(&[(Point::LostAnswer, 100)]);
    arm(bug.into_iter().fold(armed, Armed::with_bug));
    let faults = async {
        for _ in 0..FAULTS {
            disturb(&world, &admin).await;
            sleep(world.random_duration_ms(0, 1_000)).await;
        }
        history.is_over.set(true);
    };
    tokio::join!(faults, join_all(clients.into_iter().map(|client| history.work(&world, client))));
    disarm();
    for name in KEYS {
        let serves = || async { admin.put(name.as_bytes(), "last").await.is_ok() };
        world.until("the key can be written again", super::LIMIT, serves).await;
    }
    let hits = history.events.borrow().iter().filter(|event| event.is_read && event.value.is_some()).count();
    (history.violation(), hits)
}

#[test]
#[ignore = "slow"]
fn memory_tier_never_returns_an_old_value() {
    let seeds = std::env::var("NODENOMAD_MEMORY_SEEDS").unwrap_or("1..4".to_owned());
    let (from, to) = seeds.split_once("..").expect("a range of seeds");
    for_seeds(
        "memory_tier_never_returns_an_old_value",
        from.parse().unwrap()..to.parse().unwrap(),
        |world| async move {
            let (violation, hits) = random_run(world, None).await;
            assert_eq!(violation, None);
            assert!(hits > 100, "the test is vacuous: only {hits} reads found a value");
        },
    );
}

#[test]
#[ignore = "slow"]
fn random_runs_detect_an_old_value() {
    let name = "random_runs_detect_an_old_value";
    assert!(
        (1..20)
            .any(|seed| run(name, seed, |world| random_run(world, Some(Bug::TableOutlivesTerm))).0.is_some())
    );
}
