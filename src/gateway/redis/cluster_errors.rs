//! Maps cluster errors to Redis error replies. Clients decide how to react from the first word of the error.

use nodenomad_client::{Cause, Error};
use nodenomad_gateway::memory::Exhausted;
use nodenomad_model::wire::Refusal;
use nodenomad_resp::reply::Reply;

use crate::error_replies::{NOT_AN_INTEGER, OVERFLOW, TOO_LONG};

/// Most clients retry the command after either of these two errors.
const LOADING: &str = "LOADING Redis is loading the dataset in memory";
const CONTENDED: &str = "TRYAGAIN the command conflicted with other writes every time";
/// Sentinel clients take this error for a change of the master. node-redis ignores a disconnection if it can reconnect.
pub const NOT_MASTER: &str = "READONLY this node is cut off from the cluster; nothing changed";

pub fn to_error_reply(error: &Error) -> Reply {
    let cause = error.cause();
    let reason = match cause {
        Cause::Refused { reason, .. } => *reason,
        _ => Refusal::Unspecified,
    };
    if let Some(Exhausted { budget_bytes }) = Exhausted::from_error(error) {
        let mib = budget_bytes >> 20;
        return Reply::error(format!(
            "OOM the command does not fit into the free part of this node's {mib} MiB for requests; nothing changed"
        ));
    }
    Reply::error(match error {
        Error::Invalid(_) if reason == Refusal::NotANumber => NOT_AN_INTEGER.to_owned(),
        Error::Invalid(_) if reason == Refusal::Overflow => OVERFLOW.to_owned(),
        Error::Invalid(Cause::ValueTooLong { .. }) => TOO_LONG.to_owned(),
        Error::Unreachable(_) | Error::TimedOut(_) => LOADING.to_owned(),
        Error::Conflict(_) => format!("{CONTENDED}: {cause}"),
        Error::Full(_) => "OOM command not allowed when used memory > 'maxmemory'.".to_owned(),
        Error::Forbidden(_) => format!("NOPERM {cause}"),
        Error::Unknown(Cause::Partial { applied: 1.., .. }) => format!("UNCERTAIN {error}: {cause}"),
        Error::Unknown(_) => format!("UNCERTAIN the write may or may not have been applied: {cause}"),
        _ => format!("ERR {error}: {cause}"),
    })
}

/// Converts an error that clients would retry into an equivalent one that they do not retry. Returns `None`
/// for any other reply.
///
/// A client retries its whole pipeline, and so would repeat the other commands in it.
pub fn without_retry(reply: &Reply) -> Option<Reply> {
    let Reply::Error(text) = reply else { return None };
    let cause = match text.as_str() {
        LOADING => "its shard has no leader or quorum",
        _ if text.starts_with(CONTENDED) => "it conflicted with other writes",
        _ => return None,
    };
    Some(Reply::error(format!(
        "UNAVAILABLE this command was not executed, because {cause}; others in the pipeline may have been"
    )))
}
