//! Available writes. Each event sequence runs once as it is. With `NODENOMAD_TEST_ALL=1`, as in `.ci/search`, it runs
//! again for each rule that it guards, with that rule switched off.

mod conflicts;
mod delivery;
mod random;
mod requests;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{Client, Error};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::dict::{Hash, Set};
use nodenomad_model::data::collection::list::List;
use nodenomad_model::data::collection::{Collection, Kind, PageNumber, Pages};
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::RowKind;
use nodenomad_net::fault::{Armed, Point, arm, disarm};
use nodenomad_net::planted_bug::{Bug, plant};
use nodenomad_net::wire::available_write::Change;
use nodenomad_net::wire::outbox_request::Body;
use nodenomad_net::wire::{
    AcceptRequest, AcceptResult, AcceptState, AvailableWrite, DeadLetter, DeadLetterReason, Elements,
    OutboxReply, OutboxStatus,
};
use nodenomad_outbox::keys;
use nodenomad_simulation::{World, for_seeds};
use tokio::time::{Instant, sleep};

const PREFIX: &[u8] = b"a/";
const SECOND: Duration = Duration::from_secs(1);

/// The result of a scenario's checks. Everything else in a scenario must succeed with and without a planted bug.
type Check = Result<(), String>;

fn expect<T: PartialEq + Debug>(found: T, expected: T) -> Check {
    if found == expected { Ok(()) } else { Err(format!("found {found:?} instead of {expected:?}")) }
}

/// Runs a scenario, which must pass, and must fail with each of `bugs`.
fn guard<F: Future<Output = Check>>(test: &'static str, bugs: &[Bug], scenario: impl Fn(Rc<World>) -> F) {
    let bugs = if std::env::var_os("NODENOMAD_TEST_ALL").is_some() { bugs } else { &[] };
    for bug in [None].into_iter().chain(bugs.iter().copied().map(Some)) {
        plant(bug);
        for_seeds(test, [1], |world| {
            let checked = scenario(world);
            async move {
                match (checked.await, bug) {
                    (Err(error), None) => panic!("{error}"),
                    (Ok(()), Some(bug)) => panic!("{bug:?} was not detected"),
                    _ => {}
                }
            }
        });
        disarm();
    }
    plant(None);
}

fn key(name: &str) -> Key {
    Key::from_name(name.as_bytes()).unwrap()
}

fn write(name: &str, change: Change) -> AvailableWrite {
    AvailableWrite { key: key(name).to_bytes(), change: Some(change), ..AvailableWrite::default() }
}

fn put(name: &str, value: &str) -> AvailableWrite {
    write(name, Change::Put(value.to_owned().into()))
}

fn incr(name: &str, by: i64) -> AvailableWrite {
    write(name, Change::Increment(by))
}

fn items<T: ToString>(items: impl IntoIterator<Item = T>) -> Elements {
    Elements { items: items.into_iter().map(|item| item.to_string().into()).collect() }
}

struct RowPages<'a>(&'a BTreeMap<Key, (RowKind, Bytes)>, &'a Key, u64);

impl Pages for RowPages<'_> {
    fn page(&self, number: PageNumber) -> Option<Bytes> {
        Some(self.0[&self.1.page(self.2, number)].1.clone())
    }
}

/// Renders a value, or the elements of a collection with spaces between them. An absent key is `-`.
fn render(key: &Key, rows: &BTreeMap<Key, (RowKind, Bytes)>) -> String {
    let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
    let (head, generation) = match rows.get(key) {
        None => return "-".to_owned(),
        Some((RowKind::Value, value)) => return text(value),
        Some((_, value)) => {
            (value.slice(..value.len() - 8), u64::from_be_bytes(*value.last_chunk().unwrap()))
        }
    };
    let (kind, pages) = (Kind::from_head(&head).unwrap(), Box::new(RowPages(rows, key, generation)));
    let mut elements: Vec<String> = match kind {
        Kind::Set => Set::open(Some(&head), pages).unwrap().names().unwrap().iter().map(text).collect(),
        Kind::Hash => {
            let pairs = Hash::open(Some(&head), pages).unwrap().all().unwrap();
            pairs.iter().map(|(name, value)| format!("{}={}", text(name), text(value))).collect()
        }
        _ => {
            let mut list = List::open(Some(&head), pages).unwrap();
            list.range(0..list.len()).unwrap().iter().map(text).collect()
        }
    };
    if kind != Kind::List {
        elements.sort();
    }
    elements.join(" ")
}

/// A cluster whose keys under [`PREFIX`] have available writes.
struct Cluster {
    world: Rc<World>,
    client: Client,
}

impl Cluster {
    async fn start(world: Rc<World>, options: &[&str]) -> Cluster {
        Cluster::with_nodes(world, 3, options).await
    }

    async fn with_nodes(world: Rc<World>, nodes: usize, options: &[&str]) -> Cluster {
        world.services.borrow_mut().outbox = true;
        let client =
            if nodes == 1 { world.start_single_node().await } else { world.start_cluster(nodes).await };
        let cluster = Cluster { world, client };
        cluster.set_class(options).await;
        cluster
    }

    async fn set_class(&self, options: &[&str]) {
        self.client
            .set_class(PREFIX, "persistent", &[&["writes=available"], options].concat())
            .await
            .unwrap();
    }

    async fn request(&self, n: usize, body: Body) -> Result<OutboxReply, Error> {
        self.client.outbox(Some(self.world.machine(n).id()), body).await
    }

    async fn try_send(&self, n: usize, writes: Vec<AvailableWrite>) -> Result<Vec<AcceptResult>, Error> {
        Ok(self.request(n, Body::Accept(AcceptRequest { writes, wait_ms: 7500 })).await?.results)
    }

    /// Sends writes to machine `n`, which must commit or accept them. Returns the result of the last one.
    async fn send(&self, n: usize, writes: impl IntoIterator<Item = AvailableWrite>) -> AcceptResult {
        let mut results = self.try_send(n, writes.into_iter().collect()).await.unwrap();
        let is_stored = |it: &AcceptResult| {
            matches!(it.state(), AcceptState::AcceptCommitted | AcceptState::AcceptAccepted)
        };
        assert!(results.iter().all(is_stored), "{results:?}");
        results.pop().unwrap()
    }

    /// Reads a key linearizably.
    async fn read(&self, name: &str) -> String {
        let (key, snapshot) = (key(name), self.client.fresh_snapshot().await.unwrap());
        let pages = snapshot.stored(keys::with_pages(&key, &key), Timestamp::ZERO);
        let stored: Vec<Key> = pages.try_concat().await.unwrap().into_iter().map(|row| row.key).collect();
        let rows = snapshot.get_many(&stored).await.unwrap().into_iter();
        render(
            &key,
            &rows.filter_map(|(key, row)| row.map(|row| (key, (row.kind, row.value.value)))).collect(),
        )
    }

    /// Reads a key at machine `n` without a leader.
    async fn overlay(&self, n: usize, name: &str) -> String {
        let rows = self
            .request(n, Body::Read(key(name).to_bytes()))
            .await
            .unwrap()
            .overlay
            .unwrap()
            .rows
            .into_iter();
        let rows = rows
            .map(|row| (Key::from_internal(row.key).unwrap(), (RowKind::from_number(row.kind), row.value)));
        render(&key(name), &rows.collect())
    }

    async fn holds(&self, name: &str, expected: &str) -> Check {
        expect(self.read(name).await.as_str(), expected).map_err(|error| format!("{name}: {error}"))
    }

    async fn letters(&self) -> Vec<DeadLetter> {
        let (mut letters, mut from) = (Vec::new(), 1);
        while from > 0 {
            let page = self.client.outbox(None, Body::DeadLetters(from)).await.unwrap();
            letters.extend(page.dead_letters);
            from = page.number;
        }
        letters
    }

    async fn has_letters(&self, reasons: &[DeadLetterReason]) -> Check {
        expect(&self.letters().await.iter().map(DeadLetter::reason).collect::<Vec<_>>()[..], reasons)
    }

    fn status(&self, n: usize) -> OutboxStatus {
        self.world.machine(n).node().requests.counts.outbox.status().unwrap_or_default()
    }

    /// Waits until the outboxes of these machines are empty.
    async fn delivered(&self, machines: impl IntoIterator<Item = usize>) -> Check {
        let end = Instant::now() + 60 * SECOND;
        for n in machines {
            while self.status(n) != OutboxStatus::default() {
                if Instant::now() > end {
                    return Err(format!(
                        "undelivered on machine {n}: {:?}",
                        self.request(n, Body::Lanes(true)).await
                    ));
                }
                sleep(SECOND / 20).await;
            }
        }
        Ok(())
    }

    /// Connects all machines, and waits until their outboxes are empty.
    async fn heal(&self) -> Check {
        (0..self.world.count()).for_each(|n| self.cut_off(n, false));
        self.delivered(0..self.world.count()).await
    }

    fn cut_off(&self, n: usize, is_cut: bool) {
        (0..self.world.count())
            .filter(|other| *other != n)
            .for_each(|other| self.world.partition(n, other, is_cut));
    }

    /// Cuts a machine off once its replicas have applied all writes, and waits until the others have leaders.
    async fn isolate(&self, n: usize) {
        sleep(2 * SECOND).await;
        self.cut_off(n, true);
        sleep(5 * SECOND).await;
    }

    async fn restart(&self, n: usize) {
        let machine = self.world.machine(n);
        if machine.is_running() {
            machine.cut_power();
        }
        assert!(machine.start().await);
        if machine.services.borrow().outbox {
            self.request(n, Body::Lanes(true)).await.unwrap();
        }
    }

    /// Makes every commit take effect without its client learning of it.
    fn lose_commit_responses(&self) {
        arm(Armed::generate(self.world.rng.fork())
            .without_points()
            .with_points(&[(Point::LostAnswer, 1000)]));
    }

    /// Has machine 0 commit an increment of `a/n` to 1, and kills the machine before it learns of the commit.
    async fn commit_unnoticed(&self) {
        self.lose_commit_responses();
        self.send(0, [incr("a/n", 1)]).await;
        self.world
            .until("the increment is committed", 3 * SECOND, || async { self.read("a/n").await == "1" })
            .await;
        assert_eq!(self.status(0).pending, 1);
        self.world.machine(0).crash();
        disarm();
    }
}
