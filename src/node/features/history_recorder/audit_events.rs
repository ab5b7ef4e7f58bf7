//! Reads the lines of the audit log ([`crate::features::audit`]) as events.

use std::io;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use nodenomad_machine::disk::Disk;
use nodenomad_model::metadata::config;
use nodenomad_model::reports::timeline::{NewestEvents, event};
use nodenomad_model::wire::TimelineEvent;
use nodenomad_net::wire::EventQuery;
use serde::Deserialize;

use crate::features::audit::files::AuditFiles;

/// How the descriptions of the start and the end of a session begin.
const LOGINS: [&str; 3] = ["log in ", "connect with ", "end a login "];

#[derive(Deserialize)]
struct Line {
    time: String,
    who: String,
    #[serde(default)]
    address: String,
    what: String,
    result: String,
}

/// Adds the entries that the query selects.
pub(super) fn read(disk: Arc<dyn Disk>, query: &EventQuery, newest: &mut NewestEvents) -> io::Result<()> {
    AuditFiles::new(disk).scan_backward(|line| {
        let Some(event) = parse(line) else { return true };
        let is_in_period = event.at_ms >= query.from_ms;
        newest.extend(query.selects(&event).then_some(event));
        is_in_period
    })
}

/// Returns `None` for a damaged line, and for a change that another event describes better.
fn parse(line: &[u8]) -> Option<TimelineEvent> {
    let Line { time, who, address, what, result } = serde_json::from_slice(line).ok()?;
    let at_ms = humantime::parse_rfc3339(&time).ok()?.duration_since(UNIX_EPOCH).ok()?.as_millis() as u64;
    let setting = what.strip_prefix("set ").or(what.strip_prefix("reset "));
    let (kind, text) = match result.as_str() {
        "forwarded" => return None,
        "done" if setting.is_some_and(|name| config::setting(name).is_ok()) => return None,
        "done" if LOGINS.iter().any(|start| what.starts_with(start)) => ("audit.login", what),
        "done" => ("audit.change", what),
        "unknown" => ("audit.change", format!("{what} (outcome unknown)")),
        _ => ("audit.refused", format!("{what} ({result})")),
    };
    let ids = |letter: char| -> Vec<u64> {
        text.split(' ').filter_map(|word| word.strip_prefix(letter)?.parse().ok()).collect()
    };
    let (nodes, shards) = (ids('n'), ids('s'));
    let user = who.strip_prefix("client ").unwrap_or_default().to_owned();
    let reason = if address.is_empty() || kind == "audit.change" {
        String::new()
    } else {
        format!("requested from {address}")
    };
    Some(TimelineEvent { nodes, shards, user, reason, ..event(at_ms, kind, text) })
}
