//! Clients of the Redis door, and whether what they were told can be true. They speak the protocol to the doors of all
//! machines, and come to another when one dies.
//!
//! | judged | how |
//! |---|---|
//! | *linearizability* | strings, counters and members of sets, each by itself, also where several commands are sent together |
//! | *serializable* | lists that are read and appended to in a `MULTI` |
//! | *accounts* | transfers with `WATCH` and without: together they hold the same at each moment |
//! | *locks* | a lock by script with a fencing number: [`locks`] |
//! | *queues* | whoever waits for something gets what nobody else gets: [`queues`] |
//!
//! An answer `UNCERTAIN`, or none, means that nobody knows; any other error that nothing has happened and nothing will.

mod locks;
mod queues;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use nodenomad_model::history::{self, Action, Operation, Swapped, Transaction, judge_transactions};
use nodenomad_net::chance::Chance;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::totals;
use crate::work::judge_each;
use locks::Locks;
use nodenomad_simulation::World;
use nodenomad_simulation::resp::{Doors, Line, Told, words};
use queues::Queues;

/// Clients at work.
const HANDS: u32 = 6;
/// First letters of keys, over all shards.
const LETTERS: [&str; 6] = ["b", "f", "j", "n", "s", "w"];
/// What each account holds at first.
const EACH: i64 = 100;
/// Commands that are sent together, at most.
const TOGETHER: u64 = 4;
/// The longest pause of a client, milliseconds.
const PAUSE_MS: u64 = 60;
/// From one attempt to find an open door to the next.
const KNOCK_EVERY: Duration = Duration::from_millis(50);
/// How long the planted bug has to show.
const ENOUGH: Duration = Duration::from_secs(20);

/// What all of them have been told.
pub struct RedisWork {
    world: Rc<World>,
    doors: Rc<Doors>,
    begin: Instant,
    stop: Cell<bool>,
    next: Cell<u64>,
    done: Cell<usize>,
    unknown: Cell<u64>,
    histories: RefCell<BTreeMap<String, Vec<Operation>>>,
    transactions: RefCell<Vec<Transaction>>,
    locks: Locks,
    queues: Queues,
}

struct Hand {
    work: Rc<RedisWork>,
    number: u32,
    chance: Chance,
    line: Option<Line>,
}

/// A command about one key, and what its reply says of that.
struct Single {
    /// By which it is judged.
    name: String,
    words: Vec<String>,
    read: Box<dyn Fn(&Told) -> Action>,
    /// What may have happened if nobody knows.
    unknown: Option<Action>,
}

impl RedisWork {
    /// Opens the accounts and puts clients to work.
    pub async fn start(world: &Rc<World>) -> (Rc<RedisWork>, Vec<JoinHandle<()>>) {
        let work = Rc::new(RedisWork {
            world: world.clone(),
            doors: Doors::new(world),
            begin: Instant::now(),
            stop: Cell::new(false),
            next: Cell::new(0),
            done: Cell::new(0),
            unknown: Cell::new(0),
            histories: RefCell::default(),
            transactions: RefCell::default(),
            locks: Locks::default(),
            queues: Queues::default(),
        });
        let all = LETTERS.map(|letter| format!("{} {EACH}", account(letter)));
        work.hand(u32::MAX).surely(&format!("MSET {}", all.join(" "))).await;
        let working = (0..HANDS).map(|number| tokio::task::spawn_local(work.hand(number).run())).collect();
        (work, working)
    }

    /// Ends the work, reads everything once more and judges it.
    pub async fn stop(self: &Rc<Self>, working: Vec<JoinHandle<()>>) -> totals::Told {
        self.stop.set(true);
        for one in working {
            one.await.expect("clients do not panic");
        }
        let mut last = self.hand(u32::MAX);
        while last.add_up().await.is_none() {}
        while last.transaction(&LETTERS, 0).await.is_none() {}
        let names: Vec<String> = self.histories.borrow().keys().cloned().collect();
        for name in &names {
            let reading =
                || name.split_once(' ').map_or_else(|| get(name), |(set, member)| is_member(set, member));
            while !last.carry_out(vec![reading()]).await {}
        }
        last.check_log().await;
        last.check_queues().await;
        if let Err(anomaly) = judge_transactions(&self.transactions.borrow()) {
            panic!("serializable: {anomaly:?}");
        }
        let (_, undecided) = judge_each(&self.histories.borrow());
        let (operations, unknown) = (self.done.get(), self.unknown.get());
        totals::Told { operations, unknown, undecided, ..totals::Told::default() }
    }

    fn hand(self: &Rc<Self>, number: u32) -> Hand {
        Hand { work: self.clone(), number, chance: self.world.chance.fork(), line: None }
    }

    fn now(&self) -> u64 {
        self.begin.elapsed().as_nanos() as u64
    }

    /// A number that was not there before.
    fn next(&self) -> u64 {
        self.next.set(self.next.get() + 1);
        self.next.get()
    }
}

fn account(letter: &str) -> String {
    format!("{letter}/balance")
}

fn list(letter: &str) -> String {
    format!("{letter}/pushed")
}

fn number(told: &Told) -> Option<u64> {
    match told {
        Told::Bulk(found) => found.as_ref().map(|text| std::str::from_utf8(text).unwrap().parse().unwrap()),
        other => panic!("a number or nothing was asked for, not {other:?}"),
    }
}

fn integer(told: &Told) -> i64 {
    let Told::Integer(number) = told else { panic!("an integer was asked for, not {told:?}") };
    *number
}

fn numbers(told: &Told) -> Vec<u64> {
    let Told::Array(Some(all)) = told else { panic!("an array was asked for, not {told:?}") };
    all.iter().filter_map(number).collect()
}

fn get(name: &str) -> Single {
    let read = Box::new(|told: &Told| Action::Get { found: number(told) });
    Single { name: name.to_owned(), words: words(&format!("GET {name}")), read, unknown: None }
}

/// A member that is in a set is a key that holds 1.
fn is_member(set: &str, member: &str) -> Single {
    let read = Box::new(|told: &Told| Action::Get { found: (integer(told) == 1).then_some(1) });
    let words = words(&format!("SISMEMBER {set} {member}"));
    Single { name: format!("{set} {member}"), words, read, unknown: None }
}

/// True if nobody knows what became of a command; false if nothing did.
fn is_unknown(error: &str) -> bool {
    // The last: a script that the cluster did not answer.
    let is_told = ["LOADING ", "TRYAGAIN ", "UNAVAILABLE ", "OOM ", "ERR the script has computed "];
    let is_told = is_told.iter().any(|begin| error.starts_with(begin));
    assert!(is_told || error.starts_with("UNCERTAIN "), "the door answers {error}");
    !is_told
}

impl Hand {
    async fn run(mut self) {
        while !self.work.stop.get() {
            match self.chance.between(0, 100) {
                0..45 => {
                    let count =
                        if self.chance.between(0, 4) == 0 { self.chance.between(2, TOGETHER + 1) } else { 1 };
                    let all = (0..count).map(|_| self.draw_single()).collect();
                    self.carry_out(all).await;
                }
                45..65 => {
                    let (letters, appends) = (self.some_letters(), self.chance.between(0, 3) as usize);
                    self.transaction(&letters, appends).await;
                }
                65..80 => _ = self.transfer().await,
                80..84 => _ = self.add_up().await,
                84..88 => self.push().await,
                88..92 => self.wait_and_take().await,
                _ => _ = self.hold_lock().await,
            }
            sleep(Duration::from_millis(self.chance.between(0, PAUSE_MS))).await;
        }
    }

    /// Drawn ones, at least two.
    fn some_letters(&self) -> Vec<&'static str> {
        let (first, count) = (self.chance.between(0, 6) as usize, self.chance.between(2, 5) as usize);
        (first..first + count).map(|n| LETTERS[n % LETTERS.len()]).collect()
    }

    fn letter(&self) -> &'static str {
        LETTERS[self.chance.between(0, LETTERS.len() as u64) as usize]
    }

    /// The connection, at any open door; now and then a new one.
    async fn line(&mut self) -> &mut Line {
        if self.chance.between(0, 20) == 0 {
            self.line = None;
        }
        while self.line.is_none() {
            let n = self.chance.between(0, self.work.world.count() as u64) as usize;
            self.line = self.work.doors.come(n).await;
            if self.line.is_none() {
                sleep(KNOCK_EVERY).await;
            }
        }
        self.line.as_mut().expect("just opened")
    }

    /// Sends commands together over a new or the same connection, which ends if there is no answer.
    async fn ask(&mut self, commands: &[Vec<String>]) -> Option<Vec<Told>> {
        self.line().await;
        self.ask_on(commands).await
    }

    /// The same over the connection that there is: `None` if it has ended.
    async fn ask_on(&mut self, commands: &[Vec<String>]) -> Option<Vec<Told>> {
        let told = self.line.as_mut()?.ask(commands).await;
        self.work.world.trace.note(&format!("redis {} {commands:?}: {told:?}", self.number));
        match &told {
            Some(_) => self.work.done.set(self.work.done.get() + commands.len()),
            None => self.line = None,
        }
        told
    }

    /// Asks until it is done. What is asked may happen several times.
    async fn surely(&mut self, command: &str) -> Told {
        loop {
            match self.ask(&[words(command)]).await.map(|mut told| told.remove(0)) {
                None => {}
                Some(Told::Error(error)) => _ = is_unknown(&error),
                Some(told) => return told,
            }
            sleep(KNOCK_EVERY).await;
        }
    }

    fn draw_single(&self) -> Single {
        let (letter, value) = (self.letter(), self.work.next());
        let register = format!("{letter}/register");
        let set = |name: String, words: Vec<String>, read: Box<dyn Fn(&Told) -> Action>, unknown| Single {
            name,
            words,
            read,
            unknown: Some(unknown),
        };
        let swap = move |told| Action::Cas { expected: None, value, told };
        match self.chance.between(0, 10) {
            0..2 => get(&register),
            2..4 => {
                let (put, command) = (Action::Put { value }, format!("SET {register} {value}"));
                set(register, words(&command), Box::new(move |_| put), put)
            }
            4 => {
                let command = words(&format!("SET {register} {value} NX GET"));
                let read = move |told: &Told| match number(told) {
                    None => swap(Swapped::Done),
                    found => swap(Swapped::Failed { found }),
                };
                set(register, command, Box::new(read), swap(Swapped::Unknown))
            }
            5 => {
                let read = |told: &Told| Action::Delete { existed: Some(integer(told) == 1) };
                let command = words(&format!("DEL {register}"));
                set(register, command, Box::new(read), Action::Delete { existed: None })
            }
            6..8 => {
                let (counter, by) = (format!("{letter}/counter"), 1 + (value % 3) as i64);
                let command = words(&format!("INCRBY {counter} {by}"));
                let read = move |told: &Told| Action::Incr { by, sum: Some(integer(told)) };
                set(counter, command, Box::new(read), Action::Incr { by, sum: None })
            }
            _ => self.draw_member(&format!("{letter}/set"), value % 3),
        }
    }

    fn draw_member(&self, set: &str, member: u64) -> Single {
        let name = format!("{set} {member}");
        let swap = |told| Action::Cas { expected: None, value: 1, told };
        match self.chance.between(0, 3) {
            0 => is_member(set, &member.to_string()),
            1 => {
                let read = move |told: &Told| match integer(told) {
                    1 => swap(Swapped::Done),
                    _ => swap(Swapped::Failed { found: Some(1) }),
                };
                let (words, unknown) = (words(&format!("SADD {name}")), Some(swap(Swapped::Unknown)));
                Single { name, words, read: Box::new(read), unknown }
            }
            _ => {
                let read = |told: &Told| Action::Delete { existed: Some(integer(told) == 1) };
                let (words, unknown) =
                    (words(&format!("SREM {name}")), Some(Action::Delete { existed: None }));
                Single { name, words, read: Box::new(read), unknown }
            }
        }
    }

    /// Sends single commands together, and notes what each is told. True if each has happened.
    async fn carry_out(&mut self, all: Vec<Single>) -> bool {
        let (begin, commands) =
            (self.work.now(), all.iter().map(|one| one.words.clone()).collect::<Vec<_>>());
        let told = self.ask(&commands).await;
        let now = self.work.now();
        let mut is_done = true;
        for (n, one) in all.into_iter().enumerate() {
            let (action, end) = match told.as_ref().map(|told| &told[n]) {
                Some(Told::Error(error)) if !is_unknown(error) => (None, None),
                Some(Told::Error(_)) | None => (one.unknown, None),
                Some(told) => (Some((one.read)(told)), Some(now)),
            };
            is_done &= end.is_some();
            let Some(action) = action else { continue };
            self.work.unknown.set(self.work.unknown.get() + u64::from(end.is_none()));
            let operation = Operation { client: self.number, begin, end, action };
            self.work.histories.borrow_mut().entry(one.name).or_default().push(operation);
        }
        is_done
    }

    /// Reads lists and appends to the first of them, in a `MULTI`. `None`: that has not happened, or nobody knows.
    async fn transaction(&mut self, letters: &[&str], appends: usize) -> Option<()> {
        let begin = self.work.now();
        let appends: Vec<_> =
            letters.iter().take(appends).map(|letter| (*letter, self.work.next())).collect();
        let mut commands = vec![words("MULTI")];
        commands.extend(letters.iter().map(|letter| words(&format!("LRANGE {} 0 -1", list(letter)))));
        commands.extend(appends.iter().map(|(letter, n)| words(&format!("RPUSH {} {n}", list(letter)))));
        commands.push(words("EXEC"));
        let told = self.ask(&commands).await.and_then(|mut told| told.pop());
        let (outcome, replies) = match told {
            Some(Told::Array(Some(replies))) => (history::Outcome::Committed, replies),
            Some(Told::Error(error)) if !is_unknown(&error) => (history::Outcome::Aborted, Vec::new()),
            Some(Told::Error(_)) | None => (history::Outcome::Unknown, Vec::new()),
            Some(other) => panic!("EXEC answers {other:?}"),
        };
        let name = |letter: &str| u64::from(letter.as_bytes()[0]);
        let is_known = outcome != history::Outcome::Unknown;
        // What nobody knows may yet happen.
        let end = if is_known { self.work.now() } else { u64::MAX };
        let reads =
            letters.iter().zip(&replies).map(|(letter, reply)| (name(letter), numbers(reply))).collect();
        let appends = appends.into_iter().map(|(letter, n)| (name(letter), n)).collect();
        self.work.transactions.borrow_mut().push(Transaction { begin, end, outcome, reads, appends });
        (outcome == history::Outcome::Committed).then_some(())
    }

    /// `None`: nobody says what there is.
    async fn add_up(&mut self) -> Option<()> {
        let names = LETTERS.map(account).join(" ");
        let told = self.ask(&[words(&format!("MGET {names}"))]).await?.remove(0);
        if matches!(told, Told::Error(_)) {
            return None;
        }
        let all = numbers(&told);
        assert_eq!(
            all.iter().sum::<u64>() as i64,
            EACH * LETTERS.len() as i64,
            "accounts: they hold {all:?}"
        );
        Some(())
    }

    /// One account pays another, if it has anything. `None`: it came to nothing, or nobody knows.
    async fn transfer(&mut self) -> Option<()> {
        let letters = self.some_letters();
        let (from, to) = (account(letters[0]), account(letters[1]));
        // The watch is that of one connection.
        self.line().await;
        let told = self.ask_on(&[words(&format!("WATCH {from} {to}"))]).await?;
        if told != [Told::Status("OK".to_owned())] {
            return None;
        }
        let found = self.ask_on(&[words(&format!("GET {from}")), words(&format!("GET {to}"))]).await?;
        if found.iter().any(|told| matches!(told, Told::Error(_))) {
            self.ask_on(&[words("UNWATCH")]).await?;
            return None;
        }
        let (rich, poor) = (number(&found[0])?, number(&found[1])?);
        let amount = rich.min(1 + self.chance.between(0, 5));
        let set = |name, value| words(&format!("SET {name} {value}"));
        let pays = [words("MULTI"), set(from, rich - amount), set(to, poor + amount), words("EXEC")];
        self.ask_on(&pays).await.map(|_| ())
    }
}

/// For a planted bug: nothing goes wrong but that.
pub fn transfers(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        world.whole(3).await;
        let (work, working) = RedisWork::start(&world).await;
        sleep(ENOUGH).await;
        work.stop(working).await;
    })
}
