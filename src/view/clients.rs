//! The clients that cause the cluster's load, summed over the members at which their requests enter.

use nodenomad_model::data::key::Key;
use nodenomad_model::reports::client_table::merge;
use nodenomad_model::reports::latency::FINE;
use nodenomad_model::wire::ClientLoad;
use serde::Serialize;

use crate::{escape, humanize};

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct ClientList {
    /// The most work first.
    pub clients: Vec<ClientView>,
    /// The members that are down or run an older release, so that their clients are missing.
    pub unknown: Vec<u64>,
}

/// One user at one IP address, with one protocol. The rates cover the last 5 to 10 seconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct ClientView {
    /// Empty without authentication. A certificate can have any name, so show [`ClientView::user_text`].
    pub user: String,
    pub address: String,
    pub protocol: String,
    pub requests_per_s: f64,
    pub refused_per_s: f64,
    pub bytes_per_s: f64,
    /// In processors, by the planner's cost model.
    pub work: f64,
    /// Of the work of all clients, from 0 to 1.
    pub share: f64,
    /// 0 if no request has ended.
    pub p99_us: u64,
    pub in_progress: u64,
    pub watches: u64,
    /// The escaped folder with the most work, if the reader is allowed to read it.
    pub prefix: Option<String>,
    pub limit_per_s: Option<u32>,
    pub limit_ends_in_ms: Option<u64>,
}

impl ClientList {
    /// Sums the members' reports.
    pub fn new(loads: Vec<ClientLoad>, unknown: Vec<u64>) -> ClientList {
        ClientList { clients: views(merge(loads)), unknown }
    }
}

impl ClientView {
    pub fn user_text(&self) -> String {
        user_text(&self.user)
    }

    /// The rate limit, and the time until it expires.
    pub fn limit_text(&self) -> String {
        let left = self.limit_ends_in_ms.map(|ms| format!(" {}", humanize::short_duration(ms)));
        self.limit_per_s.map_or("-".to_owned(), |rate| format!("{rate}/s{}", left.unwrap_or_default()))
    }

    /// Names the client in a sentence.
    pub fn label(&self) -> String {
        format!("{} ({}, {})", self.user_text(), self.protocol, self.address)
    }
}

/// Escapes a client's user name for a terminal.
pub fn user_text(user: &str) -> String {
    if user.is_empty() { "anonymous".to_owned() } else { escape::cell(user.as_bytes()) }
}

fn views(loads: Vec<ClientLoad>) -> Vec<ClientView> {
    let total = loads.iter().map(|load| load.work).sum::<f64>().max(f64::MIN_POSITIVE);
    let prefix_text = |key: Key| match key.database().unwrap_or_default().number() {
        0 => escape::cell(key.name()),
        number => format!("{} (db {number})", escape::cell(key.name())),
    };
    let view = |load: ClientLoad| ClientView {
        user: load.user,
        address: load.address,
        protocol: load.protocol,
        requests_per_s: load.requests_per_s,
        refused_per_s: load.refused_per_s,
        bytes_per_s: load.bytes_per_s,
        work: load.work,
        share: load.work / total,
        p99_us: FINE.percentile_us(&load.latency, 990),
        in_progress: load.in_progress,
        watches: load.watches,
        prefix: Key::from_internal(load.prefix).ok().map(prefix_text),
        limit_per_s: load.limit_per_s,
        limit_ends_in_ms: load.limit_ends_in_ms,
    };
    loads.into_iter().map(view).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostile_names_and_prefixes_stay_text() {
        let hostile = "\u{1b}[2J\n\u{202e}";
        let prefix = format!("\x13{hostile}/").into();
        let view =
            views(vec![ClientLoad { user: hostile.to_owned(), prefix, ..ClientLoad::default() }]).remove(0);
        assert_eq!((view.user.as_str(), view.share), (hostile, 0.0));
        for text in [view.label(), view.prefix.clone().unwrap()] {
            assert!(text.contains("[2J") && text.chars().all(|c| matches!(c, ' '..='~')), "{text:?}");
        }
        assert!(view.prefix.unwrap().ends_with("/ (db 3)"));
    }
}
