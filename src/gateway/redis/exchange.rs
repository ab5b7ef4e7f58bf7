//! The request and reply loop of one connection.
//!
//! **Replies** are batched. They are written when enough have gathered, when no further command has arrived, after a
//! slow command, and before one that may block. No command is executed while a write is pending.
//!
//! **Read-ahead.** Many clients send a whole pipeline before they read a reply. If the gateway stopped reading when its
//! send buffer is full, both sides would wait until the client times out and sends the pipeline again. So the gateway
//! keeps reading. It buffers commands, not replies, because a short command can have a very large reply. Past the
//! budget, TCP backpressure applies.
//!
//! **Memory.** A word is read only after memory for all of it is reserved. If none becomes free in time, the command is
//! refused and the rest of it is discarded as it arrives.

use std::io;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::FutureExt;
use tokio::time::{Instant, sleep, sleep_until};

use super::failures::{failed, without_retry};
use super::listening::next_message;
use super::output::Output;
use super::pipeline::Batch;
use super::reply::{Reply, SHARED_MIN_BYTES};
use super::request::{ProtocolError, Requests, Sender};
use super::session::{Answer, Next, Session};
use super::stream::{READ_BYTES, Stream};
use super::visitor::is_local;
use nodenomad_gateway::CommandKind;
use nodenomad_gateway::memory::{FREE_BYTES, Reservation, WAIT_MAX};

/// A client on another machine must authenticate within this time.
pub const SIGN_IN_LIMIT: Duration = Duration::from_secs(30);
/// The commands that one connection may send ahead while it does not read its replies.
pub const READ_AHEAD_MAX_BYTES: usize = 64 << 20;
/// A connection is closed if a large command stops arriving for this long, so that its memory is freed.
pub const STALLED_INPUT_LIMIT: Duration = Duration::from_secs(60);
/// Replies are written once this many bytes have gathered. A reply that shares a string is always that large, so it is
/// written before its reservation is released.
const REPLIES_BYTES: usize = SHARED_MIN_BYTES;
/// The reply to a command that took this long is written at once, before the client times out.
const SLOW: Duration = Duration::from_millis(250);

/// How a connection ended without an I/O error.
pub enum Ended {
    Closed,
    /// The client violated the protocol, so nothing that follows can be parsed.
    Misunderstood(ProtocolError),
}

/// A connection's stream and buffers.
struct Channel<'c> {
    stream: &'c mut Stream,
    input: BytesMut,
    output: Output,
    requests: Requests,
    batch: Batch,
    /// Covers the input and the words of the commands that are not answered yet.
    memory: Reservation,
    /// The size of the reservation when the last command was admitted.
    admitted_bytes: usize,
    /// A command may have changed something since the client last waited for all its replies.
    has_changed: bool,
}

/// Answers commands until the connection ends.
pub async fn run(session: &mut Session, stream: &mut Stream) -> io::Result<Ended> {
    let mut channel = Channel {
        stream,
        input: BytesMut::new(),
        output: Output::default(),
        requests: Requests::default(),
        batch: Batch::default(),
        memory: session.door.host.request_memory().reservation(),
        admitted_bytes: 0,
        has_changed: false,
    };
    let sign_in_by = Instant::now() + SIGN_IN_LIMIT;
    loop {
        let sender = if session.is_of_stranger() { Sender::Stranger } else { Sender::Known };
        // The large futures are boxed, so that idle connections don't each carry them.
        match channel.requests.next(&mut channel.input, sender) {
            Ok(Some(words)) => match session.batchable(&words) {
                Some(command) => {
                    channel.batch.push(command, words);
                    if channel.batch.is_full() {
                        Box::pin(channel.execute_batch(session, false)).await?;
                    }
                }
                None => {
                    if Box::pin(channel.execute(session, words)).await? == Next::Close {
                        return Ok(Ended::Closed);
                    }
                }
            },
            Ok(None) if !channel.batch.commands.is_empty() => {
                Box::pin(channel.execute_batch(session, false)).await?
            }
            Ok(None) if channel.output.has_remaining() => channel.write().await?,
            Ok(None) => {
                let must_sign_in = sender == Sender::Stranger && !is_local(session.connection.visitor.to);
                if channel.admit(session).await
                    && channel.wait(session, must_sign_in.then_some(sign_in_by)).await? == Next::Close
                {
                    return Ok(Ended::Closed);
                }
            }
            Err(error) => {
                Box::pin(channel.execute_batch(session, false)).await?;
                channel.write().await?;
                return Ok(Ended::Misunderstood(error));
            }
        }
    }
}

impl Channel<'_> {
    /// Sizes the reservation and the buffers for the command that is arriving. Returns false if it has refused it.
    async fn admit(&mut self, session: &mut Session) -> bool {
        self.admitted_bytes = self.requests.pending_bytes();
        let has_shrunk = self.memory.shrink(self.admitted_bytes);
        if has_shrunk || self.input.is_empty() {
            // An idle connection holds no buffers.
            (self.input, self.output) = (BytesMut::from(&self.input[..]), Output::default());
        }
        if self.admitted_bytes > FREE_BYTES
            && let Err(exhausted) =
                Box::pin(self.memory.grow(self.admitted_bytes, Instant::now() + WAIT_MAX)).await
        {
            self.requests.discard();
            self.memory.shrink(0);
            let answer = session.refuse(failed(&exhausted.into()));
            self.append(session, answer);
            return false;
        }
        // One read more, or reading the end of the word would double the buffer.
        if let Some(missing @ 1..) = self.requests.announced_bytes().checked_sub(self.input.len()) {
            self.input.reserve(missing + READ_BYTES);
        }
        self.has_changed &= self.admitted_bytes > 0 || !self.input.is_empty();
        true
    }

    /// Waits for more input or for a published message.
    async fn wait(&mut self, session: &mut Session, sign_in_by: Option<Instant>) -> io::Result<Next> {
        let is_over = async {
            match sign_in_by {
                Some(deadline) => sleep_until(deadline).await,
                None if self.admitted_bytes > FREE_BYTES => sleep(STALLED_INPUT_LIMIT).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = is_over => return Ok(Next::Close),
            message = next_message(&mut session.subscription) => match message {
                Some(message) => message.write(session.protocol, &mut self.output),
                None => return Ok(Next::Close),
            },
            read = self.stream.read(&mut self.input) => if read? == 0 {
                return Ok(Next::Close);
            },
        }
        Ok(Next::GoOn)
    }

    async fn write(&mut self) -> io::Result<()> {
        let (memory, admitted_bytes) = (&self.memory, self.admitted_bytes);
        let may_buffer =
            |bytes: usize| bytes <= READ_AHEAD_MAX_BYTES && memory.try_grow(admitted_bytes + bytes).is_ok();
        self.stream.write(&mut self.output, &mut self.input, may_buffer).await
    }

    /// Executes the batch. `is_followed`: another command has been parsed after it.
    async fn execute_batch(&mut self, session: &mut Session, is_followed: bool) -> io::Result<()> {
        let batch = std::mem::take(&mut self.batch);
        if let Some(answers) = session.answer_batch(&batch).await {
            return self.send(session, answers, is_followed).await;
        }
        let count = batch.commands.len();
        for (number, (_, words)) in (1..).zip(batch.commands) {
            let (answer, _) = session.answer(words).await;
            self.send(session, [answer], is_followed || number < count).await?;
        }
        Ok(())
    }

    /// Executes the batch, and then a command that cannot join it.
    async fn execute(&mut self, session: &mut Session, words: Vec<Bytes>) -> io::Result<Next> {
        if !self.batch.commands.is_empty() {
            Box::pin(self.execute_batch(session, true)).await?;
        }
        let answered = match session.may_block(&words) {
            true => self.execute_blocking(session, words).await?,
            false => Some(session.answer(words).await),
        };
        let Some((answer, next)) = answered else { return Ok(Next::Close) };
        self.send(session, [answer], false).await?;
        if next == Next::Close {
            self.write().await?;
        }
        Ok(next)
    }

    /// Sends the pending replies, then executes a command that may block. Published messages are delivered while it
    /// waits. Returns `None` if the connection ends first.
    async fn execute_blocking(
        &mut self,
        session: &mut Session,
        words: Vec<Bytes>,
    ) -> io::Result<Option<(Answer, Next)>> {
        self.write().await?;
        let (protocol, mut subscription) = (session.protocol, session.subscription.take());
        let answered = {
            let mut executed = std::pin::pin!(session.answer(words));
            loop {
                // Some input is read, in order to notice that the client disconnects.
                let may_read = self.input.len() < FREE_BYTES;
                tokio::select! {
                    biased;
                    answered = &mut executed => break answered,
                    read = self.stream.read(&mut self.input), if may_read => if read? == 0 {
                        return Ok(None);
                    },
                    message = next_message(&mut subscription) => {
                        let Some(message) = message else { return Ok(None) };
                        message.write(protocol, &mut self.output);
                        self.write().await?;
                    }
                }
            }
        };
        session.subscription = subscription;
        Ok(Some(answered))
    }

    /// Queues the replies of one transaction, writes them if they are large or late, and releases their memory.
    async fn send(
        &mut self,
        session: &Session,
        answers: impl IntoIterator<Item = Answer>,
        is_followed: bool,
    ) -> io::Result<()> {
        let (mut is_slow, mut has_changed) = (false, false);
        for mut answer in answers {
            match without_retry(&answer.reply) {
                Some(error) if self.has_changed || is_followed || self.has_input() => answer.reply = error,
                Some(_) => {}
                None => has_changed |= !matches!(answer.kind, CommandKind::Read | CommandKind::Other),
            }
            is_slow |= self.append(session, answer) >= SLOW;
        }
        self.has_changed |= has_changed;
        if is_slow || self.output.remaining() >= REPLIES_BYTES {
            self.write().await?;
        }
        session.memory.shrink(0);
        Ok(())
    }

    /// Queues and counts a reply. Returns how long its command took.
    fn append(&mut self, session: &Session, Answer { reply, kind, began }: Answer) -> Duration {
        let (took, error) =
            (began.elapsed(), if let Reply::Error(text) = &reply { Some(text.as_str()) } else { None });
        session.door.host.redis_counts().answered(kind, took, error);
        reply.write(session.protocol, &mut self.output);
        took
    }

    /// Whether the client has sent more than what is answered so far.
    fn has_input(&mut self) -> bool {
        !self.input.is_empty()
            || self.requests.pending_bytes() > 0
            || matches!(self.stream.read(&mut self.input).now_or_never(), Some(Ok(1..)))
    }
}
