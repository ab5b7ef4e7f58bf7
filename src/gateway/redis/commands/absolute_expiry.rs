//! Refuses the absolute expiry times that have passed only because the cluster time is ahead of the wall clocks.
//!
//! A command turns an expiry time in the past into a deletion, so the node that commits it cannot notice the mistake.

use bytes::Bytes;
use nodenomad_client::Error;
use nodenomad_model::clock::cluster_time::{PendingStep, check_expiry};
use nodenomad_resp::reply::Reply;

use crate::collections::arguments::{integer_arg, is_keyword};
use crate::collections::hash_expiry::{ExpiryChange, FieldOptions};
use crate::command_table::Command;
use crate::commands::keyspace::Keyspace;
use crate::values::dump;

/// Returns the error reply if the command has such a time.
pub async fn refusal(
    command: Command,
    args: &[Bytes],
    keyspace: &mut Keyspace,
) -> Result<Option<Reply>, Error> {
    let mut times_ms = if command == Command::Restore { dump::field_expiries(&args[3]) } else { Vec::new() };
    times_ms.extend(time_argument(command, args));
    for at_ms in times_ms {
        let now_ms = keyspace.now_ms().await?;
        if let Err(message) = check_expiry(at_ms, now_ms, keyspace.time_lead_ms()) {
            return Ok(Some(Reply::error(format!("ERR {message}"))));
        }
    }
    Ok(None)
}

/// Returns the time in milliseconds. Invalid arguments are left to the command.
fn time_argument(command: Command, args: &[Bytes]) -> Option<u64> {
    let time = |arg: &Bytes, unit_ms: u64| u64::try_from(integer_arg(arg).ok()?).ok()?.checked_mul(unit_ms);
    let option = |pair: &[Bytes]| match &pair[0].to_ascii_uppercase()[..] {
        b"EXAT" => time(&pair[1], 1000),
        b"PXAT" => time(&pair[1], 1),
        _ => None,
    };
    match command {
        Command::Expireat | Command::Hexpireat => time(&args[2], 1000),
        Command::Pexpireat | Command::Hpexpireat => time(&args[2], 1),
        Command::Restore if args[4..].iter().any(|arg| is_keyword(arg, "ABSTTL")) => time(&args[2], 1),
        Command::Set => args[3..].windows(2).find_map(option),
        Command::Getex => args[2..].windows(2).find_map(option),
        // A relative time counts from 1970 here, which is before any lead.
        Command::Hgetex | Command::Hsetex => {
            match FieldOptions::parse(command, args, 0, PendingStep::default()).ok()?.expiry {
                ExpiryChange::At(at_ms) => Some(at_ms),
                ExpiryChange::Keep | ExpiryChange::Clear => None,
            }
        }
        _ => None,
    }
}
