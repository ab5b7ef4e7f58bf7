//! The `CONFIG` command.
//!
//! `notify-keyspace-events` is a cluster setting. The parameters of the slow log belong to this gateway and last until
//! it restarts. All other parameters are fixed, and describe NodeNomad truthfully to the clients that query them.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use nodenomad_gateway::keyspace_events::flags::EventFlags;
use nodenomad_gateway::{OPERATION_TIMEOUT, ReadPurpose, RequiredPermission};
use nodenomad_model::data::key::{Database, VALUE_MAX_BYTES};
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::requests::glob;
use nodenomad_net::wire::{ConfigSet, admin_request};
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::reply::Reply;
use tokio::time::timeout;

use crate::cluster_errors::to_error_reply;
use crate::collections::arguments::is_keyword;
use crate::commands::command_docs::help;
use crate::commands::permissions::deny;
use crate::connection::session::Session;
use crate::connection::slow_log::ENTRIES_MAX;
use crate::connection::subcommands::wrong_subcommand;

/// The cluster setting that holds the bits of `notify-keyspace-events`.
const EVENTS_SETTING: &str = "redis_keyspace_events";

const EVENTS: &str = "notify-keyspace-events";
const SLOW_THRESHOLD: &str = "slowlog-log-slower-than";
const SLOW_CAPACITY: &str = "slowlog-max-len";

/// A new value of a parameter.
enum Change {
    Events(EventFlags),
    SlowThreshold(i64),
    SlowCapacity(usize),
}

impl Session {
    pub(crate) async fn config(&self, args: &[Bytes]) -> Reply {
        let gateway = &self.gateway;
        match (args[1].to_ascii_uppercase().as_slice(), &args[2..]) {
            (b"GET", patterns @ [_, ..]) => {
                let is_requested = |name: &str| {
                    patterns
                        .iter()
                        .any(|pattern| glob::matches(&pattern.to_ascii_lowercase(), name.as_bytes()))
                };
                let found = self.parameters().into_iter().filter(|(name, _)| is_requested(name));
                Reply::Map(found.map(|(name, value)| (Reply::bulk(name), Reply::bulk(value))).collect())
            }
            (b"SET", pairs @ [_, ..]) if pairs.len().is_multiple_of(2) => {
                self.set_parameters(pairs.as_chunks().0).await.err().unwrap_or(Reply::OK)
            }
            (b"RESETSTAT", []) => {
                gateway.statistics.reset(gateway);
                gateway.command_stats.reset();
                Reply::OK
            }
            (b"HELP", _) => help("config"),
            _ => wrong_subcommand("config", &["get", "resetstat", "set"], &args[1]),
        }
    }

    fn parameters(&self) -> Vec<(&'static str, String)> {
        let gateway = &self.gateway;
        vec![
            ("appendfsync", "always".to_owned()),
            ("appendonly", "yes".to_owned()),
            ("cluster-enabled", if gateway.discovery.is_some() { "yes" } else { "no" }.to_owned()),
            ("databases", Database::COUNT.to_string()),
            ("latency-monitor-threshold", "0".to_owned()),
            ("maxclients", gateway.host.budgets().gateway_connections.to_string()),
            ("maxmemory", "0".to_owned()),
            ("maxmemory-policy", "noeviction".to_owned()),
            (EVENTS, gateway.events.load_flags().to_string()),
            ("proto-max-bulk-len", VALUE_MAX_BYTES.to_string()),
            ("save", String::new()),
            (SLOW_THRESHOLD, gateway.slow_log.threshold_micros.load(Ordering::Relaxed).to_string()),
            (SLOW_CAPACITY, gateway.slow_log.capacity().to_string()),
            ("timeout", "0".to_owned()),
        ]
    }

    /// Changes all the parameters or none.
    async fn set_parameters(&self, pairs: &[[Bytes; 2]]) -> Result<(), Reply> {
        let (current, mut changes) = (self.parameters(), Vec::new());
        let may_configure = self.caller.is_allowed(RequiredPermission::Cluster(Verb::Config));
        for [name, value] in pairs {
            let known = current.iter().find(|(known, _)| is_keyword(name, known));
            let change = match known {
                Some((name, _)) => parse_change(name, value)?,
                None => None,
            };
            // Clients and setup scripts often set the value that a parameter already has, which needs no permission.
            let is_current = known.is_some_and(|(_, current)| match change {
                Some(Change::Events(flags)) => flags.to_string() == *current,
                _ => is_keyword(value, current),
            });
            match change {
                // This node's copy of a cluster setting may lag, so even an equal value is written.
                Some(change) if may_configure => changes.push(change),
                _ if is_current => {}
                Some(_) => return Err(deny(&self.caller, "config set")),
                None => {
                    return Err(Reply::error(
                        "ERR CONFIG SET accepts only the values that CONFIG GET returns",
                    ));
                }
            }
        }
        // The only change that can fail comes first.
        if let Some(Change::Events(flags)) =
            changes.iter().rfind(|change| matches!(change, Change::Events(_)))
        {
            self.set_event_flags(*flags).await?;
        }
        for change in changes {
            match change {
                Change::Events(_) => {}
                Change::SlowThreshold(micros) => {
                    self.gateway.slow_log.threshold_micros.store(micros, Ordering::Relaxed)
                }
                Change::SlowCapacity(entries) => self.gateway.slow_log.set_capacity(entries),
            }
        }
        Ok(())
    }

    async fn set_event_flags(&self, flags: EventFlags) -> Result<(), Reply> {
        let (host, is_empty) = (&self.gateway.host, flags == EventFlags::default());
        let (name, value) = (EVENTS_SETTING.to_owned(), flags.bits().to_string());
        let set =
            admin_request::Body::ConfigSet(ConfigSet { name, value, reset: is_empty, expected_stamp: None });
        let mut metadata = host.metadata_changes();
        self.caller
            .client(ReadPurpose::ForCaller)
            .admin(set)
            .await
            .map_err(|error| to_error_reply(&error))?;
        // The client's next command must use the new flags, unless another client has replaced them already.
        let applied = async {
            while self.gateway.events.load_flags() != flags {
                metadata.changed().await;
            }
        };
        let _ = timeout(OPERATION_TIMEOUT / 2, applied).await;
        Ok(())
    }
}

/// Returns `None` for a fixed parameter.
fn parse_change(name: &str, value: &[u8]) -> Result<Option<Change>, Reply> {
    let invalid = |why: &str| {
        Reply::error(format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {why}"))
    };
    let integer = |least: i64, most: i64| match parse_integer(value) {
        Some(number) if (least..=most).contains(&number) => Ok(number),
        Some(_) => Err(invalid(&format!("argument must be between {least} and {most} inclusive"))),
        None => Err(invalid("argument couldn't be parsed into an integer")),
    };
    Ok(Some(match name {
        EVENTS => Change::Events(
            EventFlags::parse(value)
                .ok_or_else(|| invalid("Invalid event class character. Use 'Ag$lshzxeKEtdn'."))?,
        ),
        SLOW_THRESHOLD => Change::SlowThreshold(integer(-1, i64::MAX)?),
        SLOW_CAPACITY => Change::SlowCapacity(integer(0, ENTRIES_MAX as i64)? as usize),
        _ => return Ok(None),
    }))
}
