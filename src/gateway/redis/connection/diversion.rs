//! Executes the commands that [`crate::commands::route`] diverts to the memory tier or to the outbox.
//!
//! The commands of a batch keep their order, but are not atomic. Commands in a row share one request.

use bytes::Bytes;
use nodenomad_client::Error;
use nodenomad_gateway::ReadPurpose;
use nodenomad_resp::reply::Reply;

use crate::cluster_errors::to_error_reply;
use crate::command_table::{Command, CommandEntry};
use crate::commands::available;
use crate::commands::catalog::find;
use crate::commands::memory_tier::{self, NativeRun, PARTLY_EXECUTED};
use crate::commands::permissions::read_purpose;
use crate::commands::route::Route;
use crate::connection::session::Session;
use crate::txn::batch::may_be_job_specific;

impl Session {
    /// Executes one validated command on its route.
    pub(crate) async fn execute_diverted(
        &self,
        route: Route,
        entry: &CommandEntry,
        args: Vec<Bytes>,
    ) -> Reply {
        match route {
            Route::KeyByKey => self.execute_key_by_key(entry, &args).await,
            _ => self.execute_on(route, entry, args).await,
        }
    }

    async fn execute_on(&self, route: Route, entry: &CommandEntry, args: Vec<Bytes>) -> Reply {
        let commands = [(entry.command, args)];
        let replies = match route {
            Route::Memory => self.execute_in_memory(&commands).await,
            Route::Outbox => self.send_to_outbox(&commands).await.unwrap_or_default(),
            Route::Ordinary | Route::KeyByKey => vec![self.execute_ordinary(&commands[0].1).await],
        };
        replies.into_iter().next().expect("a single command always has a reply")
    }

    async fn execute_ordinary(&self, args: &[Bytes]) -> Reply {
        let entry = find(&args[0]).expect("a validated command is in the table");
        let result = Box::pin(self.execute_key_command(entry, args.to_vec())).await;
        result.unwrap_or_else(|error| to_error_reply(&error))
    }

    /// Executes `MGET`, `EXISTS`, `TOUCH`, `DEL` or `UNLINK` for each key, and combines the replies.
    async fn execute_key_by_key(&self, entry: &CommandEntry, args: &[Bytes]) -> Reply {
        let is_delete = matches!(entry.command, Command::Del | Command::Unlink);
        let (mut values, mut count, mut accepted, mut held_bytes) = (Vec::new(), 0, None, 0);
        for name in &args[1..] {
            let single = vec![args[0].clone(), name.clone()];
            let reply = match self.route(entry, &single) {
                Ok(route) => self.execute_on(route, entry, single).await,
                Err(error_reply) => error_reply,
            };
            let reply = self.reserve_for_reply(reply, held_bytes);
            held_bytes += reply.memory_bytes();
            if matches!(&reply, Reply::Error(text) if text == available::ACCEPTED) {
                accepted = Some(reply);
                continue;
            }
            match reply {
                Reply::Array(found) => values.extend(found),
                Reply::Integer(found) => count += found,
                _ if is_delete && (count > 0 || accepted.is_some()) => return Reply::error(PARTLY_EXECUTED),
                error_reply => return error_reply,
            }
        }
        match entry.command {
            Command::Mget => Reply::Array(values),
            _ => accepted.unwrap_or(Reply::Integer(count)),
        }
    }

    /// Returns a reply for each command.
    pub(crate) async fn execute_in_memory(&self, commands: &[(Command, Vec<Bytes>)]) -> Vec<Reply> {
        // The permissions were checked for each command, so a write may read the key that it updates.
        let is_update = |args: &[Bytes]| {
            find(&args[0]).is_some_and(|it| read_purpose(it, args) == ReadPurpose::ForUpdate)
        };
        let has_update = commands.iter().any(|(_, args)| is_update(args));
        let client = self.cluster(if has_update { ReadPurpose::ForUpdate } else { ReadPurpose::ForCaller });
        let (mut replies, mut held_bytes) = (Vec::with_capacity(commands.len()), 0);
        while replies.len() < commands.len() {
            let (rest, mut run) = (&commands[replies.len()..], NativeRun::default());
            let results = match rest.iter().take_while(|(command, args)| run.push(*command, args)).count() {
                0 => {
                    let args = &rest[0].1;
                    let result: Result<_, Error> = Box::pin(memory_tier::read_and_write(
                        args,
                        &client,
                        &self.gateway.host,
                        &self.memory,
                    ))
                    .await;
                    let reply = result.unwrap_or_else(|error| Some(to_error_reply(&error)));
                    held_bytes += reply.as_ref().map_or(0, Reply::memory_bytes);
                    vec![reply]
                }
                _ => run.execute(&client, &self.memory, &mut held_bytes).await,
            };
            for (result, (_, args)) in results.into_iter().zip(rest) {
                replies.push(match result {
                    Some(reply) => reply,
                    // The class has changed, but the shard has not switched its tier yet.
                    None => self.execute_ordinary(args).await,
                });
            }
        }
        replies
    }

    /// Returns a reply for each command, or `None` if several commands were refused and must be sent one by one.
    pub(crate) async fn send_to_outbox(&self, commands: &[(Command, Vec<Bytes>)]) -> Option<Vec<Reply>> {
        let (mut writes, mut counts) = (Vec::new(), Vec::with_capacity(commands.len()));
        for (command, args) in commands {
            let translated =
                available::translate(*command, args).expect("the route has translated the command");
            counts.push(translated.len());
            writes.extend(translated);
        }
        let results = match self.cluster(ReadPurpose::ForCaller).accept(writes).await {
            Ok(results) => results,
            Err(error) if commands.len() > 1 && may_be_job_specific(&error) => return None,
            Err(Error::Full(cause)) => {
                return Some(vec![Reply::error(format!("OOM {cause}")); commands.len()]);
            }
            Err(error) => return Some(vec![to_error_reply(&error); commands.len()]),
        };
        // An outbox knows nothing of blocked clients. They notice a later delivery when they poll.
        let pushes = commands
            .iter()
            .filter(|(command, _)| matches!(command, Command::Lpush | Command::Rpush | Command::Xadd));
        let ready_keys = Vec::from_iter(pushes.filter_map(|(_, args)| self.database.key(&args[1]).ok()));
        self.gateway.waiters.signal_ready(&ready_keys);
        self.record_pushes(&ready_keys);
        let mut rest = &results[..];
        let replies = commands.iter().zip(counts).map(|((command, _), count)| {
            let own = rest.split_off(..count).expect("every write has a result");
            available::reply(*command, self.gateway.host.node(), own)
        });
        Some(replies.collect())
    }
}
