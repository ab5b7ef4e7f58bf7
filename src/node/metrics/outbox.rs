//! Metrics of the outbox of available writes.

use super::metric::MetricKind::{Counter, Gauge};
use super::metric::{Metric, Scrape, labeled, unlabeled};
use nodenomad_net::wire::OutboxStatus;

fn status(scrape: &Scrape<'_>) -> OutboxStatus {
    scrape.requests.counts.outbox.status().unwrap_or_default()
}

pub(super) const METRICS: &[Metric] = &[
    labeled(
        Gauge,
        ("nodenomad_outbox_pending_writes", "kind"),
        "Undelivered writes: the node's own, its copies for other nodes, and those of both that are corrupt on disk",
        "`lost` above 0: delivery is blocked; see `nomad outbox ls`",
        |scrape, out| {
            let status = status(scrape);
            out.with_label("own", status.pending)?;
            out.with_label("copy", status.copies)?;
            out.with_label("lost", status.lost)
        },
    ),
    unlabeled(
        Gauge,
        "nodenomad_outbox_bytes",
        "Memory used by undelivered writes",
        "keeps growing: a shard has no quorum, and the node will refuse available writes at its limit",
        |scrape, out| out.value(status(scrape).bytes),
    ),
    unlabeled(
        Gauge,
        "nodenomad_outbox_oldest_seconds",
        "Age of the oldest undelivered write",
        "above a few seconds: delivery is failing; `nomad outbox ls` shows why",
        |scrape, out| out.value(status(scrape).oldest_ms as f64 / 1000.0),
    ),
    labeled(
        Counter,
        ("nodenomad_outbox_writes_total", "answer"),
        "Available writes, by whether they were committed or only accepted when the node responded",
        "`accepted` grows although `accept_after` is not 0: the node cannot reach a quorum in time",
        |scrape, out| {
            out.with_label("committed", scrape.requests.counts.outbox.committed.get())?;
            out.with_label("accepted", scrape.requests.counts.outbox.accepted.get())
        },
    ),
    unlabeled(
        Counter,
        "nodenomad_outbox_full_total",
        "Requests that were refused because the outbox was full",
        "above 0: restore the quorum, so that the outbox can be delivered",
        |scrape, out| out.value(scrape.requests.counts.outbox.full.get()),
    ),
    unlabeled(
        Counter,
        "nodenomad_outbox_delivered_total",
        "Available writes that this node has delivered",
        "shows how fast a backlog shrinks",
        |scrape, out| out.value(scrape.requests.counts.outbox.delivered.get()),
    ),
    unlabeled(
        Counter,
        "nodenomad_outbox_conflicts_total",
        "Delivered puts and deletes that met a concurrent write",
        "with `conflict=last`, each one discards a write",
        |scrape, out| out.value(scrape.requests.counts.outbox.conflicts.get()),
    ),
    unlabeled(
        Counter,
        "nodenomad_outbox_dead_letters_total",
        "Writes that this node has moved to the dead-letter queue",
        "above 0: review them with `nomad outbox ls`",
        |scrape, out| out.value(scrape.requests.counts.outbox.dead_letters.get()),
    ),
];
