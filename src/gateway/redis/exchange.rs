//! The request and reply loop of one connection.
//!
//! Replies are batched: they are written when enough have gathered, when no further command has arrived, and before a
//! command that may block.

use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::{Instant, sleep_until};

use super::read_ahead::{Budget, Reservation};
use super::request::{ProtocolError, Requests, Sender};
use super::session::{Next, Session};
use super::stream::Stream;

/// A client on another machine must authenticate within this time.
pub const SIGN_IN_LIMIT: Duration = Duration::from_secs(30);
/// Replies are written once this many bytes have gathered.
const REPLIES_BYTES: usize = 64 << 10;
/// How much of a blocked client's input is read, in order to notice that it disconnects.
const BLOCKED_INPUT_MAX_BYTES: usize = 64 << 10;

/// How a connection ended without an I/O error.
pub enum Ended {
    Closed,
    /// The client violated the protocol, so nothing that follows can be parsed.
    Misunderstood(ProtocolError),
}

/// A connection's stream and its unparsed input.
struct Channel<'c> {
    stream: &'c mut Stream,
    input: BytesMut,
    reservation: Reservation<'c>,
}

/// Answers commands until the connection ends.
pub async fn run(session: &mut Session, stream: &mut Stream, budget: &Budget) -> io::Result<Ended> {
    let mut channel = Channel { stream, input: BytesMut::new(), reservation: budget.reservation() };
    let (mut output, mut requests) = (BytesMut::new(), Requests::default());
    let sign_in_by = Instant::now() + SIGN_IN_LIMIT;
    loop {
        let sender = if session.is_of_stranger() { Sender::Stranger } else { Sender::Known };
        match requests.next(&mut channel.input, sender) {
            Ok(Some(words)) => {
                // Boxed, so that idle connections don't each carry these large futures.
                let next = match session.may_block(&words) {
                    true => Box::pin(channel.execute_blocking(session, words, &mut output)).await?,
                    false => Some(Box::pin(session.take(words, &mut output)).await),
                };
                let Some(next) = next else { return Ok(Ended::Closed) };
                if output.len() >= REPLIES_BYTES || next == Next::Close {
                    channel.write(&mut output).await?;
                }
                if next == Next::Close {
                    return Ok(Ended::Closed);
                }
            }
            Ok(None) => {
                session.settle(&mut output).await;
                if !output.is_empty() {
                    channel.write(&mut output).await?;
                    // More commands may have arrived during the write.
                    continue;
                }
                channel.reservation.resize(0);
                if channel.input.is_empty() {
                    // An idle connection holds no buffers.
                    (channel.input, output) = (BytesMut::new(), BytesMut::new());
                }
                let must_sign_in = sender == Sender::Stranger && !session.connection.visitor.is_here();
                tokio::select! {
                    biased;
                    () = sleep_until(sign_in_by), if must_sign_in => return Ok(Ended::Closed),
                    heard = session.hear() => match heard {
                        Some(message) => message.write(session.protocol, &mut output),
                        None => return Ok(Ended::Closed),
                    },
                    read = channel.stream.read(&mut channel.input) => {
                        if read? == 0 {
                            return Ok(Ended::Closed);
                        }
                    }
                }
            }
            Err(error) => {
                session.settle(&mut output).await;
                channel.write(&mut output).await?;
                return Ok(Ended::Misunderstood(error));
            }
        }
    }
}

impl Channel<'_> {
    async fn write(&mut self, output: &mut BytesMut) -> io::Result<()> {
        self.stream.write(output, &mut self.input, &mut self.reservation).await
    }

    /// Sends the pending replies, then executes a command that may block. Published messages are delivered while it
    /// waits. Returns `None` if the connection ends first.
    async fn execute_blocking(
        &mut self,
        session: &mut Session,
        words: Vec<Bytes>,
        output: &mut BytesMut,
    ) -> io::Result<Option<Next>> {
        session.settle(output).await;
        self.write(output).await?;
        let (protocol, mut subscriber) = (session.protocol, session.of_same_user());
        session.swap_subscriptions(&mut subscriber);
        let next = {
            let mut executed = std::pin::pin!(session.answer(words, output));
            loop {
                let may_read = self.input.len() < BLOCKED_INPUT_MAX_BYTES;
                tokio::select! {
                    biased;
                    next = &mut executed => break next,
                    read = self.stream.read(&mut self.input), if may_read => if read? == 0 {
                        return Ok(None);
                    },
                    heard = subscriber.hear() => {
                        let (Some(message), mut push) = (heard, BytesMut::new()) else { return Ok(None) };
                        message.write(protocol, &mut push);
                        self.write(&mut push).await?;
                    }
                }
            }
        };
        session.swap_subscriptions(&mut subscriber);
        Ok(Some(next))
    }
}
