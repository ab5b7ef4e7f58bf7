//! A workload for the Redis gateway, with consistency checks of the replies. Clients speak the Redis protocol
//! to the gateways of all machines, and reconnect to another when one fails.
//!
//! | check | applies to |
//! |---|---|
//! | *linearizability* | each string, counter and set member separately, including pipelined commands |
//! | *serializable* | lists that are read and appended to in a `MULTI` |
//! | *accounts* | transfers with and without `WATCH`: the total balance is the same at all times |
//! | *locks* | a lock implemented by scripts, with a fencing token: [`locks`] |
//! | *queues* | blocking pops: no element is delivered to two clients: [`queues`] |
//!
//! An `UNCERTAIN` reply, or no reply, means that the outcome is unknown. Any other error means that the
//! command has not taken effect and never will.

mod locks;
mod queues;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use locks::LockHistory;
use nodenomad_model::reports::history_checker::{
    self, Action, CasOutcome, Operation, Transaction, check_transactions,
};
use nodenomad_net::rng::Rng;
use nodenomad_simulation::World;
use nodenomad_simulation::resp::{RedisGateways, RespConnection, RespReply, split_args};
use queues::QueueHistory;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::register_workload::check_histories;
use crate::totals;

/// Number of clients.
const CLIENTS: u32 = 6;
/// First letters of the keys, which spread them over all shards.
const LETTERS: [&str; 6] = ["b", "f", "j", "n", "s", "w"];
/// The initial balance of each account.
const INITIAL_BALANCE: i64 = 100;
/// Maximum number of pipelined commands.
const PIPELINE_MAX: u64 = 4;
/// Maximum pause between a client's operations, in milliseconds.
const PAUSE_MS: u64 = 60;
/// The pause between attempts to connect to a gateway.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long the workload runs to expose the planted bug.
const PLANTED_BUG_DURATION: Duration = Duration::from_secs(20);

/// The state shared by all clients of the workload.
pub struct RedisWorkload {
    world: Rc<World>,
    gateways: Rc<RedisGateways>,
    begin: Instant,
    stop: Cell<bool>,
    next: Cell<u64>,
    done: Cell<usize>,
    unknown: Cell<u64>,
    histories: RefCell<BTreeMap<String, Vec<Operation>>>,
    transactions: RefCell<Vec<Transaction>>,
    locks: LockHistory,
    queues: QueueHistory,
}

struct Worker {
    workload: Rc<RedisWorkload>,
    number: u32,
    rng: Rng,
    connection: Option<RespConnection>,
}

/// A single-key command, and how to interpret its reply.
struct KeyCommand {
    /// The name of the history in which the command is checked.
    name: String,
    args: Vec<String>,
    read: Box<dyn Fn(&RespReply) -> Action>,
    /// The action that may have taken effect if the outcome is unknown.
    unknown: Option<Action>,
}

impl RedisWorkload {
    /// Creates the accounts and starts the clients.
    pub async fn start(world: &Rc<World>) -> (Rc<RedisWorkload>, Vec<JoinHandle<()>>) {
        let workload = Rc::new(RedisWorkload {
            world: world.clone(),
            gateways: RedisGateways::new(world),
            begin: Instant::now(),
            stop: Cell::new(false),
            next: Cell::new(0),
            done: Cell::new(0),
            unknown: Cell::new(0),
            histories: RefCell::default(),
            transactions: RefCell::default(),
            locks: LockHistory::default(),
            queues: QueueHistory::default(),
        });
        let all = LETTERS.map(|letter| format!("{} {INITIAL_BALANCE}", account(letter)));
        workload.worker(u32::MAX).retry_until_ok(&format!("MSET {}", all.join(" "))).await;
        let tasks =
            (0..CLIENTS).map(|number| tokio::task::spawn_local(workload.worker(number).run())).collect();
        (workload, tasks)
    }

    /// Stops the clients, reads everything once more, and checks the histories.
    pub async fn stop(self: &Rc<Self>, tasks: Vec<JoinHandle<()>>) -> totals::RunStats {
        self.stop.set(true);
        for one in tasks {
            one.await.expect("clients do not panic");
        }
        let mut last = self.worker(u32::MAX);
        while last.check_total().await.is_none() {}
        while last.transaction(&LETTERS, 0).await.is_none() {}
        let names: Vec<String> = self.histories.borrow().keys().cloned().collect();
        for name in &names {
            let reading =
                || name.split_once(' ').map_or_else(|| get(name), |(set, member)| is_member(set, member));
            while !last.execute(vec![reading()]).await {}
        }
        last.check_log().await;
        last.check_queues().await;
        if let Err(anomaly) = check_transactions(&self.transactions.borrow()) {
            panic!("serializable: {anomaly:?}");
        }
        let (_, undecided) = check_histories(&self.histories.borrow());
        let (operations, unknown) = (self.done.get(), self.unknown.get());
        totals::RunStats { operations, unknown, undecided, ..totals::RunStats::default() }
    }

    fn worker(self: &Rc<Self>, number: u32) -> Worker {
        Worker { workload: self.clone(), number, rng: self.world.rng.fork(), connection: None }
    }

    fn now(&self) -> u64 {
        self.begin.elapsed().as_nanos() as u64
    }

    /// Returns a number that has not been used before.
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

fn number(response: &RespReply) -> Option<u64> {
    match response {
        RespReply::Bulk(found) => {
            found.as_ref().map(|text| std::str::from_utf8(text).unwrap().parse().unwrap())
        }
        other => panic!("expected a number or nil, not {other:?}"),
    }
}

fn integer(response: &RespReply) -> i64 {
    let RespReply::Integer(number) = response else { panic!("expected an integer, not {response:?}") };
    *number
}

fn numbers(response: &RespReply) -> Vec<u64> {
    let RespReply::Array(Some(all)) = response else { panic!("expected an array, not {response:?}") };
    all.iter().filter_map(number).collect()
}

fn get(name: &str) -> KeyCommand {
    let read = Box::new(|response: &RespReply| Action::Get { found: number(response) });
    KeyCommand { name: name.to_owned(), args: split_args(&format!("GET {name}")), read, unknown: None }
}

/// A set member is modelled as a key that holds 1 while the member is in the set.
fn is_member(set: &str, member: &str) -> KeyCommand {
    let read = Box::new(|response: &RespReply| Action::Get { found: (integer(response) == 1).then_some(1) });
    let args = split_args(&format!("SISMEMBER {set} {member}"));
    KeyCommand { name: format!("{set} {member}"), args, read, unknown: None }
}

/// Returns true if the error means that the outcome is unknown, and false if the command had no effect.
fn is_unknown(error: &str) -> bool {
    // The last prefix is that of a script that timed out waiting for the cluster.
    let is_definite =
        ["LOADING ", "TRYAGAIN ", "UNAVAILABLE ", "OOM ", "ERR the script exceeded its compute limit "];
    let is_definite = is_definite.iter().any(|begin| error.starts_with(begin));
    assert!(is_definite || error.starts_with("UNCERTAIN "), "unexpected error from the gateway: {error}");
    !is_definite
}

impl Worker {
    async fn run(mut self) {
        while !self.workload.stop.get() {
            match self.rng.between(0, 100) {
                0..45 => {
                    let count =
                        if self.rng.between(0, 4) == 0 { self.rng.between(2, PIPELINE_MAX + 1) } else { 1 };
                    let all = (0..count).map(|_| self.random_command()).collect();
                    self.execute(all).await;
                }
                45..65 => {
                    let (letters, appends) = (self.random_letters(), self.rng.between(0, 3) as usize);
                    self.transaction(&letters, appends).await;
                }
                65..80 => _ = self.transfer().await,
                80..84 => _ = self.check_total().await,
                84..88 => self.push().await,
                88..92 => self.blocking_pop().await,
                _ => _ = self.hold_lock().await,
            }
            sleep(Duration::from_millis(self.rng.between(0, PAUSE_MS))).await;
        }
    }

    /// Returns at least two random letters.
    fn random_letters(&self) -> Vec<&'static str> {
        let (first, count) = (self.rng.between(0, 6) as usize, self.rng.between(2, 5) as usize);
        (first..first + count).map(|n| LETTERS[n % LETTERS.len()]).collect()
    }

    fn letter(&self) -> &'static str {
        LETTERS[self.rng.between(0, LETTERS.len() as u64) as usize]
    }

    /// Returns the connection, connecting to any available gateway if needed. Occasionally reconnects at
    /// random.
    async fn connection(&mut self) -> &mut RespConnection {
        if self.rng.between(0, 20) == 0 {
            self.connection = None;
        }
        while self.connection.is_none() {
            let n = self.rng.between(0, self.workload.world.count() as u64) as usize;
            self.connection = self.workload.gateways.connect(n).await;
            if self.connection.is_none() {
                sleep(RETRY_INTERVAL).await;
            }
        }
        self.connection.as_mut().expect("just opened")
    }

    /// Pipelines commands, connecting first if needed. Drops the connection if there is no reply.
    async fn send(&mut self, commands: &[Vec<String>]) -> Option<Vec<RespReply>> {
        self.connection().await;
        self.send_on_current(commands).await
    }

    /// Pipelines commands on the current connection. Returns `None` if that connection has closed.
    async fn send_on_current(&mut self, commands: &[Vec<String>]) -> Option<Vec<RespReply>> {
        let response = self.connection.as_mut()?.pipeline(commands).await;
        self.workload.world.trace.note(&format!("redis {} {commands:?}: {response:?}", self.number));
        match &response {
            Some(_) => self.workload.done.set(self.workload.done.get() + commands.len()),
            None => self.connection = None,
        }
        response
    }

    /// Retries a command until it succeeds. The command may take effect more than once.
    async fn retry_until_ok(&mut self, command: &str) -> RespReply {
        loop {
            match self.send(&[split_args(command)]).await.map(|mut response| response.remove(0)) {
                None => {}
                Some(RespReply::Error(error)) => _ = is_unknown(&error),
                Some(response) => return response,
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn random_command(&self) -> KeyCommand {
        let (letter, value) = (self.letter(), self.workload.next());
        let register = format!("{letter}/register");
        let set = |name: String, args: Vec<String>, read: Box<dyn Fn(&RespReply) -> Action>, unknown| {
            KeyCommand { name, args, read, unknown: Some(unknown) }
        };
        let swap = move |response| Action::Cas { expected: None, value, told: response };
        match self.rng.between(0, 10) {
            0..2 => get(&register),
            2..4 => {
                let (put, command) = (Action::Put { value }, format!("SET {register} {value}"));
                set(register, split_args(&command), Box::new(move |_| put), put)
            }
            4 => {
                let command = split_args(&format!("SET {register} {value} NX GET"));
                let read = move |response: &RespReply| match number(response) {
                    None => swap(CasOutcome::Done),
                    found => swap(CasOutcome::Failed { found }),
                };
                set(register, command, Box::new(read), swap(CasOutcome::Unknown))
            }
            5 => {
                let read = |response: &RespReply| Action::Delete { existed: Some(integer(response) == 1) };
                let command = split_args(&format!("DEL {register}"));
                set(register, command, Box::new(read), Action::Delete { existed: None })
            }
            6..8 => {
                let (counter, by) = (format!("{letter}/counter"), 1 + (value % 3) as i64);
                let command = split_args(&format!("INCRBY {counter} {by}"));
                let read = move |response: &RespReply| Action::Incr { by, sum: Some(integer(response)) };
                set(counter, command, Box::new(read), Action::Incr { by, sum: None })
            }
            _ => self.random_set_command(&format!("{letter}/set"), value % 3),
        }
    }

    fn random_set_command(&self, set: &str, member: u64) -> KeyCommand {
        let name = format!("{set} {member}");
        let swap = |response| Action::Cas { expected: None, value: 1, told: response };
        match self.rng.between(0, 3) {
            0 => is_member(set, &member.to_string()),
            1 => {
                let read = move |response: &RespReply| match integer(response) {
                    1 => swap(CasOutcome::Done),
                    _ => swap(CasOutcome::Failed { found: Some(1) }),
                };
                let (words, unknown) = (split_args(&format!("SADD {name}")), Some(swap(CasOutcome::Unknown)));
                KeyCommand { name, args: words, read: Box::new(read), unknown }
            }
            _ => {
                let read = |response: &RespReply| Action::Delete { existed: Some(integer(response) == 1) };
                let (words, unknown) =
                    (split_args(&format!("SREM {name}")), Some(Action::Delete { existed: None }));
                KeyCommand { name, args: words, read: Box::new(read), unknown }
            }
        }
    }

    /// Pipelines single-key commands and records each result. Returns true if all of them succeeded.
    async fn execute(&mut self, all: Vec<KeyCommand>) -> bool {
        let (begin, commands) =
            (self.workload.now(), all.iter().map(|one| one.args.clone()).collect::<Vec<_>>());
        let response = self.send(&commands).await;
        let now = self.workload.now();
        let mut is_done = true;
        for (n, one) in all.into_iter().enumerate() {
            let (action, end) = match response.as_ref().map(|response| &response[n]) {
                Some(RespReply::Error(error)) if !is_unknown(error) => (None, None),
                Some(RespReply::Error(_)) | None => (one.unknown, None),
                Some(response) => (Some((one.read)(response)), Some(now)),
            };
            is_done &= end.is_some();
            let Some(action) = action else { continue };
            self.workload.unknown.set(self.workload.unknown.get() + u64::from(end.is_none()));
            let operation = Operation { client: self.number, begin, end, action };
            self.workload.histories.borrow_mut().entry(one.name).or_default().push(operation);
        }
        is_done
    }

    /// In one `MULTI`, reads the lists and appends to the first `appends` of them. Returns `None` if the
    /// transaction failed or its outcome is unknown.
    async fn transaction(&mut self, letters: &[&str], appends: usize) -> Option<()> {
        let begin = self.workload.now();
        let appends: Vec<_> =
            letters.iter().take(appends).map(|letter| (*letter, self.workload.next())).collect();
        let mut commands = vec![split_args("MULTI")];
        commands.extend(letters.iter().map(|letter| split_args(&format!("LRANGE {} 0 -1", list(letter)))));
        commands.extend(appends.iter().map(|(letter, n)| split_args(&format!("RPUSH {} {n}", list(letter)))));
        commands.push(split_args("EXEC"));
        let response = self.send(&commands).await.and_then(|mut response| response.pop());
        let (outcome, replies) = match response {
            Some(RespReply::Array(Some(replies))) => (history_checker::Outcome::Committed, replies),
            Some(RespReply::Error(error)) if !is_unknown(&error) => {
                (history_checker::Outcome::Aborted, Vec::new())
            }
            Some(RespReply::Error(_)) | None => (history_checker::Outcome::Unknown, Vec::new()),
            Some(other) => panic!("unexpected reply to EXEC: {other:?}"),
        };
        let name = |letter: &str| u64::from(letter.as_bytes()[0]);
        let is_known = outcome != history_checker::Outcome::Unknown;
        // A transaction with an unknown outcome may still take effect later.
        let end = if is_known { self.workload.now() } else { u64::MAX };
        let reads =
            letters.iter().zip(&replies).map(|(letter, reply)| (name(letter), numbers(reply))).collect();
        let appends = appends.into_iter().map(|(letter, n)| (name(letter), n)).collect();
        self.workload.transactions.borrow_mut().push(Transaction { begin, end, outcome, reads, appends });
        (outcome == history_checker::Outcome::Committed).then_some(())
    }

    /// Checks the total balance. Returns `None` if the balances cannot be read.
    async fn check_total(&mut self) -> Option<()> {
        let names = LETTERS.map(account).join(" ");
        let response = self.send(&[split_args(&format!("MGET {names}"))]).await?.remove(0);
        if matches!(response, RespReply::Error(_)) {
            return None;
        }
        let all = numbers(&response);
        assert_eq!(
            all.iter().sum::<u64>() as i64,
            INITIAL_BALANCE * LETTERS.len() as i64,
            "accounts: the balances are {all:?}"
        );
        Some(())
    }

    /// Transfers money between two accounts, up to the payer's balance. Returns `None` if the transfer failed
    /// or its outcome is unknown.
    async fn transfer(&mut self) -> Option<()> {
        let letters = self.random_letters();
        let (from, to) = (account(letters[0]), account(letters[1]));
        // `WATCH` applies to one connection, so all commands must use the same one.
        self.connection().await;
        let response = self.send_on_current(&[split_args(&format!("WATCH {from} {to}"))]).await?;
        if response != [RespReply::Status("OK".to_owned())] {
            return None;
        }
        let found = self
            .send_on_current(&[split_args(&format!("GET {from}")), split_args(&format!("GET {to}"))])
            .await?;
        if found.iter().any(|response| matches!(response, RespReply::Error(_))) {
            self.send_on_current(&[split_args("UNWATCH")]).await?;
            return None;
        }
        let (from_balance, to_balance) = (number(&found[0])?, number(&found[1])?);
        let amount = from_balance.min(1 + self.rng.between(0, 5));
        let set = |name, value| split_args(&format!("SET {name} {value}"));
        let payment = [
            split_args("MULTI"),
            set(from, from_balance - amount),
            set(to, to_balance + amount),
            split_args("EXEC"),
        ];
        self.send_on_current(&payment).await.map(|_| ())
    }
}

/// A scenario for a planted bug: runs the workload without any faults.
pub fn transfers(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        world.start_cluster(3).await;
        let (workload, tasks) = RedisWorkload::start(&world).await;
        sleep(PLANTED_BUG_DURATION).await;
        workload.stop(tasks).await;
    })
}
