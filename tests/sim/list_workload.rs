//! A list-append workload. Each list is stored in one value. A client reads the list and appends to it with
//! compare-and-swap, as an application without transactions would, or to one or two lists in a transaction function, which
//! takes turns after a conflict. Every element is unique, and the workload retries no append.
//!
//! | check | invariant |
//! |---|---|
//! | *lists: order* | of any two reads of a list, one is a prefix of the other |
//! | *lists: lost* | an element that was acknowledged or read appears in every read that starts later |
//! | *lists: unexpected* | a list contains no duplicate, no element that was never appended, and no element whose append is known to have failed |
//!
//! An append with an unknown outcome may or may not appear. A list that becomes long is replaced by a new
//! one, which bounds the state kept per list. At the end, every list is read once more and deleted.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use nodenomad_client::{Cas, Client, Error, ErrorOutcome, Expected, Value};
use nodenomad_net::rng::Rng;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use nodenomad_simulation::World;

/// Number of active lists, spread over all shards.
const LISTS: usize = 4;
/// A list with this many elements is replaced.
const MAX_LIST_LEN: usize = 60;
/// Number of clients.
const CLIENTS: u32 = 3;
/// Percentage of operations that only read.
const READ_PERCENT: u64 = 35;
/// Percentage of operations that are transaction functions.
const FUNCTION_PERCENT: u64 = 25;
/// Maximum pause between a client's operations, in milliseconds.
const PAUSE_MS: u64 = 60;

/// The outcome of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// In progress, or unknown.
    Pending,
    Done,
    Failed,
}

/// One list and everything that clients have observed about it.
struct List {
    key: String,
    appends: RefCell<BTreeMap<u64, Outcome>>,
    /// The longest version that was read. Every other version is a prefix of it.
    longest: RefCell<Vec<u64>>,
    /// The number of elements that a completed operation has observed.
    confirmed: Cell<usize>,
}

/// The state shared by all clients of the workload.
pub struct ListWorkload {
    next: Cell<u64>,
    stop: Cell<bool>,
    pub done: Cell<u64>,
    pub unknown: Cell<u64>,
    /// All lists of the current round. The last [`LISTS`] of them are active.
    lists: RefCell<Vec<Rc<List>>>,
}

struct Worker {
    lists: Rc<ListWorkload>,
    client: Client,
    rng: Rng,
}

impl ListWorkload {
    pub fn new() -> Rc<ListWorkload> {
        let lists = ListWorkload {
            next: Cell::new(0),
            stop: Cell::new(false),
            done: Cell::new(0),
            unknown: Cell::new(0),
            lists: RefCell::default(),
        };
        (0..LISTS).for_each(|_| lists.add_list());
        Rc::new(lists)
    }

    /// Starts the clients.
    pub async fn start(self: &Rc<Self>, world: &World) -> Vec<JoinHandle<()>> {
        self.stop.set(false);
        let mut tasks = Vec::new();
        for number in 0..CLIENTS {
            let client = world.client(&format!("lists-{number}")).await;
            let worker = Worker { lists: self.clone(), client, rng: world.rng.fork() };
            tasks.push(tokio::task::spawn_local(worker.run()));
        }
        tasks
    }

    /// Stops the clients, reads and deletes every list, and creates new lists for the next round.
    pub async fn stop(self: &Rc<Self>, world: &World, tasks: Vec<JoinHandle<()>>) {
        self.stop.set(true);
        for one in tasks {
            one.await.expect("clients do not panic");
        }
        let worker =
            Worker { lists: self.clone(), client: world.client("lists").await, rng: world.rng.fork() };
        for list in self.lists.take() {
            assert!(worker.read(&list).await.is_some(), "lists: cannot read {} at the end", list.key);
            let deleted = worker.client.delete(list.key.as_bytes()).await;
            deleted.unwrap_or_else(|error| panic!("lists: cannot delete {} at the end: {error}", list.key));
        }
        (0..LISTS).for_each(|_| self.add_list());
    }

    /// Returns a number that has not been used before.
    fn next(&self) -> u64 {
        self.next.set(self.next.get() + 1);
        self.next.get()
    }

    fn add_list(&self) {
        let n = self.next();
        let letter = char::from(b'a' + (n * 7 % 26) as u8);
        self.lists.borrow_mut().push(Rc::new(List::new(format!("{letter}/list-{n}"))));
    }

    /// Picks a random active list. If that list is long, replaces it with a new one.
    fn pick(&self, rng: &Rng) -> Rc<List> {
        let n = {
            let mut lists = self.lists.borrow_mut();
            let n = lists.len() - LISTS + rng.between(0, LISTS as u64) as usize;
            if lists[n].longest.borrow().len() < MAX_LIST_LEN {
                return lists[n].clone();
            }
            let in_use = lists.len() - LISTS;
            lists.swap(n, in_use);
            in_use
        };
        self.add_list();
        self.lists.borrow()[n + LISTS].clone()
    }
}

impl List {
    fn new(key: String) -> List {
        List { key, appends: RefCell::default(), longest: RefCell::default(), confirmed: Cell::new(0) }
    }

    /// Checks the list that an operation observed. `floor` elements were confirmed when the operation
    /// started.
    fn check_read(&self, seen: &[u64], floor: usize) {
        let (key, mut longest) = (&self.key, self.longest.borrow_mut());
        let both = seen.len().min(longest.len());
        assert!(
            seen[..both] == longest[..both],
            "lists: order: {key} was read as {seen:?} and also as {longest:?}"
        );
        assert!(
            seen.len() >= floor,
            "lists: lost: {floor} elements were in {key}, {:?}, but it is now {seen:?}",
            &longest[..floor]
        );
        for element in &seen[both..] {
            assert!(!longest.contains(element), "lists: unexpected: {element} is in {key} twice: {seen:?}");
            let outcome = self.appends.borrow().get(element).copied();
            assert!(
                matches!(outcome, Some(Outcome::Pending | Outcome::Done)),
                "lists: unexpected: {element} is in {key}, {seen:?}, but the outcome of its append is \
                 {outcome:?}"
            );
            longest.push(*element);
        }
        self.confirmed.set(self.confirmed.get().max(seen.len()));
    }

    /// Records the outcome of an append.
    fn record_outcome(&self, element: u64, outcome: Outcome) {
        let is_present = self.longest.borrow().contains(&element);
        assert!(
            outcome != Outcome::Failed || !is_present,
            "lists: unexpected: appending {element} to {} failed, but the element is in the list",
            self.key
        );
        self.appends.borrow_mut().insert(element, outcome);
    }
}

/// Encodes a list as its length followed by its elements.
fn encode_list(list: &[u64]) -> String {
    let elements: Vec<String> = list.iter().map(u64::to_string).collect();
    format!("{}:{}", list.len(), elements.join(","))
}

fn decode_list(key: &str, value: Option<&Value>) -> Vec<u64> {
    let Some(value) = value else { return Vec::new() };
    let text = std::str::from_utf8(&value.value).expect("only text was written");
    let (count, elements) = text.split_once(':').expect("the value starts with the list's length");
    let list: Vec<u64> = elements.split(',').map(|one| one.parse().expect("elements are numbers")).collect();
    assert_eq!(count, list.len().to_string(), "lists: torn: {key} is {text}");
    list
}

impl Worker {
    async fn run(self) {
        while !self.lists.stop.get() {
            let list = self.lists.pick(&self.rng);
            match self.rng.between(0, 100) {
                0..READ_PERCENT => _ = self.read(&list).await,
                percent if percent >= 100 - FUNCTION_PERCENT => self.append_in_function(list).await,
                _ => self.append(&list).await,
            }
            sleep(Duration::from_millis(self.rng.between(0, PAUSE_MS))).await;
        }
    }

    fn count(count: &Cell<u64>) {
        count.set(count.get() + 1);
    }

    /// Reads a list. Returns `None` if the read fails.
    async fn read(&self, list: &List) -> Option<Vec<u64>> {
        let floor = list.confirmed.get();
        let found = self.client.get(list.key.as_bytes()).await.ok()?;
        let seen = decode_list(&list.key, found.as_ref());
        list.check_read(&seen, floor);
        Self::count(&self.lists.done);
        Some(seen)
    }

    async fn append_in_function(&self, first: Rc<List>) {
        let second = Some(self.lists.pick(&self.rng)).filter(|second| second.key != first.key);
        let appends: Vec<_> =
            [first].into_iter().chain(second).map(|list| (list, self.lists.next())).collect();
        let record =
            |outcome| appends.iter().for_each(|(list, element)| list.record_outcome(*element, outcome));
        record(Outcome::Pending);
        let (appends, work) = (&appends, Duration::from_millis(self.rng.between(0, PAUSE_MS)));
        let committed = self.client.txn(|txn| async move {
            let floors: Vec<usize> = appends.iter().map(|(list, _)| list.confirmed.get()).collect();
            let mut written = Vec::new();
            for ((list, element), floor) in appends.iter().zip(floors) {
                let mut elements = decode_list(&list.key, txn.get(list.key.as_bytes()).await?.as_ref());
                list.check_read(&elements, floor);
                elements.push(*element);
                txn.put(list.key.as_bytes(), encode_list(&elements))?;
                written.push(elements);
            }
            sleep(work).await;
            Ok::<_, Error>(written)
        });
        match committed.await {
            Ok(written) => {
                record(Outcome::Done);
                appends.iter().zip(written).for_each(|((list, _), elements)| list.check_read(&elements, 0));
                Self::count(&self.lists.done);
            }
            Err(error) if error.outcome() == ErrorOutcome::Unknown => Self::count(&self.lists.unknown),
            Err(_) => record(Outcome::Failed),
        }
    }

    async fn append(&self, list: &List) {
        let Some(before) = self.read(list).await else { return };
        let element = self.lists.next();
        list.record_outcome(element, Outcome::Pending);
        let mut after = before.clone();
        after.push(element);
        let expected = match before.is_empty() {
            true => Expected::Absent,
            false => Expected::Value(encode_list(&before).into()),
        };
        let floor = list.confirmed.get();
        match self.client.cas(list.key.as_bytes(), expected, encode_list(&after)).await {
            Ok(Cas::Done { .. }) => {
                list.record_outcome(element, Outcome::Done);
                list.check_read(&after, floor);
                Self::count(&self.lists.done);
            }
            Ok(Cas::Failed { found }) => {
                list.record_outcome(element, Outcome::Failed);
                list.check_read(&decode_list(&list.key, found.as_ref()), floor);
                Self::count(&self.lists.done);
            }
            Err(error) if error.outcome() == ErrorOutcome::Unknown => Self::count(&self.lists.unknown),
            Err(_) => list.record_outcome(element, Outcome::Failed),
        }
    }
}
