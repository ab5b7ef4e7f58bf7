//! Error replies for invalid commands. The constants match Redis word for word, because applications compare
//! these texts.

use nodenomad_gateway::{CHANNEL_MAX_BYTES, MESSAGE_MAX_BYTES};
use nodenomad_resp::reply::Reply;

pub const SYNTAX: &str = "ERR syntax error";
pub const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
pub const NOT_A_FLOAT: &str = "ERR value is not a valid float";
pub const NO_SUCH_KEY: &str = "ERR no such key";
pub const INVALID_CURSOR: &str = "ERR invalid cursor";
pub const NEGATIVE_TIMEOUT: &str = "ERR timeout is negative";
pub const OVERFLOW: &str = "ERR increment or decrement would overflow";
pub const TOO_LONG: &str = "ERR string exceeds maximum allowed size (proto-max-bulk-len)";
pub const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";

/// A subcommand is named as in `client|list`.
pub fn wrong_arity(command: &str) -> Reply {
    Reply::error(format!("ERR wrong number of arguments for '{command}' command"))
}

/// Returns an error if a pub/sub message or its channel name is too large.
pub fn oversized_message(channel: &[u8], message: &[u8]) -> Option<Reply> {
    (channel.len() > CHANNEL_MAX_BYTES || message.len() > MESSAGE_MAX_BYTES).then(|| {
        Reply::error(format!(
            "ERR a message is limited to {MESSAGE_MAX_BYTES} bytes, and a channel name to \
             {CHANNEL_MAX_BYTES} bytes"
        ))
    })
}
