//! How a node divides its memory limit.
//!
//! Every large queue, buffer and cache has a budget that is a share of the limit. The shares add up to about three
//! quarters of it. The rest is for the program, for short-lived copies, and for memory that the allocator keeps.
//! The memory tier has a further quarter, which is used only if a class has `storage=memory`.

const MIB: u64 = 1 << 20;

/// The lowest limit that `nomad serve --memory` accepts. The largest value must fit into every budget that it passes.
pub const LIMIT_MIN_BYTES: u64 = 512 * MIB;
/// Connections to all TCP gateways of a node, however high the limit is.
pub const GATEWAY_CONNECTIONS_MAX: usize = 12_000;
/// The part of the limit that allows one more connection. Small requests and replies are not counted otherwise.
pub const BYTES_PER_CONNECTION: u64 = 256 << 10;

/// The budgets of one node, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budgets {
    /// Writes that are not flushed. They can take twice as much while flushes fall behind.
    pub memtables: u64,
    /// Pages of the shards' files.
    pub page_cache: u64,
    /// The newest entries of the write-ahead log.
    pub log_cache: u64,
    /// Recent changes, kept for watches.
    pub change_feeds: u64,
    /// The tables of the memory tier.
    pub memory_tier: u64,
    /// Native requests in progress.
    pub requests: u64,
    /// Large native responses that clients have not read.
    pub responses: u64,
    /// Published messages that subscribers have not read.
    pub messages: u64,
    /// Gateway requests that are incomplete or queued, and what connections keep of them.
    pub gateway_requests: u64,
    /// What gateway requests read, write and reply.
    pub gateway_execution: u64,
    /// Script interpreters.
    pub gateway_scripts: u64,
    /// Connections to all TCP gateways. This is a count.
    pub gateway_connections: usize,
}

impl Budgets {
    /// The budgets of a node whose process may use `limit_bytes`.
    pub fn of(limit_bytes: u64) -> Budgets {
        let share = |part: u64, min_mib: u64, max_mib: u64| {
            (limit_bytes / part).clamp(min_mib * MIB, max_mib.saturating_mul(MIB))
        };
        // The minimum sizes of the other budgets take more of a small limit.
        let storage = (limit_bytes / 16).max((limit_bytes / 8).saturating_sub(64 * MIB));
        Budgets {
            memtables: storage,
            page_cache: storage,
            log_cache: share(64, 4, 64),
            change_feeds: share(64, 4, 128),
            memory_tier: limit_bytes / 4,
            // The largest transaction must fit.
            requests: share(16, 96, 256),
            responses: share(32, 32, 256),
            messages: share(32, 32, 1024),
            gateway_requests: share(16, 40, u64::MAX),
            gateway_execution: share(8, 72, u64::MAX),
            gateway_scripts: share(16, 64, 1024),
            gateway_connections: GATEWAY_CONNECTIONS_MAX.min((limit_bytes / BYTES_PER_CONNECTION) as usize),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::txn::BYTES_MAX;

    #[test]
    fn the_budgets_leave_a_fifth_of_the_limit_free() {
        for gib in [1, 2, 3, 4, 8, 64, 1024] {
            let (limit, it) = (gib << 30, Budgets::of(gib << 30));
            let storage = 2 * it.memtables + it.page_cache + it.log_cache + 2 * it.change_feeds;
            let native = it.requests + it.responses + it.messages;
            let gateways = it.gateway_requests + it.gateway_execution + it.gateway_scripts;
            assert!(storage + native + gateways <= limit / 5 * 4, "{gib} GiB: {it:?}");
        }
    }

    #[test]
    fn the_largest_transaction_fits_the_lowest_limit() {
        assert!(Budgets::of(LIMIT_MIN_BYTES).requests > BYTES_MAX as u64);
    }
}
