//! Lists the IP addresses at which other machines may reach this one: those of active network interfaces,
//! excluding loopback and link-local addresses.
//!
//! It only queries the operating system and sends no packets. It does not know the network topology, so it
//! only recognizes the bridges of container engines and hypervisors by their names.

use std::ffi::CStr;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// One address of an interface.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Interface {
    pub address: IpAddr,
    pub name: String,
}

/// The address families that a node can advertise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Families {
    Ipv4Only,
    Ipv4First,
    Ipv6First,
}

/// Returns the best addresses to advertise for a node that listens on all of `interfaces`.
pub fn reachable(families: Families, interfaces: &[Interface]) -> Vec<Interface> {
    let is_routable = |address: IpAddr| match address {
        IpAddr::V4(address) => !address.is_loopback() && !address.is_link_local(),
        IpAddr::V6(_) if families == Families::Ipv4Only => false,
        IpAddr::V6(address) => !address.is_loopback() && !address.is_unicast_link_local(),
    };
    let mut routable: Vec<Interface> =
        interfaces.iter().filter(|interface| is_routable(interface.address)).cloned().collect();
    routable.sort();
    routable.dedup_by(|interface, other| interface.address == other.address);
    let rank = |interface: &Interface| {
        (is_local_bridge(&interface.name), interface.address.is_ipv6() != (families == Families::Ipv6First))
    };
    let best = routable.iter().map(rank).min();
    routable.retain(|interface| Some(rank(interface)) == best);
    routable
}

/// Whether the interface connects only the containers or virtual machines on this machine.
fn is_local_bridge(name: &str) -> bool {
    // Docker names its further networks after their IDs. Other names with this prefix can be real networks.
    let is_docker_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    ["docker", "podman", "cni", "virbr", "lxcbr", "lxdbr"].iter().any(|prefix| name.starts_with(prefix))
        || name.strip_prefix("br-").is_some_and(is_docker_id)
}

/// All addresses of interfaces that are up and connected.
pub fn running() -> io::Result<Vec<Interface>> {
    let mut first = std::ptr::null_mut();
    // SAFETY: `getifaddrs` stores a list in `first`. The list is freed below and not used afterwards.
    if unsafe { libc::getifaddrs(&mut first) } != 0 {
        return Err(io::Error::last_os_error());
    }
    let (mut found, mut next) = (Vec::new(), first);
    // SAFETY: each element is valid until the list is freed, and the last element's `ifa_next` is null.
    while let Some(interface) = unsafe { next.as_ref() } {
        let is_running = interface.ifa_flags & (libc::IFF_UP | libc::IFF_RUNNING) as libc::c_uint
            == (libc::IFF_UP | libc::IFF_RUNNING) as libc::c_uint;
        // SAFETY: `ifa_addr` is null or matches its `sa_family`, and `ifa_name` is a C string.
        let (address, name) = unsafe { (ip(interface.ifa_addr), CStr::from_ptr(interface.ifa_name)) };
        if let Some(address) = address.filter(|_| is_running) {
            found.push(Interface { address, name: name.to_string_lossy().into_owned() });
        }
        next = interface.ifa_next;
    }
    // SAFETY: the list came from `getifaddrs` and is freed exactly once.
    unsafe { libc::freeifaddrs(first) };
    Ok(found)
}

/// # Safety
///
/// `address` must be null or point to a socket address of the type that its `sa_family` indicates.
unsafe fn ip(address: *const libc::sockaddr) -> Option<IpAddr> {
    // SAFETY: guaranteed by the caller.
    unsafe {
        match i32::from(address.as_ref()?.sa_family) {
            libc::AF_INET => {
                let address = &*address.cast::<libc::sockaddr_in>();
                Some(Ipv4Addr::from(u32::from_be(address.sin_addr.s_addr)).into())
            }
            libc::AF_INET6 => {
                let address = &*address.cast::<libc::sockaddr_in6>();
                Some(Ipv6Addr::from(address.sin6_addr.s6_addr).into())
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interfaces(all: &[(&str, &str)]) -> Vec<Interface> {
        let interface = |(name, address): &(&str, &str)| Interface {
            address: address.parse().unwrap(),
            name: (*name).to_owned(),
        };
        all.iter().map(interface).collect()
    }

    #[test]
    fn loopback_and_link_local_addresses_are_excluded() {
        let all = interfaces(&[
            ("lo", "127.0.0.1"),
            ("lo", "::1"),
            ("eth0", "10.0.0.5"),
            ("eth0", "fe80::1"),
            ("eth0", "2001:db8::5"),
            ("eth1", "169.254.3.4"),
        ]);
        assert_eq!(reachable(Families::Ipv4Only, &all), interfaces(&[("eth0", "10.0.0.5")]));
        assert_eq!(reachable(Families::Ipv6First, &all), interfaces(&[("eth0", "2001:db8::5")]));
        let old = interfaces(&[("lo", "::1"), ("eth0", "10.0.0.5"), ("eth0.7", "10.0.0.5")]);
        assert_eq!(reachable(Families::Ipv6First, &old), interfaces(&[("eth0", "10.0.0.5")]));
    }

    #[test]
    fn local_bridges_are_the_last_choice() {
        let all = interfaces(&[
            ("br-lan", "10.0.0.5"),
            ("docker0", "172.17.0.1"),
            ("br-0123456789ab", "172.18.0.1"),
        ]);
        assert_eq!(reachable(Families::Ipv4Only, &all), all[..1]);
        assert_eq!(reachable(Families::Ipv4Only, &all[1..]), all[1..]);
    }

    #[test]
    fn this_machine_has_a_loopback() {
        assert!(running().unwrap().iter().any(|interface| interface.address.is_loopback()));
    }
}
