//! The audit log: who was refused, who signed in, and who has ordered what; a JSON object a line, in `audit/` of
//! the node's data directory.
//!
//! Each node writes down what it was asked itself. A line has when, who by what his connection has proved, from
//! where, what he wanted in words, and what came of it. Of what was written or set there is nothing, nor of keys:
//! names only, of users, roles, nodes, shards and settings.
//!
//! Orders that were carried out, or may have been, are all there. What somebody was refused, and that he signed in,
//! comes in floods: that is listed up to a bound a minute, the rest is counted, and a line says how many
//! ([`floods`]).
//!
//! ## Invariants and what guards each
//!
//! - Nobody waits for the log, and a disk that is full or fails harms nothing but it; the next line that finds its
//!   way says how many did not: guarded by `tests::what_finds_no_way_is_counted_and_told`.
//! - It takes a bounded room: guarded by `files::tests::the_oldest_file_goes`.
//! - A flood leaves room for everybody else: guarded by `floods::tests::one_asker_leaves_room_for_others`.
//!
//! Relies on whoever notes something to name nothing else. Does not: decide anything, or travel: `nomad audit` asks
//! every node.

pub mod files;
pub mod floods;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use serde::Serialize;
use tokio::sync::oneshot;

use nodenomad_model::access::directory::key_id;
use nodenomad_model::id::NodeId;
use nodenomad_net::exec::{Exec, Queue};
use nodenomad_net::transport::{Connection, Peer};

use super::clock::Clock;
use super::disk::Disk;
use files::Files;
use floods::{Floods, PERIOD};

/// Lines that wait to be written; more are lost.
pub const QUEUE_MAX: usize = 1024;
/// Lines told at a time.
pub const TOLD_MAX: usize = 1000;
/// How long a node that stops waits for the last lines.
const CLOSE_LIMIT: Duration = Duration::from_secs(1);
/// Longest account of what somebody wanted, in characters.
const WHAT_MAX_CHARS: usize = 160;

/// What somebody is told, and written down, whose request may have been carried out or not.
const UNKNOWN: &str = "unknown";

/// Who asks, as his connection has proved it.
#[derive(Clone, Debug)]
pub struct Asker {
    who: String,
    /// By what he is known.
    credential: Option<String>,
    address: String,
    is_stranger: bool,
}

/// What came of something.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Done,
    /// Nothing has changed. Why, in a word.
    Refused(String),
    /// Nobody can say.
    Unknown,
    /// A gateway's node has authorized the order and sent it to the leader, which records the result.
    Forwarded,
}

/// A line as it is written. Names of fields are a promise.
#[derive(Clone, Debug, Serialize)]
struct Line {
    time: String,
    node: u64,
    who: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    credential: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    address: String,
    what: String,
    result: String,
    /// The request's id, as on the lines of the node's own log.
    #[serde(skip_serializing_if = "Option::is_none")]
    request: Option<String>,
    /// How often, where that was counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    times: Option<u64>,
    /// Lines before this one that could not be written.
    #[serde(skip_serializing_if = "Option::is_none")]
    lost: Option<u64>,
}

enum Job {
    Write(Box<Line>),
    Tell(usize, oneshot::Sender<Vec<String>>),
}

/// A node's audit log. Shared.
pub struct Audit {
    node: NodeId,
    clock: Clock,
    exec: Exec,
    queue: Queue<Job>,
    floods: Mutex<Floods>,
    losses: Arc<Losses>,
}

#[derive(Default)]
struct Losses {
    all: Counter,
    /// Of these, what no line has said yet.
    untold: AtomicU64,
}

impl Losses {
    fn add(&self, lines: u64) {
        self.all.inc_by(lines);
        self.untold.fetch_add(lines, Ordering::Relaxed);
    }
}

/// Something that somebody has ordered, until it is known what came of it. Dropped before that, nobody knows.
pub struct Order {
    audit: Arc<Audit>,
    asker: Asker,
    what: String,
    request: u64,
    is_over: bool,
}

impl Audit {
    pub fn new(node: NodeId, clock: Clock, disk: Arc<dyn Disk>, exec: Exec) -> Arc<Audit> {
        let losses = Arc::<Losses>::default();
        let mut writer = Writer { files: Files::new(disk), losses: losses.clone(), is_failing: false };
        let (queue, _ended) = exec.consumer("audit", QUEUE_MAX, move |jobs| writer.work(jobs));
        Arc::new(Audit { node, clock, exec, queue, floods: Mutex::default(), losses })
    }

    /// Somebody orders something.
    pub fn ordered(self: &Arc<Audit>, asker: Asker, what: String, request: u64) -> Order {
        Order { audit: Arc::clone(self), asker, what, request, is_over: false }
    }

    /// Somebody was refused, or has signed in: what may come in floods.
    pub fn note(self: &Arc<Audit>, asker: &Asker, what: &str, outcome: &Outcome, request: Option<u64>) {
        let verdict = self.floods.lock().meet(&asker.of_flood());
        if verdict.begins {
            let audit = Arc::clone(self);
            self.exec.spawn(async move {
                tokio::time::sleep(PERIOD).await;
                audit.tell_counted();
            });
        }
        if verdict.is_listed {
            self.write(asker, what, outcome, request);
        }
    }

    /// The last lines, oldest first; all that was noted before is among them.
    pub async fn last(&self, limit: usize) -> Vec<String> {
        let (teller, told) = oneshot::channel();
        let asked = self.queue.push(Job::Tell(limit.min(TOLD_MAX), teller)).await;
        match asked {
            Ok(()) => told.await.unwrap_or_default(),
            Err(_) => Vec::new(),
        }
    }

    /// Returns once everything is written, if the disk takes it soon.
    pub async fn close(&self) {
        self.tell_counted();
        let _ = tokio::time::timeout(CLOSE_LIMIT, self.last(0)).await;
    }

    /// Lines that could not be written.
    pub fn lost(&self) -> u64 {
        self.losses.all.get()
    }

    /// Ends a time in which floods were counted.
    fn tell_counted(&self) {
        let counted = self.floods.lock().end();
        for (who, times) in counted {
            let what = "refused, or signed in, more often than is listed".to_owned();
            let line = Line { times: Some(times), ..self.line(who, what, "counted".to_owned()) };
            self.add(line);
        }
    }

    fn write(&self, asker: &Asker, what: &str, outcome: &Outcome, request: Option<u64>) {
        let result = match outcome {
            Outcome::Done => "done",
            Outcome::Refused(why) => why,
            Outcome::Unknown => UNKNOWN,
            Outcome::Forwarded => "forwarded",
        };
        // Names in it may be anything that somebody has made up.
        let plain = |c: char| if c.is_ascii_graphic() || c == ' ' { c } else { '?' };
        let what = what.chars().map(plain).take(WHAT_MAX_CHARS).collect();
        self.add(Line {
            credential: asker.credential.clone(),
            address: asker.address.clone(),
            request: request.map(|id| format!("{id:016x}")),
            ..self.line(asker.who.clone(), what, result.to_owned())
        });
    }

    fn line(&self, who: String, what: String, result: String) -> Line {
        let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(self.clock.wall_ms()));
        Line {
            time: time.to_string(),
            node: self.node.0,
            who,
            credential: None,
            address: String::new(),
            what,
            result,
            request: None,
            times: None,
            lost: None,
        }
    }

    fn add(&self, line: Line) {
        if !self.queue.offer(Job::Write(Box::new(line))) {
            self.losses.add(1);
        }
    }
}

impl Asker {
    pub fn of(connection: &dyn Connection) -> Asker {
        let peer = connection.peer();
        Asker {
            who: peer.to_string(),
            credential: connection.key_hash().map(|hash| key_id(&hash)),
            address: connection.remote_addr().to_string(),
            is_stranger: *peer == Peer::Stranger,
        }
    }

    /// Somebody at this address, HOST:PORT, who has proved nothing.
    pub fn stranger(address: &str) -> Asker {
        let who = Peer::Stranger.to_string();
        Asker { who, credential: None, address: address.to_owned(), is_stranger: true }
    }

    /// A user there; `credential`: by what he has proved it.
    pub fn user(name: &str, credential: Option<&str>, address: &str) -> Asker {
        let who = Peer::Client(name.to_owned()).to_string();
        let credential = credential.map(str::to_owned);
        Asker { who, credential, address: address.to_owned(), is_stranger: false }
    }

    /// Whose flood it would be: of who has proved nothing, that of his address.
    fn of_flood(&self) -> String {
        match self.is_stranger {
            true => {
                let host = self.address.rsplit_once(':').map_or(self.address.as_str(), |(host, _)| host);
                format!("{} at {host}", self.who)
            }
            false => self.who.clone(),
        }
    }
}

impl fmt::Display for Asker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.who)
    }
}

impl Order {
    /// This came of it. An order that surely changed nothing may be repeated at once, and counts as what comes in
    /// floods.
    pub fn end(mut self, outcome: &Outcome) {
        self.is_over = true;
        match outcome {
            Outcome::Refused(_) => self.audit.note(&self.asker, &self.what, outcome, Some(self.request)),
            _ => self.audit.write(&self.asker, &self.what, outcome, Some(self.request)),
        }
    }

    /// It was for somebody else.
    pub fn forget(mut self) {
        self.is_over = true;
    }
}

impl Drop for Order {
    fn drop(&mut self) {
        if !self.is_over {
            self.audit.write(&self.asker, &self.what, &Outcome::Unknown, Some(self.request));
        }
    }
}

/// What writes, on a thread of its own.
struct Writer {
    files: Files,
    losses: Arc<Losses>,
    is_failing: bool,
}

impl Writer {
    fn work(&mut self, jobs: &mut Vec<Job>) {
        let mut lines = Vec::new();
        for job in jobs.drain(..) {
            match job {
                Job::Write(line) => lines.push(*line),
                Job::Tell(limit, teller) => {
                    self.write(std::mem::take(&mut lines));
                    // Whoever asked may have gone.
                    let _ = teller.send(if limit == 0 { Vec::new() } else { self.files.last(limit) });
                }
            }
        }
        self.write(lines);
    }

    fn write(&mut self, mut lines: Vec<Line>) {
        let Some(first) = lines.first_mut() else { return };
        let untold = self.losses.untold.swap(0, Ordering::Relaxed);
        first.lost = (untold > 0).then_some(untold);
        let mut text = String::new();
        for line in &lines {
            text += &serde_json::to_string(line).expect("a line has a JSON form");
            text.push('\n');
        }
        match self.files.append(text.as_bytes()) {
            Ok(()) if self.is_failing => {
                tracing::info!("the audit log is written again");
                self.is_failing = false;
            }
            Ok(()) => {}
            Err(error) => {
                self.losses.untold.fetch_add(untold, Ordering::Relaxed);
                self.losses.add(lines.len() as u64);
                if !std::mem::replace(&mut self.is_failing, true) {
                    tracing::error!(%error, "the audit log cannot be written; what is missing is counted");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
