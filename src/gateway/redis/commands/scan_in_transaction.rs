//! `KEYS`, `SCAN`, `DBSIZE` and `RANDOMKEY` inside a script or a `MULTI` block. They see the transaction's snapshot and
//! its own writes, but no keys in the memory tier, which has no snapshots.

use bytes::Bytes;
use nodenomad_client::{Error, ListedKey};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::requests::glob;
use nodenomad_resp::reply::Reply;

use crate::command_table::Command;
use crate::commands::keyspace::Keyspace;
use crate::commands::random_key;
use crate::commands::scan::{self, ScanArgs};
use crate::memory_usage::{KEY_OVERHEAD_BYTES, ReadLimit, WRITE_COPIES};

/// The number of keys that `KEYS` and `DBSIZE` list at a time.
const PAGE_KEYS: u64 = 1024;

/// Executes one of these commands. Returns `None` for any other command.
pub async fn run(command: Command, args: &[Bytes], keys: &mut Keyspace) -> Result<Option<Reply>, Error> {
    let Some(caller) = keys.job.as_ref().map(|job| job.caller.clone()) else { return Ok(None) };
    let all = keys.database().range();
    Ok(Some(match command {
        Command::Keys => matching(&args[1], keys).await?,
        Command::Dbsize => {
            let (mut rest, mut count) = (Some(all), 0);
            while let Some(page) = next_page(&mut rest, PAGE_KEYS, keys).await? {
                count += page.len();
            }
            Reply::Integer(count as i64)
        }
        Command::Scan => {
            let gateway = keys.client_gateway()?;
            let scan = match ScanArgs::parse(&args[1..]) {
                Ok(scan) => scan,
                Err(error_reply) => return Ok(Some(error_reply)),
            };
            let remaining = match scan.remaining(scan.range(keys.database()), &caller, &gateway).await {
                Ok(remaining) => remaining,
                Err(error_reply) => return Ok(Some(error_reply)),
            };
            let (listed, rest) = keys.list(remaining.range, scan.count()).await?;
            scan.reply(listed, rest.map(|rest| rest.start), remaining.restarts, &caller, &gateway)
        }
        Command::Randomkey => {
            let snapshot = keys.snapshot().await?;
            let (part, _) =
                random_key::candidates(|query| snapshot.keys(query), all.clone(), keys.rng()).await?;
            // The transaction may have deleted all keys of that part.
            for mut rest in [Some(part), Some(all)] {
                while let Some(page) = next_page(&mut rest, random_key::CANDIDATES, keys).await? {
                    if !page.is_empty() {
                        return Ok(Some(scan::any_of(&page, keys.rng())));
                    }
                }
            }
            Reply::Nil
        }
        _ => return Ok(None),
    }))
}

async fn next_page(
    rest: &mut Option<KeyRange>,
    limit: u64,
    keys: &mut Keyspace,
) -> Result<Option<Vec<ListedKey>>, Error> {
    let Some(range) = rest.take() else { return Ok(None) };
    let (page, after) = keys.list(range, limit).await?;
    *rest = after;
    Ok(Some(page))
}

async fn matching(pattern: &Bytes, keys: &mut Keyspace) -> Result<Reply, Error> {
    let (mut rest, mut found) = (Some(glob::range(keys.database(), pattern)), Vec::new());
    let read_limit = ReadLimit::default();
    while let Some(mut page) = next_page(&mut rest, PAGE_KEYS, keys).await? {
        page.retain(|listed| glob::matches(pattern, &listed.key));
        let total_bytes = read_limit.add(page.iter().map(|listed| listed.key.len()).sum())?;
        found.extend(page.into_iter().map(|listed| Reply::Bulk(listed.key)));
        keys.usage.reserve(WRITE_COPIES * total_bytes + found.len() * KEY_OVERHEAD_BYTES)?;
    }
    Ok(Reply::Array(found))
}
