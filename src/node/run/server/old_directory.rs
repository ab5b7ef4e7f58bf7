//! The first start on a data directory whose cluster version is below the supported ones.
//!
//! Such a cluster cannot upgrade node by node. All its nodes stop, and start with this program, which runs the cluster
//! at the lowest supported version. No log is rewritten, and the replicas need not agree first: each log entry names the
//! rules by which it is evaluated, and a shard switches at its first new entry.
//!
//! | step | writes | state afterwards |
//! |---|---|---|
//! | [`check`] | nothing | no known member has responded with an earlier release |
//! | [`fence`] | `member.json` | the node connects only with members that run a later release than 0.5.0 |
//! | [`Node::start`](crate::run::running::Node::start) | a log segment, then the replicas | earlier releases refuse the directory, and B-trees are converted |
//! | the meta leader records a node's supported versions | the cluster version | the metadata has the version that the nodes already use |
//!
//! The check only protects an operator who attempts a rolling upgrade, because it cannot see a member that is stopped or
//! unreachable. The fence separates the releases: to such a member, the upgraded nodes are partitioned. A majority
//! suffices for the upgrade, and the other nodes catch up when they start with this program. As in any partition,
//! members of an earlier release keep serving a shard in which they have a majority, by the rules of its old version.
//!
//! A crash before the log segment is written leaves an old directory, for which the next start repeats all steps. The
//! fence is never lifted, so a fenced node cannot run beside a node that was rolled back to 0.5.0.
//!
//! ## Invariants and what guards each
//!
//! - A start beside a running member of an earlier release changes no file, and such a member changes nothing if it
//!   starts later: guarded by `upgrade::full_stop::release_4_never_runs_beside_this_program`.
//! - A majority of the nodes serves all data, and the others then get equal replicas: guarded by
//!   `upgrade::directories_of_version_1_keep_all_data`.

use std::io;
use std::path::Path;
use std::sync::Arc;

use futures_util::future::join_all;
use nodenomad_machine::disk::Disk;
use nodenomad_model::version::SUPPORTED;
use nodenomad_net::exec::Exec;
use nodenomad_net::transport::quic::QuicTransport;
use nodenomad_net::transport::{Address, Transport};
use nodenomad_wal as wal;

use super::StartError;
use super::addresses::security;
use crate::joining::enrollment::{self, Initialised};

/// Returns true if the directory is old. Every start and every new cluster version begin a log segment, so the log shows
/// that. A directory that cannot be read does not count as old, because the start then reports that error.
pub(super) fn is_old(disk: &dyn Disk) -> bool {
    matches!(wal::newest_version(disk, Path::new("wal")), Ok(Some(version)) if version < SUPPORTED.lowest)
}

/// Fails if the directory is old, and another member of its cluster runs an earlier release.
pub(super) async fn check(disk: &Arc<dyn Disk>) -> Result<(), StartError> {
    if !is_old(&**disk) {
        return Ok(());
    }
    // The start reports these errors.
    let Ok(Some(ready)) = enrollment::load(disk) else { return Ok(()) };
    let Ok(transport) = QuicTransport::bind(None, security(&ready), Exec::Threads) else { return Ok(()) };
    let others = ready.member.seeds.iter().filter(|seed| seed.node != ready.member.node);
    let transport = &transport;
    let probes = others.map(|seed| async move {
        let is_earlier = transport.finds_earlier_release(seed.node, &Address(seed.quic.clone())).await;
        is_earlier.then_some(seed.node)
    });
    let members: Vec<_> = join_all(probes).await.into_iter().flatten().collect();
    transport.close().await;
    if members.is_empty() { Ok(()) } else { Err(StartError::EarlierRelease { members }) }
}

/// Durably records that the node excludes the members of earlier releases.
pub(super) fn fence(disk: &Arc<dyn Disk>, ready: &mut Initialised) -> io::Result<()> {
    tracing::info!("upgrading a directory of an earlier release to cluster version {}", SUPPORTED.lowest);
    ready.member.fenced = true;
    ready.member.save(disk)
}
