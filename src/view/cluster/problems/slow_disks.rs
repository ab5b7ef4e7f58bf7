//! Disks that are very slow, or much slower than another node's. Each node checks its own disk.

use nodenomad_model::id::NodeId;
use nodenomad_net::wire::NodeEvidence;

use super::{Evidence, Problem, ProblemKind, Subject};
use crate::message::{HealthMessage, Topic};
use crate::severity::Severity;

pub(super) fn find(evidence: Evidence<'_>) -> Vec<Problem> {
    evidence.observed.values().copied().filter_map(problem).collect()
}

fn problem(observed: &NodeEvidence) -> Option<Problem> {
    let disk = observed.slow_disk?;
    let id = NodeId(observed.node);
    let comparison = match disk.peer {
        0 => String::new(),
        peer => format!(", but {} ms on {}", disk.peer_sync_us.div_ceil(1000), NodeId(peer)),
    };
    let text = format!("{id}: slow disk, a log sync takes {} ms{comparison}", disk.sync_us.div_ceil(1000));
    let hint =
        format!("nomad debug slow {id}; stop other programs that write to its disk, or replace the disk");
    let message = HealthMessage::new(Topic::SlowDisk(id), Severity::Warning, text, hint);
    Some(Problem { kind: ProblemKind::DiskSlow, subject: Subject::Node(id, message) })
}
