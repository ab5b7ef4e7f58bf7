//! Announces a member on the local network with multicast DNS, and finds the announcements of others.
//!
//! Any host can announce anything, so an announcement is only an address to try. The join token, the shared secret or
//! the members' certificates authenticate the peer afterwards.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mdns_sd::{IfKind, ServiceDaemon, ServiceEvent, ServiceInfo};
use nodenomad_model::id::NodeId;
use nodenomad_net::transport::{Address, Transport};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::joining::formation::candidate::Discovery;
use crate::meta::addresses::{self, AddressBook};

const SERVICE: &str = "_nodenomad._udp.local.";
/// The TXT property with the cluster ID.
const CLUSTER: &str = "cluster";
/// The TXT property with the fingerprint of the cluster's CA, which a join token also contains.
const CA: &str = "ca";
/// The maximum number of addresses that one lookup returns.
pub const ADDRESSES_MAX: usize = 64;
/// How long a lookup listens. A responder repeats a record at most once per second, and the query is sent again
/// after one second.
const LOOKUP_TIME: Duration = Duration::from_millis(1500);
const RECEIVE_INTERVAL: Duration = Duration::from_millis(10);
/// The pause between two lookups of a member that has lost contact with its cluster.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

/// Multicast DNS could not be started.
#[derive(Debug, thiserror::Error)]
#[error("cannot use multicast DNS: {0}")]
pub struct LanError(String);

impl From<mdns_sd::Error> for LanError {
    fn from(error: mdns_sd::Error) -> LanError {
        LanError(error.to_string())
    }
}

/// Which announcements a lookup returns.
#[derive(Clone, Copy)]
pub(super) enum Filter<'a> {
    Any,
    Cluster(&'a str),
    OtherCluster(&'a str),
    CaFingerprint(&'a str),
}

/// What a member announces.
pub(super) struct Announcement<'a> {
    pub node: NodeId,
    pub cluster_id: &'a str,
    pub ca_fingerprint: &'a str,
    /// The address at which other nodes reach the member. If it is unspecified, every interface announces its own.
    pub address: SocketAddr,
}

/// This node's multicast DNS responder and resolver.
pub(super) struct Lan {
    daemon: ServiceDaemon,
    /// The daemon delivers a service's events to only one lookup.
    lookup_lock: Mutex<()>,
}

/// The members of other clusters than the one with this ID.
pub(super) struct OtherClusters {
    pub lan: Arc<Lan>,
    pub cluster_id: String,
}

impl Lan {
    /// Uses only the interface of `listen`, or all interfaces if that address is unspecified.
    pub fn open(listen: IpAddr) -> Result<Lan, LanError> {
        let lan = Lan { daemon: ServiceDaemon::new()?, lookup_lock: Mutex::new(()) };
        if !listen.is_unspecified() {
            lan.daemon.disable_interface(IfKind::All)?;
            lan.daemon.enable_interface(IfKind::Addr(listen))?;
        } else if listen.is_ipv4() {
            lan.daemon.disable_interface(IfKind::IPv6)?;
        }
        Ok(lan)
    }

    pub fn announce(&self, member: &Announcement<'_>) -> Result<(), LanError> {
        let (name, ip) = (format!("{}-{}", member.node, member.cluster_id), member.address.ip());
        let properties = [(CLUSTER, member.cluster_id), (CA, member.ca_fingerprint)];
        let ips: &[IpAddr] = if ip.is_unspecified() { &[] } else { &[ip] };
        let host = format!("nomad-{name}.local.");
        let service = ServiceInfo::new(SERVICE, &name, &host, ips, member.address.port(), &properties[..])?;
        Ok(self.daemon.register(if ips.is_empty() { service.enable_addr_auto() } else { service })?)
    }

    /// Withdraws the announcement, and ends the responder's thread.
    pub fn close(&self) {
        // An error means that it has ended already.
        let _ = self.daemon.shutdown();
    }

    /// Queries the network, and returns the addresses of the matching members.
    pub async fn lookup(&self, filter: Filter<'_>) -> Vec<Address> {
        let _turn = self.lookup_lock.lock().await;
        let (mut found, end) = (BTreeSet::new(), Instant::now() + LOOKUP_TIME);
        let events =
            self.daemon.browse(SERVICE).inspect_err(|error| tracing::debug!(%error, "cannot query the LAN"));
        while Instant::now() < end {
            sleep(RECEIVE_INTERVAL).await;
            for event in events.iter().flat_map(|events| events.drain()) {
                let ServiceEvent::ServiceResolved(service) = event else { continue };
                let is_wanted = match filter {
                    Filter::Any => true,
                    Filter::Cluster(id) => service.get_property_val_str(CLUSTER) == Some(id),
                    Filter::OtherCluster(id) => service.get_property_val_str(CLUSTER) != Some(id),
                    Filter::CaFingerprint(ca) => service.get_property_val_str(CA) == Some(ca),
                };
                for ip in service.addresses.iter().map(|ip| ip.to_ip_addr()).filter(is_routable) {
                    if is_wanted && found.len() < ADDRESSES_MAX {
                        found.insert(SocketAddr::new(ip, service.port));
                    }
                }
            }
        }
        let _ = self.daemon.stop_browse(SERVICE);
        found.into_iter().map(|address| Address(address.to_string())).collect()
    }

    /// Looks for the other members whenever this node finds no meta leader, as after all addresses have changed.
    pub async fn search(
        self: Arc<Lan>,
        cluster_id: String,
        book: Arc<AddressBook>,
        dialer: Arc<dyn Transport>,
    ) {
        loop {
            sleep(SEARCH_INTERVAL).await;
            if !book.is_leader_found() {
                let found = self.lookup(Filter::Cluster(&cluster_id)).await;
                addresses::probe(&book, &found, &*dialer, false).await;
            }
        }
    }
}

impl Drop for Lan {
    fn drop(&mut self) {
        self.close();
    }
}

impl Discovery for Lan {
    fn members(&self) -> BoxFuture<'_, Vec<Address>> {
        Box::pin(self.lookup(Filter::Any))
    }
}

impl Discovery for OtherClusters {
    fn members(&self) -> BoxFuture<'_, Vec<Address>> {
        Box::pin(self.lan.lookup(Filter::OtherCluster(&self.cluster_id)))
    }
}

/// A link-local IPv6 address is usable only with an interface, which a member's address cannot name.
fn is_routable(ip: &IpAddr) -> bool {
    !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}
