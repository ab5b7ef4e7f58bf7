//! Admission control for incoming handshakes and connections, counted by source address and peer type.
//!
//! | resource | limit |
//! |---|---|
//! | handshakes in progress | [`HANDSHAKES_MAX`]; half of that per address |
//! | connections | [`CONNECTIONS_MAX`]; half of that per address, except for members |
//! | client connections | [`CLIENTS_MAX`]; the rest is reserved for members |
//! | unauthenticated connections | [`UNAUTHENTICATED_MAX`] |
//!
//! Dropping an [`AdmissionPermit`] releases its capacity. This module only counts; it does not handle the
//! connections.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use parking_lot::Mutex;

use super::super::source_network;
use super::{
    CLIENTS_MAX, CONNECTIONS_MAX, CONNECTIONS_PER_ADDRESS_MAX, HANDSHAKES_MAX, HANDSHAKES_PER_ADDRESS_MAX,
    HANDSHAKES_UNCHECKED_MAX, HANDSHAKES_UNCHECKED_PER_ADDRESS_MAX, Peer, UNAUTHENTICATED_MAX,
};

#[derive(Default)]
pub(super) struct AdmissionLimiter(Mutex<Counts>);

#[derive(Default)]
struct Counts {
    from: BTreeMap<IpAddr, Count>,
    all: Count,
    clients: usize,
    unauthenticated: usize,
}

#[derive(Clone, Copy, Default)]
struct Count {
    handshakes: usize,
    /// Includes handshakes in progress.
    connections: usize,
}

/// Reserves capacity for one handshake, and then for the resulting connection.
pub(super) struct AdmissionPermit {
    limiter: Arc<AdmissionLimiter>,
    from: IpAddr,
    kind: PermitKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PermitKind {
    Handshake,
    Member,
    Client,
    Unauthenticated,
}

impl AdmissionLimiter {
    /// Returns whether a peer must validate its address before its handshake starts.
    pub(super) fn needs_address_validation(&self, from: SocketAddr) -> bool {
        let counts = self.0.lock();
        let per_address = counts.from.get(&source_network(from.ip())).copied().unwrap_or_default();
        counts.all.handshakes >= HANDSHAKES_UNCHECKED_MAX
            || per_address.handshakes >= HANDSHAKES_UNCHECKED_PER_ADDRESS_MAX
    }

    /// Returns a permit for a handshake, or a description of the limit that was reached.
    pub(super) fn try_acquire(
        self: &Arc<AdmissionLimiter>,
        from: SocketAddr,
    ) -> Result<AdmissionPermit, &'static str> {
        let from = source_network(from.ip());
        let mut counts = self.0.lock();
        let per_address = counts.from.get(&from).copied().unwrap_or_default();
        if counts.all.handshakes >= HANDSHAKES_MAX {
            return Err("too many handshakes are in progress");
        }
        if per_address.handshakes >= HANDSHAKES_PER_ADDRESS_MAX {
            return Err("too many handshakes are in progress with this address");
        }
        if counts.all.connections >= CONNECTIONS_MAX {
            return Err("too many connections are open");
        }
        let per_address = counts.from.entry(from).or_default();
        per_address.handshakes += 1;
        per_address.connections += 1;
        counts.all.handshakes += 1;
        counts.all.connections += 1;
        drop(counts);
        Ok(AdmissionPermit { limiter: Arc::clone(self), from, kind: PermitKind::Handshake })
    }
}

impl AdmissionPermit {
    /// Converts the handshake permit into a connection permit for `peer`. An error describes the limit that
    /// was reached.
    pub(super) fn complete_handshake(&mut self, peer: &Peer) -> Result<(), &'static str> {
        let mut counts = self.limiter.0.lock();
        let per_address = counts.from.get(&self.from).copied().unwrap_or_default();
        self.kind = match peer {
            // Tunneled clients have the address of their entry node, and must not lock that node out.
            Peer::Node(_) => PermitKind::Member,
            _ if per_address.connections - per_address.handshakes >= CONNECTIONS_PER_ADDRESS_MAX => {
                return Err("too many connections with this address are open");
            }
            Peer::Client(_) if counts.clients >= CLIENTS_MAX => return Err("too many clients are connected"),
            Peer::Client(_) => PermitKind::Client,
            Peer::Stranger if counts.unauthenticated >= UNAUTHENTICATED_MAX => {
                return Err("too many unauthenticated peers are connected");
            }
            Peer::Stranger => PermitKind::Unauthenticated,
        };
        counts.all.handshakes -= 1;
        counts.from.get_mut(&self.from).expect("the permit's address has a count").handshakes -= 1;
        match self.kind {
            PermitKind::Client => counts.clients += 1,
            PermitKind::Unauthenticated => counts.unauthenticated += 1,
            PermitKind::Handshake | PermitKind::Member => {}
        }
        Ok(())
    }
}

impl Drop for AdmissionPermit {
    fn drop(&mut self) {
        let mut counts = self.limiter.0.lock();
        let handshake = usize::from(self.kind == PermitKind::Handshake);
        counts.all.connections -= 1;
        counts.all.handshakes -= handshake;
        let per_address = counts.from.get_mut(&self.from).expect("the permit's address has a count");
        per_address.connections -= 1;
        per_address.handshakes -= handshake;
        if per_address.connections == 0 {
            counts.from.remove(&self.from);
        }
        match self.kind {
            PermitKind::Client => counts.clients -= 1,
            PermitKind::Unauthenticated => counts.unauthenticated -= 1,
            PermitKind::Handshake | PermitKind::Member => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_model::id::NodeId;

    fn at(address: &str) -> SocketAddr {
        SocketAddr::new(address.parse().unwrap(), 1)
    }

    fn connect(
        limiter: &Arc<AdmissionLimiter>,
        from: &str,
        peer: &Peer,
    ) -> Result<AdmissionPermit, &'static str> {
        let mut permit = limiter.try_acquire(at(from))?;
        permit.complete_handshake(peer)?;
        Ok(permit)
    }

    #[test]
    fn handshakes_are_limited_per_address_and_in_total() {
        let limiter = Arc::new(AdmissionLimiter::default());
        let mut held: Vec<_> =
            (0..HANDSHAKES_PER_ADDRESS_MAX).map(|_| limiter.try_acquire(at("192.0.2.1")).unwrap()).collect();
        assert!(limiter.try_acquire(at("192.0.2.1")).err().unwrap().contains("with this address"));
        assert!(
            limiter.try_acquire(at("::ffff:192.0.2.1")).is_err(),
            "the IPv4-mapped form is the same address"
        );
        held.extend((held.len()..HANDSHAKES_MAX).map(|_| limiter.try_acquire(at("192.0.2.2")).unwrap()));
        assert_eq!(limiter.try_acquire(at("192.0.2.3")).err(), Some("too many handshakes are in progress"));
        // A completed handshake no longer counts as in progress.
        held[0].complete_handshake(&Peer::Node(NodeId(1))).unwrap();
        held.push(limiter.try_acquire(at("192.0.2.3")).unwrap());
        held.clear();
        assert!(limiter.0.lock().from.is_empty(), "no per-address state remains");
    }

    #[test]
    fn address_validation_is_required_above_the_handshake_thresholds() {
        let limiter = Arc::new(AdmissionLimiter::default());
        let first: Vec<_> = (0..HANDSHAKES_UNCHECKED_PER_ADDRESS_MAX)
            .map(|_| {
                assert!(!limiter.needs_address_validation(at("192.0.2.1")));
                limiter.try_acquire(at("192.0.2.1")).unwrap()
            })
            .collect();
        assert!(
            limiter.needs_address_validation(at("192.0.2.1"))
                && !limiter.needs_address_validation(at("192.0.2.2"))
        );
        let address = |n: usize| SocketAddr::new([198, 51, 100, n as u8].into(), 1);
        let _more: Vec<_> = (first.len()..HANDSHAKES_UNCHECKED_MAX)
            .map(|n| limiter.try_acquire(address(n)).unwrap())
            .collect();
        assert!(limiter.needs_address_validation(at("192.0.2.2")));
    }

    #[test]
    fn connections_are_limited_per_address_and_reserved_for_members() {
        let (client, member) = (Peer::Client("ann".to_owned()), Peer::Node(NodeId(1)));
        let limiter = Arc::new(AdmissionLimiter::default());
        let mut held = Vec::new();
        for _ in 0..CONNECTIONS_PER_ADDRESS_MAX {
            held.push(connect(&limiter, "2001:db8::1", &client).unwrap());
        }
        let refused = connect(&limiter, "2001:db8::2", &client).err().unwrap();
        assert!(refused.contains("with this address"), "the same network: {refused}");
        assert!(connect(&limiter, "2001:db8::1", &member).is_ok(), "the entry node of those clients");
        while held.len() < CLIENTS_MAX {
            held.push(connect(&limiter, "192.0.2.2", &client).unwrap());
        }
        assert_eq!(connect(&limiter, "192.0.2.3", &client).err(), Some("too many clients are connected"));
        while held.len() < CONNECTIONS_MAX {
            held.push(connect(&limiter, "192.0.2.4", &member).unwrap());
        }
        assert_eq!(connect(&limiter, "192.0.2.5", &member).err(), Some("too many connections are open"));
        held.pop();
        held.push(connect(&limiter, "192.0.2.5", &member).unwrap());
    }

    #[test]
    fn unauthenticated_connections_have_their_own_limit() {
        let limiter = Arc::new(AdmissionLimiter::default());
        let mut held: Vec<_> = (0..UNAUTHENTICATED_MAX)
            .map(|_| connect(&limiter, "192.0.2.1", &Peer::Stranger).unwrap())
            .collect();
        assert!(connect(&limiter, "192.0.2.1", &Peer::Stranger).is_err());
        held.pop();
        assert!(connect(&limiter, "192.0.2.1", &Peer::Stranger).is_ok());
    }
}
