//! The request and reply loop of one connection.
//!
//! **Replies** are batched. They are written when enough have accumulated, when no further command has
//! arrived, after a slow command, and before a command that may block. No command is executed while a write
//! is pending.
//!
//! **Read-ahead.** Many clients send a whole pipeline before they read a reply. If the gateway stopped reading when its
//! send buffer is full, both sides would wait until the client times out and sends the pipeline again. So the gateway
//! keeps reading. It buffers commands, not replies, because a short command can have a very large reply. Past the
//! budget, TCP backpressure applies.
//!
//! **Failover.** After a node that is cut off has refused a command, it may close the connection, so that the client
//! looks for another gateway. Every command that it has executed gets its reply first.
//!
//! **Memory.** An argument is read only after memory for all of it is reserved. If none becomes free in time,
//! the command is rejected and the rest of it is discarded as it arrives.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::FutureExt;
use nodenomad_gateway::CommandKind;
use nodenomad_gateway::memory::{FREE_BYTES, Reservation, WAIT_MAX};
use nodenomad_model::reports::client_table::Protocol::Redis;
use nodenomad_net::future::boxed;
use nodenomad_resp::reply::{Protocol, Reply, SHARED_MIN_BYTES};
use nodenomad_resp::request::{AuthState, ProtocolError, RequestParser};
use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster_errors::{NOT_MASTER, to_error_reply, without_retry};
use crate::command_table::Command;
use crate::commands::catalog::find;
use crate::connection::connections::Connection;
use crate::connection::output::OutputBuffer;
use crate::connection::peer::is_local;
use crate::connection::pipeline::Batch;
use crate::connection::pubsub::next_message;
use crate::connection::session::{NextAction, ReplyMode, Response, Session};
use crate::connection::transport::{READ_BYTES, Transport};

/// A client on another machine must authenticate within this time.
pub const AUTH_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum size of the commands that are buffered for a client that is not reading its replies.
pub const READ_AHEAD_MAX_BYTES: usize = 64 << 20;
/// A connection is closed if a large command stops arriving for this long, so that its memory is freed.
pub const STALLED_INPUT_TIMEOUT: Duration = Duration::from_secs(60);
/// Replies are written once this many bytes have accumulated. A reply that shares a string is always that
/// large, so it is written before its reservation is released.
const FLUSH_BYTES: usize = SHARED_MIN_BYTES;
/// The reply to a command that took this long is written at once, before the client times out.
const SLOW_COMMAND: Duration = Duration::from_millis(250);

/// How a connection ended without an I/O error.
pub enum CloseReason {
    Closed,
    /// The client should use another gateway.
    CutOff,
    /// The client violated the protocol, so nothing that follows can be parsed.
    ProtocolViolation(ProtocolError),
}

/// A connection's stream and buffers.
struct ConnectionIo<'c> {
    stream: &'c mut Transport,
    input: BytesMut,
    output: OutputBuffer,
    parser: RequestParser,
    batch: Batch,
    /// Covers the input buffer and the arguments of the commands that have no reply yet.
    memory: Reservation,
    /// The size of the reservation when the last command was admitted.
    admitted_bytes: usize,
    /// A command may have changed something since the client last waited for all its replies.
    has_changed: bool,
    /// A command was refused while the gateway was shedding its clients.
    is_shed: bool,
}

/// Serves commands until the connection ends.
pub async fn run(session: &mut Session, stream: &mut Transport) -> io::Result<CloseReason> {
    let mut conn = ConnectionIo {
        stream,
        input: BytesMut::new(),
        output: OutputBuffer::default(),
        parser: RequestParser::default(),
        batch: Batch::default(),
        memory: session.gateway.host.request_memory().reservation(),
        admitted_bytes: 0,
        has_changed: false,
        is_shed: false,
    };
    let auth_deadline = Instant::now() + AUTH_TIMEOUT;
    loop {
        // A running task does not see the close signal. A connection that has killed itself still gets its reply.
        if session.connection.is_closed() {
            conn.write().await?;
            return Ok(CloseReason::Closed);
        }
        let sender =
            if session.is_unauthenticated() { AuthState::Unauthenticated } else { AuthState::Authenticated };
        // The large futures are boxed, so that idle connections don't each carry them.
        let parsed = conn.parser.next(&mut conn.input, sender);
        if let Ok(Some(args)) = &parsed {
            session.announce(args);
        }
        match parsed {
            Ok(Some(args)) => match session.batchable(&args) {
                Some((command, route)) => {
                    if !conn.batch.accepts(command, route) {
                        boxed(|| conn.execute_batch(session, true)).await?;
                    }
                    conn.batch.push(command, route, args);
                    if conn.batch.is_full() {
                        boxed(|| conn.execute_batch(session, false)).await?;
                    }
                }
                None => {
                    if boxed(|| conn.execute(session, args)).await? == NextAction::Close {
                        return Ok(CloseReason::Closed);
                    }
                }
            },
            Ok(None) if !conn.batch.commands.is_empty() => {
                boxed(|| conn.execute_batch(session, false)).await?
            }
            Ok(None) if conn.output.has_remaining() => {
                // The invalidations for a client's own writes go out with the replies. Redirected ones must follow them.
                if session.tracking.as_ref().is_some_and(|tracking| tracking.options.redirect.is_none()) {
                    conn.append_mail(&session.connection, session.protocol);
                }
                conn.write().await?;
            }
            Ok(None) if conn.is_shed => return Ok(CloseReason::CutOff),
            Ok(None) => {
                let must_authenticate =
                    sender == AuthState::Unauthenticated && !is_local(session.connection.peer.to);
                if conn.admit(session).await
                    && conn.wait(session, must_authenticate.then_some(auth_deadline)).await?
                        == NextAction::Close
                {
                    return Ok(CloseReason::Closed);
                }
            }
            Err(error) => {
                boxed(|| conn.execute_batch(session, false)).await?;
                conn.write().await?;
                return Ok(CloseReason::ProtocolViolation(error));
            }
        }
    }
}

/// Counts the commands of a batch. They all took the same time, so only the first enters the slow log.
fn record_batch(session: &Session, batch: &Batch, responses: &[Response]) {
    let (Some((first, args)), Some(response)) = (batch.commands.first(), responses.first()) else { return };
    let took = response.started_at.elapsed();
    session.log_if_slow(*first, args, args.len(), took);
    for ((command, args), response) in batch.commands.iter().zip(responses) {
        session.gateway.command_stats.record_lookups(*command, args.len(), &response.reply);
        session.gateway.command_stats.record(*command, took, &response.reply);
    }
}

/// The number of requests as which the rate limit counts a command.
///
/// The refusal of `MULTI`, `WATCH` or `SELECT` would change the meaning of the commands that follow in a pipeline, so the
/// commands that manage a connection are free. A transaction pays at `EXEC`, or one that exceeds a burst could never run.
fn rate_cost(session: &Session, name: &[u8]) -> usize {
    find(name).map_or(0, |entry| match (&session.queue, entry.kind()) {
        (Some(queue), CommandKind::Transaction) => queue.commands.len(),
        (Some(_), _) | (None, CommandKind::Other | CommandKind::Transaction) => 0,
        (None, CommandKind::Message) => matches!(entry.command, Command::Publish | Command::Spublish).into(),
        (None, _) => (entry.command != Command::Watch).into(),
    })
}

/// The error reply for `count` commands that exceed the rate limit.
fn rate_refusal(session: &Session, count: usize) -> Option<Reply> {
    let refusal = (count > 0).then(|| session.caller.check_rate(Redis, count as u32, false))?.err()?;
    let start = if session.queue.is_some() { "EXECABORT Transaction discarded because of:" } else { "ERR" };
    Some(Reply::error(format!("{start} too many requests: {}", refusal.message)))
}

impl ConnectionIo<'_> {
    /// Sizes the reservation and the buffers for the command that is arriving. Returns false if the command
    /// was rejected for lack of memory.
    async fn admit(&mut self, session: &mut Session) -> bool {
        self.admitted_bytes = self.parser.pending_bytes();
        let has_shrunk = self.memory.shrink(self.admitted_bytes);
        if has_shrunk || self.input.is_empty() {
            // An idle connection holds no buffers.
            (self.input, self.output) = (BytesMut::from(&self.input[..]), OutputBuffer::default());
        }
        if self.admitted_bytes > FREE_BYTES
            && let Err(exhausted) =
                Box::pin(self.memory.grow(self.admitted_bytes, Instant::now() + WAIT_MAX)).await
        {
            self.parser.discard();
            self.memory.shrink(0);
            let response = session.reject(to_error_reply(&exhausted.into()));
            self.append(session, response);
            return false;
        }
        // Reserve space for one extra read. Otherwise, reading the end of the argument would double the
        // buffer.
        if let Some(missing @ 1..) = self.parser.announced_bytes().checked_sub(self.input.len()) {
            self.input.reserve(missing + READ_BYTES);
        }
        self.has_changed &= self.admitted_bytes > 0 || !self.input.is_empty();
        true
    }

    /// Waits for more input, a published message or mail.
    async fn wait(
        &mut self,
        session: &mut Session,
        auth_deadline: Option<Instant>,
    ) -> io::Result<NextAction> {
        let timed_out = async {
            match auth_deadline {
                Some(deadline) => sleep_until(deadline).await,
                None if self.admitted_bytes > FREE_BYTES => sleep(STALLED_INPUT_TIMEOUT).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = timed_out => return Ok(NextAction::Close),
            message = next_message(&mut session.subscription, session.reported_master.is_some()) => match message {
                Some(message) => message.encode(session.protocol, &mut self.output),
                None => return Ok(NextAction::Close),
            },
            () = session.connection.mailbox.arrived() => {
                self.append_mail(&session.connection, session.protocol);
                // A steady stream of mail must not keep the client's commands waiting.
                if matches!(self.stream.read(&mut self.input).now_or_never().transpose()?, Some(0)) {
                    return Ok(NextAction::Close);
                }
            }
            read = self.stream.read(&mut self.input) => if read? == 0 {
                return Ok(NextAction::Close);
            },
        }
        Ok(NextAction::Continue)
    }

    fn append_mail(&mut self, connection: &Connection, protocol: Protocol) {
        for reply in connection.deliver_mail(FLUSH_BYTES) {
            reply.encode(protocol, &mut self.output);
        }
    }

    async fn write(&mut self) -> io::Result<()> {
        let (memory, admitted_bytes) = (&self.memory, self.admitted_bytes);
        let may_buffer =
            |bytes: usize| bytes <= READ_AHEAD_MAX_BYTES && memory.try_grow(admitted_bytes + bytes).is_ok();
        self.stream.write(&mut self.output, &mut self.input, may_buffer).await
    }

    /// Executes the batch. `is_followed` means that another command has been parsed after it.
    async fn execute_batch(&mut self, session: &mut Session, is_followed: bool) -> io::Result<()> {
        let batch = std::mem::take(&mut self.batch);
        let count = batch.commands.len();
        if count == 0 {
            return Ok(());
        }
        if let Some(refusal) = rate_refusal(session, count) {
            let responses = Vec::from_iter((0..count).map(|_| session.reject(refusal.clone())));
            return self.send(session, responses, is_followed).await;
        }
        let _counted = session.caller.begin(Redis, count as u32, false);
        let mut next = Some(batch);
        while let Some(mut batch) = next {
            next = session.split_batch(&mut batch);
            let is_followed = is_followed || next.is_some();
            while let Some(responses) = session.execute_batch(&mut batch).await {
                record_batch(session, &batch, &responses);
                let executed = batch.commands.drain(..responses.len()).count();
                self.send(session, responses, is_followed || !batch.commands.is_empty()).await?;
                // Scripts that cannot share a commit are cheaper one by one. Another batch could run a stopped script.
                if executed < 2 || !batch.stopped.is_empty() {
                    break;
                }
            }
            let count = batch.commands.len();
            for (number, (_, args)) in (1..).zip(batch.commands) {
                let response = match batch.stopped.remove(&(count - number)) {
                    Some(text) => session.reject(Reply::error(text)),
                    None => session.execute(args).await.0,
                };
                self.send(session, [response], is_followed || number < count).await?;
            }
        }
        Ok(())
    }

    /// Executes the batch, and then a command that cannot join it.
    async fn execute(&mut self, session: &mut Session, args: Vec<Bytes>) -> io::Result<NextAction> {
        if !self.batch.commands.is_empty() {
            Box::pin(self.execute_batch(session, true)).await?;
        }
        if let Some(refusal) = rate_refusal(session, rate_cost(session, &args[0])) {
            let response = session.reject(refusal);
            // The rejection has aborted the transaction, so `EXEC` only ends it.
            if session.queue.is_some() {
                Box::pin(session.execute(args)).await;
            }
            self.send(session, [response], false).await?;
            return Ok(NextAction::Continue);
        }
        let may_block = session.may_block(&args);
        let _counted = session.caller.begin(Redis, 1, may_block);
        let result = match may_block {
            true => self.execute_blocking(session, args).await?,
            false => Some(session.execute(args).await),
        };
        let Some((response, next)) = result else { return Ok(NextAction::Close) };
        self.send(session, [response], false).await?;
        if next == NextAction::Close {
            self.write().await?;
        }
        Ok(next)
    }

    /// Sends the pending replies, then executes a command that may block. Published messages are delivered while it
    /// waits. Returns `None` if the connection ends first.
    async fn execute_blocking(
        &mut self,
        session: &mut Session,
        args: Vec<Bytes>,
    ) -> io::Result<Option<(Response, NextAction)>> {
        self.write().await?;
        let (protocol, mut subscription) = (session.protocol, session.subscription.take());
        let is_sentinel_client = session.reported_master.is_some();
        let connection = Arc::clone(&session.connection);
        let result = {
            let mut executed = std::pin::pin!(session.execute(args));
            loop {
                // Some input is read, in order to notice that the client disconnects.
                let may_read = self.input.len() < FREE_BYTES;
                tokio::select! {
                    biased;
                    result = &mut executed => break result,
                    read = self.stream.read(&mut self.input), if may_read => if read? == 0 {
                        return Ok(None);
                    },
                    message = next_message(&mut subscription, is_sentinel_client) => {
                        let Some(message) = message else { return Ok(None) };
                        message.encode(protocol, &mut self.output);
                        self.write().await?;
                    }
                    () = connection.mailbox.arrived() => {
                        self.append_mail(&connection, protocol);
                        self.write().await?;
                    }
                }
            }
        };
        session.subscription = subscription;
        Ok(Some(result))
    }

    /// Queues the replies of one transaction, writes them if they are large or late, and releases their memory.
    async fn send(
        &mut self,
        session: &mut Session,
        responses: impl IntoIterator<Item = Response>,
        is_followed: bool,
    ) -> io::Result<()> {
        let (mut is_slow, mut has_changed) = (false, false);
        for mut response in responses {
            let refusal = without_retry(&response.reply);
            self.is_shed |= refusal.is_some() && session.gateway.sheds_clients();
            match refusal {
                Some(error) if self.has_changed || is_followed || self.has_input() => response.reply = error,
                Some(_) if self.is_shed && *session.gateway.has_sentinel_clients.borrow() => {
                    response.reply = Reply::error(NOT_MASTER);
                }
                Some(_) => {}
                None => has_changed |= !matches!(response.kind, CommandKind::Read | CommandKind::Other),
            }
            is_slow |= self.append(session, response) >= SLOW_COMMAND;
        }
        self.has_changed |= has_changed;
        if is_slow || self.output.remaining() >= FLUSH_BYTES {
            self.write().await?;
        }
        session.memory.shrink(0);
        Ok(())
    }

    /// Queues and counts a reply. Returns how long its command took.
    fn append(&mut self, session: &mut Session, Response { reply, kind, started_at }: Response) -> Duration {
        let (elapsed, error) =
            (started_at.elapsed(), if let Reply::Error(text) = &reply { Some(text.as_str()) } else { None });
        session.gateway.sample_rate(started_at + elapsed);
        session.gateway.host.redis_counts().record_command(kind, elapsed, error);
        if let Some(error) = error {
            session.gateway.command_stats.record_error(error);
            if let Some(tracking) = &session.tracking
                && tracking.options.skips_own_writes
                && matches!(kind, CommandKind::Write | CommandKind::Other)
            {
                tracking.tracker.cancel_own_writes();
            }
        }
        let mode = session.reply_mode;
        if let ReplyMode::Skip(count) = mode {
            session.reply_mode = if count > 1 { ReplyMode::Skip(count - 1) } else { ReplyMode::On };
        }
        // `CLIENT REPLY` does not suppress the confirmations of subscriptions.
        if mode == ReplyMode::On || matches!(reply, Reply::Push(_) | Reply::Several(_)) {
            reply.encode(session.protocol, &mut self.output);
        }
        elapsed
    }

    /// Whether the client has sent input beyond the commands executed so far.
    fn has_input(&mut self) -> bool {
        !self.input.is_empty() || self.parser.pending_bytes() > 0 || self.stream.read_arrived(&mut self.input)
    }
}
