//! Runs automatic cluster formation ([`crate::joining::formation`]) on real sockets.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use nodenomad_machine::disk::Disk;
use nodenomad_machine::wall_clock::SystemWallClock;
use nodenomad_model::metadata::map::WEIGHT_DEFAULT;
use nodenomad_model::version::SUPPORTED;
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::Secrets;
use nodenomad_net::transport::Transport;
use nodenomad_net::transport::quic::QuicTransport;
use tokio::time::{Instant, sleep};

use super::lan::Lan;
use super::{InitMode, ServerOptions, StartError};
use crate::joining::enrollment::Initialised;
use crate::joining::formation::candidate::{self, CandidateDeps, Discovery, FormationError};
use crate::joining::formation::options::FormationDeps;
use crate::readiness::Readiness;

/// How long to wait until a closed transport has released its port.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the dependencies of cluster formation, if the node has a list of founders.
pub(super) fn formation_deps(
    options: &ServerOptions,
    readiness: &Readiness,
) -> Result<Option<FormationDeps>, StartError> {
    let InitMode::Peers(formation) = &options.start else { return Ok(None) };
    Ok(Some(FormationDeps {
        options: formation.clone(),
        dialer: bind(options, None)?,
        readiness: readiness.clone(),
    }))
}

/// Loads the data directory. If it is not initialized yet, waits until the node has joined or founded a cluster.
pub(super) async fn initialise(
    options: &ServerOptions,
    formation: FormationDeps,
    lan: Option<Arc<Lan>>,
    disk: &Arc<dyn Disk>,
    listen: SocketAddr,
) -> Result<Initialised, StartError> {
    let failed = |error| match error {
        FormationError::Init(error) => StartError::from_init(options, error),
        error => StartError::Formation(error),
    };
    if let Some(ready) = candidate::resume(disk, &formation.options).map_err(failed)? {
        return Ok(ready);
    }
    let deps = CandidateDeps {
        formation,
        discovery: lan.map(|lan| lan as Arc<dyn Discovery>),
        disk: disk.clone(),
        exec: Exec::Threads,
        wall_clock: Arc::new(SystemWallClock),
        secrets: Secrets::System,
        versions: SUPPORTED,
        advertise: options.advertised(listen),
        zone: options.zone.clone(),
        weight: options.weight.unwrap_or(WEIGHT_DEFAULT),
        labels: options.labels.clone(),
    };
    let ready = candidate::enroll(deps, bind(options, Some(listen))?).await.map_err(failed)?;
    // The member binds the same port. QUIC closes the socket in the background, once its connections have drained.
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    while UdpSocket::bind(listen).is_err() && Instant::now() < deadline {
        sleep(RELEASE_POLL_INTERVAL).await;
    }
    Ok(ready)
}

fn bind(options: &ServerOptions, listen: Option<SocketAddr>) -> Result<Arc<dyn Transport>, StartError> {
    match QuicTransport::bind_anonymous(listen, Exec::Threads) {
        Ok(transport) => Ok(Arc::new(transport)),
        Err(error) => {
            Err(StartError::Listen { address: listen.unwrap_or(options.listen), source: error.into() })
        }
    }
}
