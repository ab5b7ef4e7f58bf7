//! A *round* executes the commands of several blocked clients in one transaction, in order, until one finds no data.
//!
//! A client can leave at any time, because it disconnects, times out or is unblocked. A round skips a client that has
//! left. Once the round has popped an element for a client, that client is *in doubt*, and a timeout or `CLIENT UNBLOCK`
//! must wait for the commit's outcome. So every committed pop has a reply, unless the connection closes during the
//! commit.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use nodenomad_client::Error;
use nodenomad_gateway::memory::Reservation;
use nodenomad_resp::reply::Reply;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::collections;
use crate::command_table::{Command, CommandEntry};
use crate::commands::blocking::BlockingCommand;
use crate::commands::dispatch;
use crate::commands::keyspace::Keyspace;

/// The maximum number of clients in a round.
pub const ROUND_CLIENTS: usize = 128;
/// A round takes no further client once their arguments or their replies have reached this size.
pub const ROUND_BYTES: usize = 256 << 10;

/// A blocking command that has no reply yet. Its connection shares it with the rounds that execute it.
pub struct BlockedClient {
    pub entry: &'static CommandEntry,
    pub args: Vec<Bytes>,
    /// The connection's reservation.
    memory: Reservation,
    state: Mutex<ClientState>,
    /// Signals a change of the state, and that the client may be able to start a round.
    pub wakeup: Notify,
}

#[derive(Default)]
struct ClientState {
    /// The command has waited, so a key of another type is no longer an error.
    has_waited: bool,
    /// A round has found no data for this command.
    has_found_nothing: bool,
    has_left: bool,
    is_in_doubt: bool,
    result: Option<Result<Reply, Error>>,
}

/// The clients that one job serves.
pub struct Round {
    pub clients: Vec<Arc<BlockedClient>>,
    /// The list or sorted set that all clients wait for. The round ends when that key is gone.
    pub source: Option<Bytes>,
    /// The last execution has found that no data is left.
    is_drained: AtomicBool,
}

/// Makes a client leave when its connection's future is dropped.
pub struct Presence(pub Arc<BlockedClient>);

impl BlockedClient {
    /// Stands in for a client of the node that has forwarded its round.
    pub fn remote(
        entry: &'static CommandEntry,
        args: Vec<Bytes>,
        memory: &Reservation,
        has_waited: bool,
        has_left: bool,
    ) -> Arc<BlockedClient> {
        let state = Mutex::new(ClientState { has_waited, has_left, ..ClientState::default() });
        Arc::new(BlockedClient { entry, args, memory: memory.clone(), state, wakeup: Notify::new() })
    }

    pub fn command(&self) -> (Command, Vec<Bytes>) {
        (self.entry.command, self.args.clone())
    }

    pub fn bytes(&self) -> usize {
        self.args.iter().map(Bytes::len).sum()
    }

    pub fn has_waited(&self) -> bool {
        self.state.lock().has_waited
    }

    pub fn set_waited(&self) {
        self.state.lock().has_waited = true;
    }

    pub fn has_found_nothing(&self) -> bool {
        self.state.lock().has_found_nothing
    }

    /// Records that the command has found no data, unless the client has left and may not have been tried.
    pub fn set_found_nothing(&self) {
        let mut state = self.state.lock();
        if !state.has_left {
            (state.has_waited, state.has_found_nothing) = (true, true);
        }
    }

    /// Whether the client has a result, or no longer wants one.
    pub fn has_left(&self) -> bool {
        self.state.lock().has_left
    }

    pub fn take_result(&self) -> Option<Result<Reply, Error>> {
        self.state.lock().result.take()
    }

    /// Stops waiting. Returns the result if a round has served the client first.
    pub async fn leave(&self) -> Option<Result<Reply, Error>> {
        loop {
            {
                let mut state = self.state.lock();
                state.has_left = true;
                if !state.is_in_doubt {
                    return state.result.take();
                }
            }
            self.wakeup.notified().await;
        }
    }

    /// Returns whether the command may be executed.
    fn begin(&self) -> bool {
        let mut state = self.state.lock();
        state.is_in_doubt = !state.has_left;
        state.is_in_doubt
    }

    /// Records that the command has had no effect.
    fn clear_doubt(&self) {
        let mut state = self.state.lock();
        if std::mem::take(&mut state.is_in_doubt) && state.has_left {
            self.wakeup.notify_one();
        }
    }

    fn finish(&self, result: Result<Reply, Error>) {
        let mut state = self.state.lock();
        (state.result, state.is_in_doubt, state.has_left) = (Some(result), false, true);
        self.wakeup.notify_one();
    }

    /// Tries the command once. Returns `None` if it must keep waiting.
    async fn attempt(&self, keyspace: &mut Keyspace) -> Result<Option<Reply>, Error> {
        let Some(Ok(blocking)) = BlockingCommand::parse(self.entry, &self.args) else { return Ok(None) };
        if !self.has_waited() {
            let reply = dispatch::run(&self.args, keyspace).await?;
            return Ok(reply.filter(|reply| *reply != blocking.timeout_reply()));
        }
        let Some(reply) = blocking.retry(keyspace).await? else { return Ok(None) };
        keyspace.journal.iter_mut().for_each(|journal| journal.end_command(&self.args, &reply));
        keyspace.check_limits(&reply)?;
        Ok(Some(reply))
    }
}

impl Presence {
    pub fn new(entry: &'static CommandEntry, args: Vec<Bytes>, memory: &Reservation) -> Presence {
        let (memory, state, wakeup) = (memory.clone(), Mutex::default(), Notify::new());
        Presence(Arc::new(BlockedClient { entry, args, memory, state, wakeup }))
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        self.0.state.lock().has_left = true;
    }
}

impl Round {
    pub fn new(clients: Vec<Arc<BlockedClient>>, source: Option<Bytes>) -> Arc<Round> {
        Arc::new(Round { clients, source, is_drained: AtomicBool::new(false) })
    }

    /// Executes the commands, and returns a reply or `None` for each client that was reached. An earlier execution of
    /// this round must have aborted.
    pub async fn run(&self, keyspace: &mut Keyspace) -> Result<Vec<Option<Reply>>, Error> {
        self.cancel();
        let (mut replies, mut bytes, mut is_drained) = (Vec::new(), 0, false);
        for (position, client) in self.clients.iter().enumerate() {
            if let Some(source) = self.source.as_ref().filter(|_| position > 0) {
                is_drained = !keyspace.exists(source).await?;
            }
            keyspace.begin_unit()?;
            if is_drained || bytes >= ROUND_BYTES || position > 0 && keyspace.has_long_version_log() {
                break;
            }
            // The clients of `BLMOVE` often have their own destinations. Reading those of all clients would make the
            // round conflict with the writes of clients that it does not serve.
            if position.is_power_of_two() {
                let next = self.clients[position..].iter().take(position);
                let keys = next.flat_map(|client| collections::keys(client.entry, &client.args));
                keyspace.prefetch(&Vec::from_iter(keys.cloned())).await?;
            }
            if !client.begin() {
                replies.push(None);
                continue;
            }
            let reply = client.attempt(keyspace).await?;
            let reply_bytes = reply.as_ref().map_or(0, Reply::memory_bytes);
            keyspace.usage.retain(reply_bytes)?;
            (bytes, is_drained) = (bytes + reply_bytes, reply.is_none());
            replies.push(reply);
            if is_drained {
                client.clear_doubt();
                break;
            }
        }
        self.is_drained.store(is_drained, Ordering::Relaxed);
        Ok(replies)
    }

    /// Takes over an execution by another node, before it commits. Returns false if a client with a reply has left.
    pub fn adopt(&self, replies: &[Option<Reply>], is_drained: bool) -> bool {
        self.cancel();
        self.is_drained.store(is_drained, Ordering::Relaxed);
        self.clients.iter().zip(replies).all(|(client, reply)| reply.is_none() || client.begin())
    }

    pub fn is_drained(&self) -> bool {
        self.is_drained.load(Ordering::Relaxed)
    }

    /// Hands out the replies of the execution that has committed. Returns whether no data is left.
    pub fn deliver(&self, replies: Vec<Option<Reply>>) -> bool {
        for (client, reply) in self.clients.iter().zip(replies) {
            match reply {
                Some(reply) => {
                    // The element has been popped, so the client gets it even if the budget is exhausted.
                    let _ = client.memory.try_grow(reply.memory_bytes());
                    client.finish(Ok(reply));
                }
                None => client.set_found_nothing(),
            }
        }
        self.is_drained()
    }

    /// Reports an error to the clients whose commands may have taken effect, or else to the first client.
    pub fn fail(&self, error: &Error) {
        let mut affected = Vec::from_iter(self.clients.iter().filter(|it| it.state.lock().is_in_doubt));
        if affected.is_empty() {
            affected.extend(self.clients.iter().find(|client| !client.has_left()));
        }
        affected.into_iter().for_each(|client| client.finish(Err(error.clone())));
    }

    /// Records that the round has had no effect, and lets all clients keep waiting.
    pub fn cancel(&self) {
        self.clients.iter().for_each(|client| client.clear_doubt());
    }
}
