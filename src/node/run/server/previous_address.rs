//! The probe with which a node finds out that its data directory was [copied](crate::liveness::copies) from a running member.

use bytes::Bytes;
use nodenomad_net::kind;
use nodenomad_net::rpc::Caller;
use nodenomad_net::transport::{Address, Class};
use tokio::time::timeout;

use crate::liveness::copies::PROBE_TIMEOUT;
use crate::liveness::incarnation::{IncarnationError, retire};
use crate::run::running::NodeDeps;

/// Fails if the node that is about to start still runs at its `previous` address.
pub(super) async fn check_previous_address(deps: &NodeDeps, previous: &str) -> Result<(), IncarnationError> {
    let node = deps.member.node;
    // The copy of a single node contacts no member. Without certificates, a node of any cluster could respond.
    let has_peers = deps.member.seeds.iter().any(|seed| seed.node != node);
    if previous == deps.advertise || !has_peers || deps.member.insecure {
        return Ok(());
    }
    let probe = async {
        let address = Address(previous.to_owned());
        let connection = deps.transport.connect(&address, Class::Control, Some(node)).await.ok()?;
        // The address may be another name of this process, which accepts connections but answers no call yet.
        let caller = Caller::open(connection, deps.exec).await.ok()?;
        caller.call(kind::VOTE_CHECK, Bytes::new()).await.ok()
    };
    let Ok(Some(_)) = timeout(PROBE_TIMEOUT, probe).await else { return Ok(()) };
    let why = format!("the directory was copied from {node}, which was found running at {previous}");
    retire(&*deps.disk, &why)?;
    Err(IncarnationError::Outdated(why))
}
