//! Executes one command on keys in a transaction. A blocking command is tried once.

use bytes::Bytes;

use super::arguments::is;
use super::blocking::Blocking;
use super::catalog::find;
use super::commands::help;
use super::keyspace::Keyspace;
use super::reply::Reply;
use super::table::{Command, Entry};
use super::{collections, keys, strings};
use nodenomad_client::Error;

/// Executes a command. Returns `None` if it is not about keys.
///
/// # Errors
///
/// If the cluster cannot answer, or the transaction has become too large.
pub async fn run(words: &[Bytes], keyspace: &mut Keyspace) -> Result<Option<Reply>, Error> {
    let Some(entry) = find(&words[0]) else { return Ok(None) };
    let reply = execute(entry, words, keyspace).await?;
    reply.iter().try_for_each(|reply| keyspace.check_limits(reply))?;
    Ok(reply)
}

async fn execute(entry: &Entry, words: &[Bytes], keyspace: &mut Keyspace) -> Result<Option<Reply>, Error> {
    match Blocking::of(entry, words) {
        Some(Ok(blocking)) => {
            let come = blocking.attempt(keyspace).await?;
            return Ok(Some(come.unwrap_or_else(|| blocking.nothing())));
        }
        Some(Err(refused)) => return Ok(Some(refused)),
        None => {}
    }
    if matches!((entry.command, words), (Command::Object | Command::Xinfo, [_, word]) if is(word, "HELP")) {
        return Ok(Some(help(entry.name)));
    }
    if let Some(entry) = collections::find(&words[0]) {
        return keyspace.carry_out(entry, words).await.map(Some);
    }
    match strings::run(entry.command, words, keyspace).await? {
        Some(reply) => Ok(Some(reply)),
        None => keys::run(entry.command, words, keyspace).await,
    }
}
