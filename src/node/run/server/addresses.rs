//! Chooses a node's listen addresses and the address that it advertises.

use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::path::Path;
use std::sync::Arc;

use nodenomad_machine::disk::Disk;
use nodenomad_machine::member::{read_file, write_file};
use nodenomad_net::exec::Exec;
use nodenomad_net::transport::quic::{PeerProtocols, QuicTransport, Security};
use nodenomad_net::transport::{Peer, Transport};

use super::data_dir::NodeFile;
use super::{ServerOptions, StartError};
use crate::joining::enrollment::Initialised;
use crate::run::http::ProbeServer;

/// The file with the local address of the HTTP port. Unlike `node.json`, it is written as soon as that port is open.
pub const HTTP_ADDRESS_FILE: &str = "http-address";

impl ServerOptions {
    /// The address at which other nodes reach this one.
    pub(super) fn advertised(&self, listen: SocketAddr) -> String {
        match &self.advertise {
            Some(given) if given.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok()) => {
                given.clone()
            }
            Some(host) => format!("{host}:{}", listen.port()),
            None if listen.ip().is_unspecified() => {
                SocketAddr::new(outward_address(listen.ip()), listen.port()).to_string()
            }
            None => listen.to_string(),
        }
    }

    /// The address at which clients reach the HTTP port. It has the advertised host, unless the port is bound to an
    /// address that this host cannot stand for.
    pub(super) fn advertised_http(&self, advertised: &str, bound: SocketAddr) -> String {
        let is_separate = !bound.ip().is_unspecified() && bound.ip() != self.listen.ip();
        match is_separate && (self.advertise.is_none() || bound.ip().is_loopback()) {
            true => bound.to_string(),
            false => with_port(advertised, bound.port()),
        }
    }
}

/// Chooses the listen address. Port 0 becomes the port of the last run, or a free port.
pub(super) fn choose_listen_address(
    listen: SocketAddr,
    last: Option<&str>,
) -> Result<SocketAddr, StartError> {
    if listen.port() != 0 {
        return Ok(listen);
    }
    let last_port = last.and_then(|last| last.rsplit_once(':')?.1.parse::<u16>().ok());
    if let Some(port) = last_port {
        let address = SocketAddr::new(listen.ip(), port);
        if UdpSocket::bind(address).is_ok() {
            return Ok(address);
        }
        tracing::warn!(%address, "the port of the last run is in use; choosing another port");
    }
    let free = UdpSocket::bind(listen).and_then(|socket| socket.local_addr());
    free.map_err(|error| StartError::Listen { address: listen, source: error.into() })
}

pub(super) fn bind(
    ready: &Initialised,
    is_fenced: bool,
    listen: SocketAddr,
    requested: SocketAddr,
) -> Result<(Arc<QuicTransport>, SocketAddr), StartError> {
    let protocols = if is_fenced { PeerProtocols::Current } else { PeerProtocols::All };
    let bind_to =
        |address| QuicTransport::bind_member(Some(address), &security(ready), protocols, Exec::Threads);
    let bound =
        bind_to(listen).or_else(|error| if requested.port() == 0 { bind_to(requested) } else { Err(error) });
    let transport = bound.map_err(|error| StartError::Listen { address: listen, source: error.into() })?;
    let address = transport.local_addr();
    Ok((Arc::new(transport), address))
}

/// Returns how the node authenticates itself to other members.
pub(super) fn security(ready: &Initialised) -> Security {
    match &ready.identity {
        Some(identity) => {
            Security::Mutual { identity: identity.clone(), cluster_id: ready.member.cluster_id.clone() }
        }
        None => Security::Insecure { claim: Peer::Node(ready.member.node) },
    }
}

/// The local address of this machine's default route, or loopback if there is none.
fn outward_address(unspecified: IpAddr) -> IpAddr {
    // Connecting a datagram socket sends nothing; it only makes the system choose an address.
    let chosen = UdpSocket::bind((unspecified, 0)).and_then(|socket| {
        socket.connect(("192.0.2.1", 9))?;
        socket.local_addr()
    });
    chosen.map_or(IpAddr::from([127, 0, 0, 1]), |address| address.ip())
}

fn with_port(address: &str, port: u16) -> String {
    format!("{}:{port}", address.rsplit_once(':').map_or(address, |(host, _)| host))
}

/// Opens the HTTP port, and records its address in the data directory. Port 0 becomes the port of the last run, or a
/// free port.
pub(super) async fn bind_http(
    options: &ServerOptions,
    disk: &dyn Disk,
    last: Option<&NodeFile>,
) -> Result<ProbeServer, StartError> {
    let wanted = options.http_listen.unwrap_or(options.listen);
    let last_port = last.and_then(|last| last.http.rsplit_once(':')?.1.parse::<u16>().ok());
    let previous = last_port.filter(|_| wanted.port() == 0).map(|port| SocketAddr::new(wanted.ip(), port));
    let address = previous.filter(|address| TcpListener::bind(address).is_ok()).unwrap_or(wanted);
    let server = ProbeServer::bind(address, Exec::Threads, options.readiness.clone()).await;
    let server = server.map_err(|error| StartError::Listen { address, source: error.into() })?;
    let (path, text) = (Path::new(HTTP_ADDRESS_FILE), format!("{}\n", server.address()));
    // A node must be able to start on a full disk, so it writes the file only if necessary, and can do without it.
    let is_current =
        read_file(disk, path).is_ok_and(|known| known.is_some_and(|known| known == text.as_bytes()));
    if !is_current && let Err(error) = write_file(disk, path, text.as_bytes()) {
        tracing::warn!(%error, "cannot write {HTTP_ADDRESS_FILE}; nomad health needs --http to find this node");
    }
    Ok(server)
}
