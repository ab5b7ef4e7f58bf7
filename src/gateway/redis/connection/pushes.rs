//! Serves blocked clients before the next command of the connection that has pushed their data, as Redis does.
//!
//! The push itself does not wait. The connection remembers the awaited keys that it has written, and its next command
//! waits until their [queues have caught up](crate::txn::wait_queue::catch_up). A pipeline is split at that command.
//!
//! A producer would then need two commits for each element while any consumer is idle. So a command that only adds data
//! does not wait, because it takes nothing away from a blocked client. The effect of a script is not known in advance, but
//! a producer repeats its script, so another call of the script that has pushed counts as such a command.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use bytes::Bytes;
use nodenomad_model::data::key::Key;
use nodenomad_resp::number::parse_integer;
use tokio::time::Instant;

use crate::collections;
use crate::command_table::Command;
use crate::commands::catalog::find;
use crate::commands::permissions::storage_key;
use crate::connection::session::Session;
use crate::txn::wait_queue::catch_up::{CATCH_UP_TIMEOUT, Pushes};

/// The maximum number of awaited keys that a connection remembers. It does not wait for the clients of further keys.
pub const PUSHED_KEYS_MAX: usize = 1024;

impl Session {
    /// Whether these commands may add data for a blocked client.
    pub(crate) fn may_feed_waiters(&self, commands: &[(Command, Vec<Bytes>)]) -> bool {
        commands.iter().any(|(command, _)| may_push(*command)) && !self.gateway.waiters.is_idle()
    }

    /// Remembers those of the written keys on which clients are blocked.
    pub(crate) fn record_pushes(&self, written: &[Key]) {
        self.record_pushes_of(&[], written);
    }

    /// Like [`Session::record_pushes`], for a transaction that may be a script.
    pub(crate) fn record_pushes_of(&self, commands: &[(Command, Vec<Bytes>)], written: &[Key]) {
        for key in written.iter().filter(|key| self.gateway.waiters.is_awaited(key)) {
            let at = Instant::now();
            let script = match commands {
                [(command, args)] => script_id(*command, args),
                _ => None,
            };
            let mut pushes = self.pushes.lock();
            let pushes = pushes.get_or_insert_with(|| Pushes { keys: BTreeSet::new(), at, script });
            pushes.at = at;
            pushes.script = script;
            if pushes.keys.len() < PUSHED_KEYS_MAX {
                pushes.keys.insert(key.clone());
            }
        }
    }

    /// Takes the pushes whose clients must be served before this command runs. `EXEC` waits for its whole block.
    pub(crate) fn take_pushes_before(&self, command: Command, args: &[Bytes]) -> Option<Pushes> {
        match (command, &self.queue) {
            (Command::Exec, Some(queue)) => self.take_pushes_before_all(&queue.commands),
            (Command::Multi, _) | (_, Some(_)) => None,
            _ => self.pushes.lock().take_if(|pushes| {
                let is_repeated = pushes.script.is_some() && pushes.script == script_id(command, args);
                !is_repeated && self.must_wait(command, args, &pushes.keys)
            }),
        }
    }

    /// Like [`Session::take_pushes_before`], for the commands of one transaction.
    pub(crate) fn take_pushes_before_all(&self, commands: &[(Command, Vec<Bytes>)]) -> Option<Pushes> {
        self.pushes.lock().take_if(|pushes| {
            commands.iter().any(|(command, args)| self.must_wait(*command, args, &pushes.keys))
        })
    }

    /// The position of the first pipelined command that must wait for the clients of an earlier one.
    pub(crate) fn first_after_push(&self, commands: &[(Command, Vec<Bytes>)]) -> Option<usize> {
        if !self.may_feed_waiters(commands) {
            return None;
        }
        if commands[0].0.is_scripting() {
            return commands.iter().position(|(_, args)| args[1] != commands[0].1[1]);
        }
        let mut pushed = BTreeSet::new();
        for (position, (command, args)) in commands.iter().enumerate() {
            if !pushed.is_empty() && self.must_wait(*command, args, &pushed) {
                return Some(position);
            }
            if may_push(*command) {
                let names = collections::keys(find(&args[0])?, args).into_iter();
                let keys = names.filter_map(|name| storage_key(self.database, name));
                pushed.extend(keys.filter(|key| self.gateway.waiters.is_awaited(key)));
            }
        }
        None
    }

    fn must_wait(&self, command: Command, args: &[Bytes], pushed: &BTreeSet<Key>) -> bool {
        use Command::*;
        pushed.len() >= PUSHED_KEYS_MAX
            || match command {
                Lpush | Rpush | Xadd | Zadd => false,
                Expire => parse_integer(&args[2]).is_none_or(|ttl| ttl <= CATCH_UP_TIMEOUT.as_secs() as i64),
                // Job queues access a job's data between their pushes.
                Get | Hget | Hgetall | Hincrby | Hmget | Hmset | Hset | Incr | Incrby | Psetex | Sadd
                | Set | Setex => {
                    storage_key(self.database, &args[1]).is_some_and(|key| pushed.contains(&key))
                }
                _ => true,
            }
    }
}

/// A hash of the source, the digest or the function name with which a command calls a script.
fn script_id(command: Command, args: &[Bytes]) -> Option<u64> {
    let name = args.get(1).filter(|_| command.is_scripting())?;
    Some(BuildHasherDefault::<DefaultHasher>::default().hash_one(name))
}

/// Whether a command can create a list or a sorted set, or give the readers of a stream something to read.
fn may_push(command: Command) -> bool {
    use Command::*;
    command.is_scripting()
        || matches!(command, Blmove | Brpoplpush | Lmove | Lpush | Rpoplpush | Rpush | Xadd | Xgroup)
        || matches!(command, Zadd | Zdiffstore | Zincrby | Zinterstore | Zrangestore | Zunionstore)
        || matches!(command, Geoadd | Georadius | Georadiusbymember | Geosearchstore)
        || matches!(command, Copy | Move | Rename | Renamenx | Restore | Sort)
}
