//! Column definitions and sort orders for the monitor's lists.

use std::cmp::Ordering;

use nodenomad_view::activity::Activity;
use nodenomad_view::clients::ClientView;
use nodenomad_view::view_model::{NodeRow, ShardRow};

/// A column.
#[derive(Clone, Copy, Debug)]
pub struct Column {
    pub title: &'static str,
    /// Minimum width, in terminal cells.
    pub width: u16,
    /// Whether the column shares the remaining width.
    pub grows: bool,
    /// Whether the column holds numbers, which are right-aligned.
    pub is_number: bool,
    /// Drop order on narrow terminals: the highest rank is dropped first, and rank 0 is never dropped.
    pub rank: u8,
}

impl Column {
    pub const fn text(title: &'static str, width: u16, rank: u8) -> Column {
        Column { title, width, grows: false, is_number: false, rank }
    }

    pub const fn number(title: &'static str, width: u16, rank: u8) -> Column {
        Column { title, width, grows: false, is_number: true, rank }
    }

    pub const fn growing(self) -> Column {
        Column { grows: true, ..self }
    }
}

/// Columns of the shard list.
pub const SHARDS: &[Column] = &[
    Column::text("ID", 5, 0),
    Column::text("RANGE", 14, 3).growing(),
    Column::number("SIZE", 5, 4),
    Column::text("LEAD", 5, 2),
    Column::text("REPLICAS", 14, 5),
    Column::number("LOAD", 5, 1),
    Column::number("P99", 5, 6),
    Column::text("STATE", 12, 0),
];

/// Compares two shards by the column with this index.
pub fn compare_shards(a: &ShardRow, b: &ShardRow, column: usize) -> Ordering {
    let by_id = || a.view.id.cmp(&b.view.id);
    let order = match column {
        1 => a.key_index.cmp(&b.key_index),
        2 => a.view.bytes.cmp(&b.view.bytes),
        3 => a.view.leader.cmp(&b.view.leader),
        4 => a.view.replicas.len().cmp(&b.view.replicas.len()),
        5 => a.operations_per_s.cmp(&b.operations_per_s),
        6 => a.p99_us.cmp(&b.p99_us),
        7 => a.state.cmp(&b.state),
        _ => Ordering::Equal,
    };
    order.then_with(by_id)
}

/// Columns of the node list.
pub const NODES: &[Column] = &[
    Column::text("NODE", 14, 0).growing(),
    Column::text("ZONE", 6, 6).growing(),
    Column::text("STATE", 11, 0),
    Column::number("UP", 4, 7),
    Column::text(" CPU", 10, 1),
    Column::number("MEMORY", 6, 3),
    Column::text("DISK", 10, 2),
    Column::number("SHARDS", 6, 4),
    Column::number("LEADS", 5, 4),
    Column::number("REDIS/S", 7, 9),
    Column::number("CLOCK", 6, 8),
    Column::number("CERT", 5, 10),
    Column::number("FLUSH", 5, 13),
    Column::number("COMPACT", 7, 12),
    Column::number("COPY", 4, 11),
    Column::number("MAINT", 5, 14),
    Column::text("ADDRESS", 21, 15),
];

/// Compares two nodes by the column with this index.
pub fn compare_nodes(a: &NodeRow, b: &NodeRow, column: usize) -> Ordering {
    let order = match column {
        1 => a.view.locality().cmp(&b.view.locality()),
        2 => a.state.cmp(&b.state),
        3 => a.view.uptime_ms.cmp(&b.view.uptime_ms),
        4 => a.cpu_percent().cmp(&b.cpu_percent()),
        5 => a.memory_bytes.cmp(&b.memory_bytes),
        6 => a.disk_used.cmp(&b.disk_used),
        7 => a.view.shown_replicas().cmp(&b.view.shown_replicas()),
        8 => a.view.leaders.cmp(&b.view.leaders),
        9 => a.redis_per_s.cmp(&b.redis_per_s),
        10 => a.clock_ahead_ms.abs().cmp(&b.clock_ahead_ms.abs()),
        11 => a.certificate_left_ms.cmp(&b.certificate_left_ms),
        12..=15 => {
            let percent = |node: &NodeRow| node.background_percent.map(|all| all[column - 12]);
            percent(a).cmp(&percent(b))
        }
        _ => Ordering::Equal,
    };
    order.then_with(|| a.view.id.cmp(&b.view.id))
}

/// Columns of the activity list.
pub const MIGRATIONS: &[Column] = &[
    Column::text("ID", 7, 0),
    Column::text("ACTIVITY", 40, 0).growing(),
    Column::text("USER", 8, 3),
    Column::number("RATE", 7, 5),
    Column::number("LEFT", 4, 4),
    Column::number("AGE", 4, 2),
    Column::text("STATE", 13, 0),
];

/// Compares two activities by the column with this index. The first column keeps the view model's order.
pub fn compare_migrations(a: &Activity, b: &Activity, column: usize) -> Ordering {
    let rate = |it: &Activity| it.progress.as_ref().map(|progress| progress.bytes_per_s);
    let left = |it: &Activity| it.progress.as_ref().and_then(|progress| progress.seconds_left);
    match column {
        1 => a.text.cmp(&b.text),
        2 => a.user.cmp(&b.user),
        3 => rate(a).cmp(&rate(b)),
        4 => left(a).cmp(&left(b)),
        5 => b.started_at_ms.cmp(&a.started_at_ms),
        6 => (a.severity, &a.state).cmp(&(b.severity, &b.state)),
        _ => Ordering::Equal,
    }
}

/// Columns of the client list.
pub const CLIENTS: &[Column] = &[
    Column::text("USER", 10, 0),
    Column::text("ADDRESS", 15, 5),
    Column::text("VIA", 6, 2),
    Column::text("WORK", 11, 0),
    Column::number("REQ/S", 6, 1),
    Column::number("B/S", 5, 7),
    Column::number("P99", 5, 3),
    Column::number("OPEN", 5, 8),
    Column::number("WATCHES", 8, 9),
    Column::text("LIMIT", 9, 6),
    Column::text("PREFIX", 8, 4).growing(),
];
/// The index of `WORK` in [`CLIENTS`].
pub const CLIENT_WORK: usize = 3;

/// Compares two clients by the column with this index.
pub fn compare_clients(a: &ClientView, b: &ClientView, column: usize) -> Ordering {
    match column {
        0 => a.user.cmp(&b.user),
        1 => a.address.cmp(&b.address),
        2 => a.protocol.cmp(&b.protocol),
        CLIENT_WORK => a.work.total_cmp(&b.work),
        4 => a.requests_per_s.total_cmp(&b.requests_per_s),
        5 => a.bytes_per_s.total_cmp(&b.bytes_per_s),
        6 => a.p99_us.cmp(&b.p99_us),
        7 => a.in_progress.cmp(&b.in_progress),
        8 => a.watches.cmp(&b.watches),
        9 => a.limit_per_s.cmp(&b.limit_per_s),
        _ => a.prefix.cmp(&b.prefix),
    }
}
