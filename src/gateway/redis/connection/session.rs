//! The state of one connection, and the validation, authorization and dispatch of its commands.
//!
//! Commands that concern the connection itself have their own modules: authentication (`auth`), queued
//! commands and watched keys (`multi`), subscriptions (`pubsub`), and names and settings (`server_commands`).
//!
//! A command that the user is not allowed to run is rejected before it has any effect.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use nodenomad_client::{Client, Error};
use nodenomad_gateway::keyspace_events::subscribers::EventSubscription;
use nodenomad_gateway::memory::{Exhausted, Reservation};
use nodenomad_gateway::{Caller, CommandKind, ReadPurpose, Subscription};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Database, KeyRange};
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::requests::glob;
use nodenomad_net::future::boxed;
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::reply::{Protocol, Reply};
use nodenomad_resp::request::ARG_OVERHEAD_BYTES;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::RedisGateway;
use crate::cluster_errors::to_error_reply;
use crate::collections::arguments::{echoed, is_flush_mode};
use crate::command_table::{Command, CommandEntry, KeyAccess};
use crate::commands::blocking::BlockingCommand;
use crate::commands::catalog::find;
use crate::commands::command_docs::full_name;
use crate::commands::route::{Route, route};
use crate::commands::scan::ScanArgs;
use crate::commands::{fast_path, flush, permissions, scan, subscriber_counts};
use crate::connection::connections::{Connection, ConnectionState, TrackingOptions};
use crate::connection::monitors::Monitor;
use crate::connection::slow_log;
use crate::connection::tracking_table::Tracker;
use crate::error_replies::{NOT_AN_INTEGER, SYNTAX, wrong_arity};
use crate::notifications::journal::Journal;
use crate::script::NOT_BUSY;
use crate::topology::Endpoint;
use crate::txn::job::{Job, JobOutcome, JobSource};
use crate::txn::wait_queue::catch_up::Pushes;

/// The number of arguments that the error for an unknown command repeats.
const ECHOED_ARGS: usize = 8;

/// Whether the connection stays open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextAction {
    Continue,
    Close,
}

/// A reply, with the data for its command's metrics.
pub struct Response {
    pub reply: Reply,
    pub kind: CommandKind,
    /// When the command started.
    pub started_at: Instant,
}

/// The state of one connection.
pub struct Session {
    pub(crate) gateway: Arc<RedisGateway>,
    /// The part that other connections can see.
    pub(crate) connection: Arc<Connection>,
    pub(crate) protocol: Protocol,
    pub(crate) name: Bytes,
    /// The client library's name and version.
    pub(crate) library: [Bytes; 2],
    pub(crate) caller: Caller,
    /// For the command that is being executed, until its reply is sent.
    pub(crate) memory: Reservation,
    /// For the queued commands, watched keys and subscriptions.
    retained: Reservation,
    pub(crate) database: Database,
    /// Created by the first `SUBSCRIBE`.
    pub(crate) subscription: Option<Subscription>,
    /// The memory that the subscribed channel names and patterns take.
    pub(crate) subscribed_bytes: usize,
    /// The subscriptions that can match keyspace notifications, by name and by whether the name is a pattern.
    pub(crate) event_subscriptions: BTreeMap<(Bytes, bool), EventSubscription>,
    /// Set for a Sentinel client: the master at its last query. A switch may happen before the client subscribes.
    pub(crate) reported_master: Option<Box<Endpoint>>,
    /// Dropping this ends the announcements of switches.
    pub(crate) switch_feed: Option<oneshot::Sender<()>>,
    pub(crate) tracking: Option<Box<Tracking>>,
    pub(crate) monitor: Option<Monitor>,
    pub(crate) reply_mode: ReplyMode,
    pub(crate) queue: Option<MultiQueue>,
    pub(crate) watched: Vec<(Bytes, Option<Timestamp>)>,
    pub(crate) watched_bytes: usize,
    /// This connection has itself written a watched key since `WATCH`.
    pub(crate) is_watch_dirty: bool,
    /// The writes whose blocked clients may not have been served yet.
    pub(crate) pushes: Mutex<Option<Pushes>>,
}

/// The kinds of names that a connection can subscribe to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SubscriptionKind {
    Channel,
    Pattern,
    ShardChannel,
}

/// The state of `CLIENT REPLY`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplyMode {
    On,
    Off,
    /// This many further replies are dropped.
    Skip(u8),
}

/// The state of client-side caching.
pub(crate) struct Tracking {
    pub tracker: Tracker,
    pub options: TrackingOptions,
    pub prefixes: Vec<Bytes>,
    /// `CLIENT CACHING` applies to the next command.
    pub is_marked: bool,
}

/// The commands queued since `MULTI`.
#[derive(Default)]
pub(crate) struct MultiQueue {
    pub commands: Vec<(Command, Vec<Bytes>)>,
    /// The size of their arguments, and (below) the memory that is reserved for them.
    pub bytes: usize,
    pub memory_bytes: usize,
    /// A command could not be queued, so `EXEC` will fail.
    pub is_aborted: bool,
}

impl Session {
    pub fn new(gateway: Arc<RedisGateway>, connection: Arc<Connection>) -> Session {
        let session = Session {
            caller: connection.peer.caller.clone(),
            memory: gateway.host.execution_memory().reservation(),
            retained: gateway.host.request_memory().reservation(),
            gateway,
            connection,
            protocol: Protocol::default(),
            name: Bytes::new(),
            library: Default::default(),
            database: Database::default(),
            subscription: None,
            subscribed_bytes: 0,
            event_subscriptions: BTreeMap::new(),
            reported_master: None,
            switch_feed: None,
            tracking: None,
            monitor: None,
            reply_mode: ReplyMode::On,
            queue: None,
            watched: Vec::new(),
            watched_bytes: 0,
            is_watch_dirty: false,
            pushes: Mutex::default(),
        };
        session.publish_state();
        session
    }

    /// Reports a command to the monitors and to client-side caching. Must be called once for each command, before the
    /// command is executed alone or in a batch.
    pub(crate) fn announce(&mut self, args: &[Bytes]) {
        let is_monitored = self.gateway.monitors.is_active();
        if !is_monitored && self.tracking.is_none() {
            return;
        }
        let Some(entry) = find(&args[0]).filter(|entry| entry.accepts_arity(args.len())) else { return };
        if self.is_allowed(entry, args) || matches!(entry.command, Command::Auth | Command::Hello) {
            if is_monitored {
                self.show_to_monitors(entry, args);
            }
            self.track_command(entry, args);
        }
    }

    /// Executes one command.
    pub async fn execute(&mut self, args: Vec<Bytes>) -> (Response, NextAction) {
        let started_at = Instant::now();
        // An HTTP request, possibly a cross-protocol attack through a browser. Its body must not be executed
        // as commands.
        if args[0].eq_ignore_ascii_case(b"POST") || args[0].eq_ignore_ascii_case(b"Host:") {
            let from = self.connection.peer.from;
            tracing::warn!(%from, "closed a connection that sent an HTTP request to the Redis gateway");
            return (
                Response { reply: Reply::Several(Vec::new()), kind: CommandKind::Other, started_at },
                NextAction::Close,
            );
        }
        let entry = match self.validate(&args) {
            Ok(entry) => entry,
            Err(error_reply) => {
                find(&args[0]).inspect(|entry| self.gateway.command_stats.record_rejection(entry.command));
                return (self.reject(error_reply), NextAction::Continue);
            }
        };
        let (name, arg_count) = (full_name(entry, &args), args.len());
        let first_args = args[..arg_count.min(slow_log::ARGS_MAX)].to_vec();
        self.connection.record_command(name, started_at);
        if let Some(pushes) = self.take_pushes_before(entry.command, &args) {
            Box::pin(self.gateway.waiters.catch_up(&self.caller, pushes)).await;
        }
        let reply = match self.route(entry, &args) {
            Ok(Route::Ordinary) => self.dispatch(entry, args).await,
            Ok(route) => {
                let watched = self.watched_among(entry, &args);
                let reply = Box::pin(self.execute_diverted(route, entry, args)).await;
                Box::pin(self.check_watched(watched)).await;
                reply
            }
            Err(error_reply) => {
                self.gateway.command_stats.record_rejection(entry.command);
                return (self.reject(error_reply), NextAction::Continue);
            }
        };
        let took = started_at.elapsed();
        self.gateway.command_stats.record_lookups(entry.command, arg_count, &reply);
        match name.len() == entry.name.len() {
            true => self.gateway.command_stats.record(entry.command, took, &reply),
            false => self.gateway.command_stats.record_subcommand(name, took, &reply),
        }
        if entry.kind() != CommandKind::Blocking {
            self.log_if_slow(entry.command, &first_args, arg_count, took);
        }
        if entry.command.changes_connection_state() {
            self.publish_state();
        }
        if self.queue.is_some() || entry.command == Command::Watch || entry.command.releases_memory() {
            self.connection.set_queued(self.queued(), self.watched.len());
        }
        if entry.command.releases_memory() {
            self.retained.shrink(self.retained_bytes());
        }
        let next = if entry.command == Command::Quit { NextAction::Close } else { NextAction::Continue };
        (Response { reply, kind: entry.kind(), started_at }, next)
    }

    /// Builds the response to a rejected command. Inside `MULTI`, this aborts the transaction.
    pub fn reject(&mut self, reply: Reply) -> Response {
        if let Some(queue) = &mut self.queue {
            *queue = MultiQueue { is_aborted: true, ..MultiQueue::default() };
            self.retained.shrink(self.retained_bytes());
        }
        Response { reply, kind: CommandKind::Other, started_at: Instant::now() }
    }

    /// Copies arguments that the connection keeps, reserves memory for them, and also returns that amount. An
    /// argument that was not copied would keep its whole read buffer in memory.
    pub(crate) fn retain(&self, args: &[Bytes]) -> Result<(Vec<Bytes>, usize), Exhausted> {
        let bytes = args.iter().map(|arg| arg.len() + ARG_OVERHEAD_BYTES).sum();
        self.retained.try_grow(self.retained_bytes() + bytes)?;
        Ok((args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect(), bytes))
    }

    fn retained_bytes(&self) -> usize {
        self.queue.as_ref().map_or(0, |queue| queue.memory_bytes) + self.watched_bytes + self.subscribed_bytes
    }

    fn queued(&self) -> Option<(usize, usize)> {
        self.queue.as_ref().map(|queue| (queue.commands.len(), queue.bytes))
    }

    /// Creates a job that runs these commands for this connection.
    pub(crate) fn job(&self, commands: Vec<(Command, Vec<Bytes>)>) -> Job {
        Job {
            caller: self.caller.clone(),
            memory: self.memory.clone(),
            database: self.database,
            watched: Vec::new(),
            commands: Arc::new(commands),
            is_pipeline: false,
            scripts: None,
            round: None,
            source: JobSource::Own(Arc::downgrade(&self.gateway)),
            journal: self.journal(),
            effects: None,
        }
    }

    /// An empty journal for keyspace events, unless notifications are off.
    fn journal(&self) -> Option<Box<Journal>> {
        Journal::new(&self.gateway.events.publisher, self.database)
    }

    /// Whether a write of the fast path can have keyspace events, which need a transaction. The memory tier has none.
    fn has_events(&self, entry: &CommandEntry, args: &[Bytes]) -> bool {
        self.journal().is_some_and(|journal| journal.has_events_for(entry.command, args))
            && matches!(self.route(entry, args), Ok(Route::Ordinary))
    }

    /// Reserves memory for a reply that was built outside a transaction, or replaces it with an error.
    /// `held_bytes` are already in use.
    pub(crate) fn reserve_for_reply(&self, reply: Reply, held_bytes: usize) -> Reply {
        match self.memory.try_grow(held_bytes + reply.memory_bytes()) {
            Ok(()) => reply,
            Err(exhausted) => to_error_reply(&exhausted.into()),
        }
    }

    /// Publishes this connection's state to the registry.
    pub(crate) fn publish_state(&self) {
        let patterns = self.subscription.as_ref().map_or(0, Subscription::patterns);
        let shard_channels = self.subscription.as_ref().map_or(0, Subscription::shard_channels);
        let channels = self.subscription.as_ref().map_or(0, Subscription::count) - patterns - shard_channels;
        self.connection.set_state(ConnectionState {
            caller: Some(self.caller.clone()),
            name: self.name.clone(),
            library: self.library.clone(),
            database: self.database,
            protocol: self.protocol,
            channels,
            patterns,
            shard_channels,
            is_monitor: self.monitor.is_some(),
            tracking: self.tracking.as_ref().map(|tracking| tracking.options.clone()),
            queued: self.queued(),
            watched: self.watched.len(),
        });
        // The credential may have been revoked before the registry knew that this connection uses it.
        self.connection.close_if_revoked();
    }

    /// Returns the command's table entry if the command exists, has a valid arity and is allowed.
    pub(crate) fn validate(&self, args: &[Bytes]) -> Result<&'static CommandEntry, Reply> {
        let entry = find(&args[0]).ok_or_else(|| unknown_command(args))?;
        if !entry.accepts_arity(args.len()) {
            return Err(wrong_arity(entry.name));
        }
        let needs_no_auth =
            matches!(entry.command, Command::Auth | Command::Hello | Command::Quit | Command::Reset);
        if !needs_no_auth && !self.caller.is_authenticated() {
            return Err(self.unauthenticated_error());
        }
        if !self.pubsub_mode_allows(entry.command) {
            return Err(Reply::error(format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed \
                 in this context",
                entry.name
            )));
        }
        self.key_error(entry, args).map_or(Ok(entry), Err)
    }

    /// Whether [`Session::validate`] would accept a command of valid arity. A denial is not audited.
    pub(crate) fn is_allowed(&self, entry: &CommandEntry, args: &[Bytes]) -> bool {
        self.caller.is_authenticated()
            && self.pubsub_mode_allows(entry.command)
            && permissions::is_allowed(&self.caller, self.database, entry, args)
    }

    /// Where the data classes of its keys send a command, or the error if they do not support it.
    pub(crate) fn route(&self, entry: &CommandEntry, args: &[Bytes]) -> Result<Route, Reply> {
        route(&self.gateway.host.classes(), self.database, entry, args, self.queue.is_some())
    }

    /// The error for a command whose keys are invalid or not permitted.
    pub(crate) fn key_error(&self, entry: &CommandEntry, args: &[Bytes]) -> Option<Reply> {
        permissions::rejection(&self.caller, self.database, entry, args)
    }

    /// Dispatches a validated command. Large futures are boxed, so that the many blocked clients do not each
    /// carry them.
    async fn dispatch(&mut self, entry: &'static CommandEntry, args: Vec<Bytes>) -> Reply {
        use Command::*;
        match entry.command {
            Quit => Reply::OK,
            Reset => {
                *self = Session::new(Arc::clone(&self.gateway), Arc::clone(&self.connection));
                self.connection.mailbox.take(usize::MAX);
                Reply::Status("RESET")
            }
            Multi if self.queue.is_some() => Reply::error("ERR MULTI calls can not be nested"),
            Multi => {
                self.queue = Some(MultiQueue::default());
                Reply::OK
            }
            Discard => match self.queue.take() {
                Some(_) => {
                    self.unwatch();
                    Reply::OK
                }
                None => Reply::error("ERR DISCARD without MULTI"),
            },
            Exec => Box::pin(self.exec()).await,
            Watch if self.queue.is_some() => Reply::error("ERR WATCH inside MULTI is not allowed"),
            _ if self.queue.is_some() => self.enqueue(entry, args),
            Watch => Box::pin(self.watch(&args[1..])).await.unwrap_or_else(|error| to_error_reply(&error)),
            Unwatch => {
                self.unwatch();
                Reply::OK
            }
            Subscribe => self.subscribe(&args[1..], SubscriptionKind::Channel),
            Psubscribe => self.subscribe(&args[1..], SubscriptionKind::Pattern),
            Ssubscribe => self.subscribe(&args[1..], SubscriptionKind::ShardChannel),
            Unsubscribe => self.unsubscribe(&args[1..], SubscriptionKind::Channel),
            Punsubscribe => self.unsubscribe(&args[1..], SubscriptionKind::Pattern),
            Sunsubscribe => self.unsubscribe(&args[1..], SubscriptionKind::ShardChannel),
            Command::Monitor => self.monitor(),
            Spublish => Box::pin(self.publish_to_shard_channel(&args[1], &args[2])).await,
            Publish => Box::pin(self.publish(&args[1], &args[2], None)).await,
            Pubsub => self.reserve_for_reply(Box::pin(subscriber_counts::run(&args, &self.caller)).await, 0),
            Select => self.select(&args[1]),
            Hello => Box::pin(self.hello(&args[1..])).await,
            Auth => Box::pin(self.authenticate(&args[1..])).await,
            _ => match BlockingCommand::parse(entry, &args) {
                Some(Ok(blocking)) => {
                    let _blocked = self.connection.unblock.block();
                    Box::pin(self.execute_blocking(entry, args, blocking)).await
                }
                Some(Err(error_reply)) => error_reply,
                None => boxed(|| self.execute_non_blocking(entry, args)).await,
            },
        }
    }

    async fn execute_non_blocking(&mut self, entry: &CommandEntry, args: Vec<Bytes>) -> Reply {
        if entry.access == KeyAccess::None
            && let Some(reply) = self.server_command(entry.command, &args).await
        {
            return self.reserve_for_reply(reply, 0);
        }
        let watched = self.watched_among(entry, &args);
        let reply =
            self.execute_key_command(entry, args).await.unwrap_or_else(|error| to_error_reply(&error));
        self.check_watched(watched).await;
        reply
    }

    /// The caller's client for the selected database.
    pub(crate) fn cluster(&self, reads: ReadPurpose) -> Client {
        self.caller.client(reads).database(self.database)
    }

    /// Selects another database. Watched keys and queued commands must all belong to one database.
    fn select(&mut self, number: &[u8]) -> Reply {
        let Some(number) = parse_integer(number) else { return Reply::error(NOT_AN_INTEGER) };
        let Some(database) = u8::try_from(number).ok().and_then(Database::new) else {
            return Reply::error("ERR DB index is out of range");
        };
        if database != self.database && !self.watched.is_empty() {
            return Reply::error("ERR SELECT is not supported between WATCH and EXEC");
        }
        self.database = database;
        Reply::OK
    }

    /// Executes one command on keys.
    pub(crate) async fn execute_key_command(
        &self,
        entry: &CommandEntry,
        args: Vec<Bytes>,
    ) -> Result<Reply, Error> {
        let memory = &self.memory;
        let scan = match entry.command {
            Command::Scan => match ScanArgs::parse(&args[1..]) {
                Ok(scan) => Some(scan),
                Err(error_reply) => return Ok(error_reply),
            },
            _ => None,
        };
        let (verb, range) = match (entry.command, &scan) {
            (_, Some(scan)) => (Verb::Read, scan.range(self.database)),
            (Command::Keys, _) => (Verb::Read, glob::range(self.database, &args[1])),
            (Command::Dbsize | Command::Randomkey, _) => (Verb::Read, self.database.range()),
            (Command::Flushdb | Command::Flushall, _) if !is_flush_mode(&args[1..]) => {
                return Ok(Reply::error(SYNTAX));
            }
            (Command::Flushdb, _) => (Verb::Write, self.database.range()),
            (Command::Flushall, _) => (Verb::Write, KeyRange::user()),
            _ => {
                let client = self.cluster(permissions::read_purpose(entry, &args));
                let is_write = fast_path::is_write(entry.command, &args);
                if let Some(key) = permissions::storage_key(self.database, &args[1])
                    && !(is_write && self.has_events(entry, &args))
                {
                    let queues = &self.gateway.scheduler;
                    if is_write && let Some(target) = queues.queue_for_plain_writes(&key) {
                        let job = self.job(vec![(entry.command, args.clone())]);
                        if let Some(outcome) = queues.try_plain_write(target, job).await {
                            return outcome.map(single_reply);
                        }
                    }
                    if let Some(reply) = fast_path::run(entry.command, &args, &client, memory).await? {
                        return Ok(reply);
                    }
                }
                let reply = match self.run_transaction(self.job(vec![(entry.command, args)])).await {
                    Ok(outcome) => single_reply(outcome),
                    Err(txn_error) => txn_error,
                };
                let is_function = entry.command == Command::Function;
                let has_killed = (is_function || entry.command == Command::Script)
                    && reply == Reply::error(NOT_BUSY)
                    && Box::pin(self.gateway.scheduler.kill_forwarded(&self.caller, is_function)).await;
                return Ok(if has_killed { Reply::OK } else { reply });
            }
        };
        if !self.caller.is_allowed_on_range(verb, &range) {
            return Ok(permissions::deny(&self.caller, entry.name));
        }
        let client =
            &self.cluster(if verb == Verb::Write { ReadPurpose::ForUpdate } else { ReadPurpose::ForCaller });
        match (entry.command, scan) {
            (_, Some(scan)) => {
                memory.retry(|| scan.run(client, range.clone(), &self.caller, &self.gateway, memory)).await
            }
            (Command::Keys, _) => memory.retry(|| scan::keys(client, range.clone(), &args[1], memory)).await,
            (Command::Dbsize, _) => scan::count(client, range).await,
            (Command::Randomkey, _) => scan::random(client, range, &self.gateway.host.rng().fork()).await,
            _ => flush::flush(client, range, &self.caller.catalog(), memory).await,
        }
    }
}

/// The reply of a job with one command.
fn single_reply(outcome: JobOutcome) -> Reply {
    match outcome {
        JobOutcome::Done(mut replies) => replies.pop().flatten().unwrap_or(Reply::Nil),
        JobOutcome::WatchFailed => unreachable!("the job watches no keys"),
    }
}

fn unknown_command(args: &[Bytes]) -> Reply {
    let truncated = |arg: &Bytes| String::from_utf8_lossy(echoed(arg)).into_owned();
    let rest: String =
        args[1..].iter().take(ECHOED_ARGS).map(|arg| format!("'{}' ", truncated(arg))).collect();
    Reply::error(format!("ERR unknown command '{}', with args beginning with: {rest}", truncated(&args[0])))
}
