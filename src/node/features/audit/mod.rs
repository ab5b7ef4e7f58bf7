//! The audit log: records rejected requests, authentications and admin requests as JSON lines, in `audit/`
//! under the node's data directory.
//!
//! Each node records the requests that it received itself. A line holds the time, the authenticated identity
//! and address of the caller, a description of the request, and the outcome. Lines never contain keys,
//! written values or setting values. They name only users, roles, nodes, shards and settings.
//!
//! Every admin request that was executed, or may have been, is recorded. Rejections and authentications can
//! arrive in floods, so they are rate-limited: a bounded number per minute is recorded, and a summary line
//! counts the rest ([`rate_limit`]).
//!
//! ## Invariants and what guards each
//!
//! - No request waits for the audit log, and a full or failing disk affects only the log; the next line that
//!   is written reports how many lines were lost: guarded by `tests::lost_lines_are_counted_and_reported`.
//! - The log's disk use is bounded: guarded by `files::tests::rotation_deletes_the_oldest_file`.
//! - A flood from one caller does not crowd out other callers: guarded by
//!   `rate_limit::tests::one_caller_does_not_crowd_out_others`.
//!
//! Callers of this module must keep keys and values out of their descriptions. The log makes no decisions and
//! is not replicated: `nomad audit` queries every node.

pub mod files;
pub mod rate_limit;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use nodenomad_machine::clock::Clock;
use nodenomad_machine::disk::Disk;
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::access::directory::key_id;
use nodenomad_net::exec::{Exec, Queue};
use nodenomad_net::transport::{Connection, Peer};
use nodenomad_net::wire::OnBehalfOf;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use serde::Serialize;
use tokio::sync::oneshot;

use files::AuditFiles;
use rate_limit::{AuditRateLimiter, WINDOW};

/// Maximum number of lines waiting to be written. Further lines are dropped.
pub const QUEUE_MAX: usize = 1024;
/// Maximum number of lines returned by one read.
pub const READ_LINES_MAX: usize = 1000;
/// How long shutdown waits for the last lines to be written.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum length of a request's description, in characters.
const WHAT_MAX_CHARS: usize = 160;

/// The recorded result of a request that may or may not have been executed.
const UNKNOWN: &str = "unknown";

/// The sender of a request, as authenticated by its connection.
#[derive(Clone, Debug)]
pub struct AuditCaller {
    who: String,
    /// The ID of the credential that the caller authenticated with.
    credential: Option<String>,
    address: String,
    is_unauthenticated: bool,
}

/// The outcome of an audited request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuditOutcome {
    Done,
    /// The request was rejected and changed nothing. Holds the reason as one word.
    Refused(String),
    /// The request may or may not have taken effect.
    Unknown,
    /// A gateway's node authorized the request and sent it to the leader, which records the result.
    Forwarded,
}

/// One line of the audit log. The field names are a stable interface.
#[derive(Clone, Debug, Serialize)]
struct AuditLine {
    time: String,
    node: u64,
    who: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    credential: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    address: String,
    what: String,
    result: String,
    /// The request ID, as it appears in the node's regular log.
    #[serde(skip_serializing_if = "Option::is_none")]
    request: Option<String>,
    /// In a summary line, the number of suppressed events.
    #[serde(skip_serializing_if = "Option::is_none")]
    times: Option<u64>,
    /// The number of lines before this one that could not be written.
    #[serde(skip_serializing_if = "Option::is_none")]
    lost: Option<u64>,
}

enum Job {
    Write(Box<AuditLine>),
    Read(usize, oneshot::Sender<Vec<String>>),
}

/// A node's audit log, shared between tasks.
pub struct AuditLog {
    node: NodeId,
    clock: Clock,
    exec: Exec,
    queue: Queue<Job>,
    limiter: Mutex<AuditRateLimiter>,
    losses: Arc<LostLines>,
}

#[derive(Default)]
struct LostLines {
    total: Counter,
    /// Lost lines that no written line has reported yet.
    unreported: AtomicU64,
}

impl LostLines {
    fn add(&self, lines: u64) {
        self.total.inc_by(lines);
        self.unreported.fetch_add(lines, Ordering::Relaxed);
    }
}

/// An admin request whose outcome is not known yet. Dropping it records the outcome as unknown.
pub struct AuditedRequest {
    audit: Arc<AuditLog>,
    caller: AuditCaller,
    what: String,
    request: u64,
    is_finished: bool,
}

impl AuditLog {
    pub fn new(node: NodeId, clock: Clock, disk: Arc<dyn Disk>, exec: Exec) -> Arc<AuditLog> {
        let losses = Arc::<LostLines>::default();
        let mut writer =
            AuditWriter { files: AuditFiles::new(disk), losses: losses.clone(), is_failing: false };
        let (queue, _ended) = exec.consumer("audit", QUEUE_MAX, move |jobs| writer.work(jobs));
        Arc::new(AuditLog { node, clock, exec, queue, limiter: Mutex::default(), losses })
    }

    /// Starts tracking an admin request.
    pub fn begin_request(
        self: &Arc<AuditLog>,
        caller: AuditCaller,
        what: String,
        request: u64,
    ) -> AuditedRequest {
        AuditedRequest { audit: Arc::clone(self), caller, what, request, is_finished: false }
    }

    /// Records a rejection or an authentication, subject to the rate limit.
    pub fn record_limited(
        self: &Arc<AuditLog>,
        caller: &AuditCaller,
        what: &str,
        outcome: &AuditOutcome,
        request: Option<u64>,
    ) {
        let decision = self.limiter.lock().admit(&caller.rate_limit_key());
        if decision.starts_window {
            let audit = Arc::clone(self);
            self.exec.spawn(async move {
                tokio::time::sleep(WINDOW).await;
                audit.write_summaries();
            });
        }
        if decision.is_listed {
            self.write(caller, what, outcome, request);
        }
    }

    /// Returns the last lines, oldest first. Lines recorded before the call are written first.
    pub async fn last(&self, limit: usize) -> Vec<String> {
        let (sender, receiver) = oneshot::channel();
        let queued = self.queue.push(Job::Read(limit.min(READ_LINES_MAX), sender)).await;
        match queued {
            Ok(()) => receiver.await.unwrap_or_default(),
            Err(_) => Vec::new(),
        }
    }

    /// Waits until all lines are written, or until a short timeout.
    pub async fn close(&self) {
        self.write_summaries();
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.last(0)).await;
    }

    /// The number of lines that could not be written.
    pub fn lost(&self) -> u64 {
        self.losses.total.get()
    }

    /// Ends the rate-limit period, and writes a summary line for each caller that had events suppressed.
    fn write_summaries(&self) {
        let counted = self.limiter.lock().end_window();
        for (who, times) in counted {
            let what = "refused, or signed in, more often than is listed".to_owned();
            let line = AuditLine { times: Some(times), ..self.line(who, what, "counted".to_owned()) };
            self.add(line);
        }
    }

    fn write(&self, caller: &AuditCaller, what: &str, outcome: &AuditOutcome, request: Option<u64>) {
        let result = match outcome {
            AuditOutcome::Done => "done",
            AuditOutcome::Refused(why) => why,
            AuditOutcome::Unknown => UNKNOWN,
            AuditOutcome::Forwarded => "forwarded",
        };
        // The description can contain arbitrary names supplied by the client.
        let sanitize = |c: char| if c.is_ascii_graphic() || c == ' ' { c } else { '?' };
        let what = what.chars().map(sanitize).take(WHAT_MAX_CHARS).collect();
        self.add(AuditLine {
            credential: caller.credential.clone(),
            address: caller.address.clone(),
            request: request.map(|id| format!("{id:016x}")),
            ..self.line(caller.who.clone(), what, result.to_owned())
        });
    }

    fn line(&self, who: String, what: String, result: String) -> AuditLine {
        let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(self.clock.wall_ms()));
        AuditLine {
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

    fn add(&self, line: AuditLine) {
        if !self.queue.offer(Job::Write(Box::new(line))) {
            self.losses.add(1);
        }
    }
}

impl AuditCaller {
    pub fn from_connection(connection: &dyn Connection) -> AuditCaller {
        let peer = connection.peer();
        AuditCaller {
            who: peer.to_string(),
            credential: connection.key_hash().map(|hash| key_id(&hash)),
            address: connection.remote_addr().to_string(),
            is_unauthenticated: *peer == Peer::Stranger,
        }
    }

    /// An unauthenticated caller at `address` (HOST:PORT).
    pub fn unauthenticated(address: &str) -> AuditCaller {
        let who = Peer::Stranger.to_string();
        AuditCaller { who, credential: None, address: address.to_owned(), is_unauthenticated: true }
    }

    /// A user at `address`. `credential` is the ID of the credential that authenticated the user.
    pub fn user(name: &str, credential: Option<&str>, address: &str) -> AuditCaller {
        let who = Peer::Client(name.to_owned()).to_string();
        let credential = credential.map(str::to_owned);
        AuditCaller { who, credential, address: address.to_owned(), is_unauthenticated: false }
    }

    /// This caller, after it has logged in. Logins keep a rate limit of their own, so that a client that often
    /// reconnects does not suppress the other entries of its user.
    pub fn logged_in(&self, name: &str, credential: &str) -> AuditCaller {
        let user = AuditCaller::user(name, Some(credential), &self.address);
        AuditCaller { is_unauthenticated: self.is_unauthenticated, ..user }
    }

    /// The key for rate limiting: the caller's identity, plus the host if the caller is unauthenticated.
    fn rate_limit_key(&self) -> String {
        match self.is_unauthenticated {
            true => {
                let host = self.address.rsplit_once(':').map_or(self.address.as_str(), |(host, _)| host);
                format!("{} at {host}", self.who)
            }
            false => self.who.clone(),
        }
    }
}

impl From<&OnBehalfOf> for AuditCaller {
    fn from(OnBehalfOf { user, credential, address }: &OnBehalfOf) -> AuditCaller {
        match user.is_empty() {
            true => AuditCaller::unauthenticated(address),
            false => AuditCaller::user(user, Some(credential.as_str()).filter(|id| !id.is_empty()), address),
        }
    }
}

impl fmt::Display for AuditCaller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.who)
    }
}

impl AuditedRequest {
    /// Records the outcome. A rejected request changed nothing and can be repeated immediately, so it is
    /// subject to the rate limit.
    pub fn finish(mut self, outcome: &AuditOutcome) {
        self.is_finished = true;
        match outcome {
            AuditOutcome::Refused(_) => {
                self.audit.record_limited(&self.caller, &self.what, outcome, Some(self.request))
            }
            _ => self.audit.write(&self.caller, &self.what, outcome, Some(self.request)),
        }
    }

    /// Records nothing, because another node is responsible for the request.
    pub fn discard(mut self) {
        self.is_finished = true;
    }
}

impl Drop for AuditedRequest {
    fn drop(&mut self) {
        if !self.is_finished {
            self.audit.write(&self.caller, &self.what, &AuditOutcome::Unknown, Some(self.request));
        }
    }
}

/// Writes the log on a dedicated thread.
struct AuditWriter {
    files: AuditFiles,
    losses: Arc<LostLines>,
    is_failing: bool,
}

impl AuditWriter {
    fn work(&mut self, jobs: &mut Vec<Job>) {
        let mut lines = Vec::new();
        for job in jobs.drain(..) {
            match job {
                Job::Write(line) => lines.push(*line),
                Job::Read(limit, sender) => {
                    self.write(std::mem::take(&mut lines));
                    // The reader may have been cancelled.
                    let _ = sender.send(if limit == 0 { Vec::new() } else { self.files.last(limit) });
                }
            }
        }
        self.write(lines);
    }

    fn write(&mut self, mut lines: Vec<AuditLine>) {
        let Some(first) = lines.first_mut() else { return };
        let unreported = self.losses.unreported.swap(0, Ordering::Relaxed);
        first.lost = (unreported > 0).then_some(unreported);
        let mut text = String::new();
        for line in &lines {
            text += &serde_json::to_string(line).expect("an audit line serializes to JSON");
            text.push('\n');
        }
        match self.files.append(text.as_bytes()) {
            Ok(()) if self.is_failing => {
                tracing::info!("writes to the audit log have resumed");
                self.is_failing = false;
            }
            Ok(()) => {}
            Err(error) => {
                self.losses.unreported.fetch_add(unreported, Ordering::Relaxed);
                self.losses.add(lines.len() as u64);
                if !std::mem::replace(&mut self.is_failing, true) {
                    tracing::error!(%error, "cannot write the audit log; counting the lost lines");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
