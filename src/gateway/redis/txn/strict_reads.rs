//! Selects the jobs that are strictly serializable even if they write nothing ([`nodenomad_client::Txn::strict`]).
//!
//! Only reads across shards need validation, because one leader assigns all timestamps of a shard. `MGET` and `EXISTS`
//! are always validated, and all other jobs if the setting `strict_reads` is on. After two conflicts, [`super::batch`]
//! locks the job's keys instead.

use std::collections::BTreeSet;

use nodenomad_client::ClusterMap;
use nodenomad_gateway::Host;
use nodenomad_model::data::key::{Key, KeyRange};

use crate::command_table::Command;
use crate::txn::job::Job;

/// Whether the job needs validation if it spans shards and writes nothing.
pub fn applies_to(job: &Job, host: &Host) -> bool {
    match &job.commands[..] {
        [(Command::Mget | Command::Exists, args)] => args.len() > 2,
        // A round that writes nothing has no replies.
        _ => job.round.is_none() && is_enabled_for_all(host),
    }
}

pub fn is_enabled_for_all(host: &Host) -> bool {
    host.setting(|all| all.strict_reads) != 0
}

pub fn spans_shards(map: &ClusterMap, ranges: &[KeyRange]) -> bool {
    let Some(first) = ranges.first() else { return false };
    map.route(&first.start)
        .is_none_or(|route| ranges.iter().any(|range| route.range.intersection(range) != *range))
}

/// The keys whose locks cover all reads of the job, or `None` if it can read keys that it does not name. The pages of a
/// collection need no locks, because every write of a page also writes the head.
pub fn keys_to_lock(job: &Job) -> Option<BTreeSet<Key>> {
    job.ranges()
        .into_iter()
        .map(|range| (range == KeyRange::of(&range.start)).then_some(range.start))
        .collect()
}
