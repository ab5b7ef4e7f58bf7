//! Metrics of data classes on disk. The number of prefixes is bounded ([`nodenomad_model::metadata::class::CLASSES_MAX`]).

use std::fmt::{self, Write as _};

use super::metric::MetricKind::{Counter, Gauge};
use super::metric::{Metric, Samples, Scrape, labeled};
use nodenomad_net::wire::ClassCounts;

pub(super) const METRICS: &[Metric] = &[
    labeled(
        Gauge,
        ("nodenomad_class_bytes", "prefix"),
        "Size of the keys and values of a disk class that has `max`, in all its shards",
        "every node reports the same total; with `evict=no`, writes are refused at `nodenomad_class_limit_bytes`",
        |scrape, out| {
            let (cluster, activity) = (scrape.view.current(), &scrape.requests.counts.classes);
            let mut limited = cluster.map.classes().iter().filter(|owner| owner.class.disk_limit().is_some());
            limited.try_for_each(|owner| {
                let mut total = 0_u64;
                activity.visit_usage(&cluster.map, owner, |_, usage| total += usage.bytes);
                out.with_label(label(&owner.prefix), total)
            })
        },
    ),
    labeled(
        Gauge,
        ("nodenomad_class_limit_bytes", "prefix"),
        "The option `max` of a class",
        "`nomad class set` changes it",
        |scrape, out| {
            let classes = scrape.view.classes();
            let mut limits = classes.iter().filter_map(|owner| Some((&owner.prefix, owner.class.max_bytes?)));
            limits.try_for_each(|(prefix, max_bytes)| out.with_label(label(prefix), max_bytes))
        },
    ),
    labeled(
        Counter,
        ("nodenomad_class_evictions_total", "prefix"),
        "Keys on disk that this node deleted to keep a class within `max`",
        "if keys disappear too early, raise `max`",
        |scrape, out| per_class(scrape, out, |counts| counts.evicted),
    ),
    labeled(
        Counter,
        ("nodenomad_class_refusals_total", "prefix"),
        "Writes that this node refused because a disk class with `evict=no` was full",
        "delete keys, or raise `max`",
        |scrape, out| per_class(scrape, out, |counts| counts.refused),
    ),
    labeled(
        Counter,
        ("nodenomad_class_renewals_total", "prefix"),
        "Keys on disk whose TTL this node renewed",
        "each renewal rewrites the value; a longer `ttl` makes renewals rarer",
        |scrape, out| per_class(scrape, out, |counts| counts.renewed),
    ),
];

/// Writes a count for every class, so that its series exists before the first event.
fn per_class(scrape: &Scrape<'_>, out: &mut Samples<'_>, value: fn(&ClassCounts) -> u64) -> fmt::Result {
    let (classes, all) = (scrape.view.classes(), scrape.requests.counts.classes.counts());
    classes.iter().try_for_each(|owner| {
        let counts = all.binary_search_by(|counts| counts.prefix.cmp(&owner.prefix));
        out.with_label(label(&owner.prefix), counts.map_or(0, |at| value(&all[at])))
    })
}

/// Percent-encodes the bytes of a prefix that could end a label or a line, because the encoder does not escape them.
fn label(prefix: &[u8]) -> String {
    let mut text = String::new();
    for &byte in prefix {
        match byte.is_ascii_graphic() && !b"\"\\%".contains(&byte) {
            true => text.push(byte.into()),
            false => write!(text, "%{byte:02X}").expect("writing to a string does not fail"),
        }
    }
    text
}
