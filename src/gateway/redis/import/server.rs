//! A live source: how to connect to it, and what it reports about itself.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use rustls::ClientConfig;

use super::error::ImportError;
use super::groups::field;
use super::resp_client::{RespClient, RespClientError, RespValue};
use crate::script::function_dump;

const SLOTS: u64 = 16_384;
/// The usual commands that create a key.
const CREATING_COMMANDS: [&str; 16] = [
    "set", "setex", "psetex", "setnx", "mset", "incr", "incrby", "hset", "hmset", "hincrby", "lpush",
    "rpush", "sadd", "zadd", "xadd", "restore",
];

/// A Redis server, or any node of a Redis Cluster. It has no `Debug`, because it contains a password.
pub struct Server {
    /// `HOST:PORT`
    pub address: String,
    pub tls: Option<Arc<ClientConfig>>,
    pub user: Option<String>,
    pub password: Option<String>,
}

/// A server that holds a part of the source's keys, with a connection to it.
pub struct Primary {
    pub address: String,
    /// Its ranges of slots. Empty outside a Redis Cluster.
    pub slots: String,
    pub connection: RespClient,
}

pub fn command(args: &[&str]) -> Vec<Bytes> {
    args.iter().map(|arg| Bytes::copy_from_slice(arg.as_bytes())).collect()
}

/// Whether an error reply means that the server lacks a command.
pub fn is_unknown_command(error: &str) -> bool {
    error.starts_with("ERR unknown command")
}

impl Server {
    /// Connects to this server, or to another node of its cluster.
    pub(super) async fn connect(&self, address: &str) -> Result<RespClient, RespClientError> {
        let mut connection = RespClient::connect(address, self.tls.clone()).await?;
        let Some(password) = &self.password else { return Ok(connection) };
        let args: Vec<&str> =
            ["AUTH"].into_iter().chain(self.user.as_deref()).chain([&password[..]]).collect();
        match connection.request(&command(&args)).await {
            // This reply quotes the arguments.
            Err(RespClientError::Refused(error)) if is_unknown_command(&error) => {
                Err(RespClientError::Refused("ERR unknown command 'AUTH'".to_owned()))
            }
            reply => reply.map(|_| connection),
        }
    }

    /// Connects to the server itself, or to all primaries of its cluster in the order of their slots.
    pub(super) async fn primaries(&self) -> Result<Vec<Primary>, ImportError> {
        self.primaries_from(&self.address).await
    }

    /// Like [`Server::primaries`], but queries this node.
    pub(super) async fn primaries_from(&self, node: &str) -> Result<Vec<Primary>, ImportError> {
        let mut connection = self.connect(node).await?;
        let refusal = match connection.request(&command(&["CLUSTER", "SLOTS"])).await {
            Err(RespClientError::Refused(refusal)) => refusal,
            reply => {
                let mut primaries = Vec::new();
                for (address, slots) in owners(&reply?, node)? {
                    primaries.push(Primary { connection: self.connect(&address).await?, address, slots });
                }
                return Ok(primaries);
            }
        };
        // A node of a cluster must not pass for the whole source. Unlike `INFO`, no ACL can forbid `HELLO`.
        let is_cluster = match connection.request(&command(&["HELLO", "2"])).await {
            Ok(RespValue::Array(fields)) => {
                field(&fields, "mode") == Some(&RespValue::Text("cluster".into()))
            }
            Ok(_) | Err(RespClientError::Refused(_)) => false,
            Err(error) => return Err(error.into()),
        };
        if is_cluster || refusal.starts_with("NOAUTH") {
            return Err(RespClientError::Refused(refusal).into());
        }
        Ok(vec![Primary { address: node.to_owned(), slots: String::new(), connection }])
    }
}

/// The address and the slots of each primary in a reply to `CLUSTER SLOTS` from the node at `asked`.
fn owners(reply: &RespValue, asked: &str) -> Result<Vec<(String, String)>, ImportError> {
    use RespValue::{Array, Integer, Text};
    let Array(rows) = reply else { return Err(RespClientError::InvalidReply.into()) };
    let parse = |row: &RespValue| {
        let Array(row) = row else { return None };
        let [Integer(first), Integer(last), Array(node), ..] = &row[..] else { return None };
        let [host, Integer(port), ..] = &node[..] else { return None };
        // A node that knows no address of its own reports an empty one.
        let host = match host {
            Text(host) if host.contains(&b':') => format!("[{}]", String::from_utf8_lossy(host)),
            Text(host) if !host.is_empty() => String::from_utf8_lossy(host).into_owned(),
            _ => asked.rsplit_once(':')?.0.to_owned(),
        };
        Some((u16::try_from(*first).ok()?, u16::try_from(*last).ok()?, format!("{host}:{port}")))
    };
    let mut ranges: Vec<_> =
        rows.iter().map(parse).collect::<Option<_>>().ok_or(RespClientError::InvalidReply)?;
    ranges.sort();
    let served: u64 = ranges.iter().map(|(first, last, _)| u64::from(last.saturating_sub(*first)) + 1).sum();
    if served < SLOTS {
        return Err(ImportError::UnservedSlots(served));
    }
    let mut owners: Vec<(String, String)> = Vec::new();
    for (first, last, address) in ranges {
        match owners.iter_mut().find(|(owner, _)| *owner == address) {
            Some((_, slots)) => slots.push_str(&format!(",{first}-{last}")),
            None => owners.push((address, format!("{first}-{last}"))),
        }
    }
    Ok(owners)
}

impl Primary {
    /// The fields of a section of `INFO`. A user who is not allowed to run that command gets none.
    pub async fn info(&mut self, section: &str) -> Result<BTreeMap<String, String>, RespClientError> {
        let text = match self.connection.request(&command(&["INFO", section])).await {
            Ok(RespValue::Text(text)) => text,
            // An empty section would mean that the source has no keys.
            Err(error) if section == "keyspace" => return Err(error),
            Ok(_) | Err(RespClientError::Refused(_)) => Bytes::new(),
            Err(error) => return Err(error),
        };
        let text = String::from_utf8_lossy(&text);
        let fields = text.lines().filter_map(|line| line.split_once(':'));
        Ok(fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    /// The number of keys in each database that has any. `None` if the server does not report it.
    pub async fn databases(&mut self) -> Result<Option<BTreeMap<u64, u64>>, RespClientError> {
        // Unlike the section `keyspace`, this one is never empty.
        if self.info("server").await?.is_empty() {
            return Ok(None);
        }
        let parse = |(name, value): (&String, &String)| {
            let keys = value.strip_prefix("keys=")?.split(',').next()?;
            Some((name.strip_prefix("db")?.parse::<u64>().ok()?, keys.parse::<u64>().ok()?))
        };
        Ok(Some(self.info("keyspace").await?.iter().filter_map(parse).collect()))
    }

    /// Whether the server shows a sign of a write since its start. One that has restarted without its data shows none.
    pub async fn has_been_written(&mut self) -> Result<bool, RespClientError> {
        let fields = self.info("all").await?;
        let is_positive = |name: &str| fields.get(name).is_some_and(|count| count != "0");
        // Saving resets the number of changes. `rdb_saves` proves nothing, because a fresh server can be saved too.
        let was_called = |name: &&str| {
            fields.get(&format!("cmdstat_{name}")).is_some_and(|counts| !counts.starts_with("calls=0,"))
        };
        Ok(is_positive("rdb_changes_since_last_save")
            || is_positive("expired_keys")
            || CREATING_COMMANDS.iter().any(was_called))
    }

    /// The end of the primary's replication stream.
    pub async fn offset(&mut self) -> Result<u64, RespClientError> {
        let fields = self.info("replication").await?;
        // The source can itself be a replica. Its offset then stands still while its primary accepts writes.
        if fields.get("master_link_status").is_some_and(|status| status != "up") {
            return Err(io::Error::other("the source is a replica that has lost its primary").into());
        }
        let offset = fields.get("master_repl_offset").and_then(|it| it.parse().ok());
        offset
            .ok_or_else(|| RespClientError::Refused("INFO does not report the replication offset".to_owned()))
    }

    /// The ID of the primary's replication stream, and then that of the stream which it has continued.
    pub async fn replication_ids(&mut self) -> Result<Vec<String>, RespClientError> {
        let mut fields = self.info("replication").await?;
        Ok(["master_replid", "master_replid2"].into_iter().filter_map(|name| fields.remove(name)).collect())
    }

    /// The code of each function library.
    pub async fn libraries(&mut self) -> Result<Vec<Bytes>, ImportError> {
        match self.connection.request(&command(&["FUNCTION", "DUMP"])).await {
            Ok(RespValue::Text(payload)) => function_dump::decode(&payload).map_err(ImportError::Functions),
            Ok(_) => Err(RespClientError::InvalidReply.into()),
            Err(RespClientError::Refused(error)) if is_unknown_command(&error) => Ok(Vec::new()),
            Err(RespClientError::Refused(error)) => Err(ImportError::Functions(error)),
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn primaries_are_ordered_by_slot_and_must_serve_all_slots() {
        use RespValue::{Array, Integer, Text};
        let row = |first, last, host: &'static str, port| {
            Array(vec![Integer(first), Integer(last), Array(vec![Text(host.into()), Integer(port)])])
        };
        let rows = vec![row(10, 99, "::1", 2), row(100, 16_383, "", 1), row(0, 9, "", 1)];
        let expected = [("seed:1", "0-9,100-16383"), ("[::1]:2", "10-99")];
        let expected = expected.map(|(address, slots)| (address.to_owned(), slots.to_owned()));
        assert_eq!(owners(&Array(rows.clone()), "seed:9").unwrap(), expected);
        let partial = owners(&Array(rows[..1].to_vec()), "seed:9");
        assert!(matches!(partial, Err(ImportError::UnservedSlots(90))), "{partial:?}");
    }
}
