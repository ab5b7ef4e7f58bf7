//! Dispatches one command on keys within a transaction. A blocking command is tried once.

use bytes::Bytes;
use nodenomad_client::Error;
use nodenomad_resp::reply::Reply;

use crate::collections;
use crate::collections::arguments::is_keyword;
use crate::command_table::{Command, CommandEntry};
use crate::commands::blocking::BlockingCommand;
use crate::commands::catalog::find;
use crate::commands::command_docs::help;
use crate::commands::keyspace::Keyspace;
use crate::commands::keyspace::removals::removed_from;
use crate::commands::{absolute_expiry, keys, scan_in_transaction, strings};
use crate::values;

/// Executes a command. Returns `None` if it does not access keys.
///
/// # Errors
///
/// If a request to the cluster fails, or the transaction has become too large.
pub async fn run(args: &[Bytes], keyspace: &mut Keyspace) -> Result<Option<Reply>, Error> {
    let Some(entry) = find(&args[0]) else { return Ok(None) };
    if keyspace.journal.as_ref().is_some_and(|journal| journal.needs_old_rows()) {
        keyspace.prefetch(&collections::keys(entry, args).into_iter().cloned().collect::<Vec<_>>()).await?;
    }
    let reply = execute(entry, args, keyspace).await?;
    let removed = removed_from(entry.command, args);
    if !removed.is_empty() && !matches!(reply, Some(Reply::Error(_))) {
        keyspace.record_removals(removed).await?;
    }
    if let (Some(journal), Some(reply)) = (&mut keyspace.journal, &reply) {
        journal.end_command(args, reply);
    }
    reply.iter().try_for_each(|reply| keyspace.check_limits(reply))?;
    Ok(reply)
}

async fn execute(
    entry: &CommandEntry,
    args: &[Bytes],
    keyspace: &mut Keyspace,
) -> Result<Option<Reply>, Error> {
    match BlockingCommand::parse(entry, args) {
        Some(Ok(blocking)) => {
            let available = blocking.attempt(keyspace).await?;
            return Ok(Some(available.unwrap_or_else(|| blocking.timeout_reply())));
        }
        Some(Err(error_reply)) => return Ok(Some(error_reply)),
        None => {}
    }
    if matches!((entry.command, args), (Command::Memory | Command::Object | Command::Xgroup | Command::Xinfo, [_, arg]) if is_keyword(arg, "HELP"))
    {
        return Ok(Some(help(entry.name)));
    }
    if keyspace.time_lead_ms() > 0
        && let Some(refusal) = Box::pin(absolute_expiry::refusal(entry.command, args, keyspace)).await?
    {
        return Ok(Some(refusal));
    }
    if let Some(entry) = collections::find(&args[0]) {
        return keyspace.run_collection_command(entry, args).await.map(Some);
    }
    match strings::run(entry.command, args, keyspace).await? {
        Some(reply) => Ok(Some(reply)),
        None => match keys::run(entry.command, args, keyspace).await? {
            Some(reply) => Ok(Some(reply)),
            None if values::find(&args[0]).is_some() => {
                Box::pin(keyspace.run_value_command(entry, args)).await.map(Some)
            }
            None => Box::pin(scan_in_transaction::run(entry.command, args, keyspace)).await,
        },
    }
}
