//! Carrying out one command on keys, whichever it is, in a transaction.
//!
//! Promises: one that waits for something to come looks once. Does not: ask whether its user may give it.

use bytes::Bytes;

use super::blocking::Blocking;
use super::catalog::find;
use super::keyspace::Keyspace;
use super::reply::Reply;
use super::{collections, keys, strings};
use nodenomad_client::Error;

/// Carries a command out; `None` if it is not about keys.
///
/// # Errors
///
/// If the cluster cannot answer.
pub async fn run(words: &[Bytes], keyspace: &mut Keyspace) -> Result<Option<Reply>, Error> {
    let Some(entry) = find(&words[0]) else { return Ok(None) };
    match Blocking::of(entry, words) {
        Some(Ok(blocking)) => {
            let come = blocking.attempt(keyspace).await?;
            return Ok(Some(come.unwrap_or_else(|| blocking.nothing())));
        }
        Some(Err(refused)) => return Ok(Some(refused)),
        None => {}
    }
    if let Some(entry) = collections::find(&words[0]) {
        return keyspace.carry_out(entry, words).await.map(Some);
    }
    match strings::run(entry.command, words, keyspace).await? {
        Some(reply) => Ok(Some(reply)),
        None => keys::run(entry.command, words, keyspace).await,
    }
}
