//! Completes a node's addresses from this machine's interfaces and from the node's own entry in `--peers`.
//!
//! Guarantees: an explicit option is never overridden, except that `[::]` becomes `0.0.0.0` on a machine without IPv6.
//! An entry counts as the node's own only if it is the only one that fits. This module resolves names, but contacts no
//! peer.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use futures_util::future::join_all;

use crate::output::failure::Failure;
use crate::serve::interfaces::{self, Families, Interface};
use crate::serve::options::{Listen, ServeConfig, StartMode};
use crate::serve::peers::is_loopback_name;
use nodenomad_node::server::{NODE_FILE, NodeFile};

/// The time limit for resolving a name.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(4);

/// What the choice of addresses depends on, besides the options.
#[derive(Default)]
struct Machine {
    interfaces: Vec<Interface>,
    has_ipv6: bool,
    /// The addresses of each name in `--peers`. A name that does not resolve has none.
    founders: BTreeMap<String, Vec<IpAddr>>,
    /// The address that the node advertised in its last run.
    last_advertised: Option<String>,
}

/// Sets the addresses that the options leave open.
pub async fn complete(config: &mut ServeConfig) -> Result<(), Failure> {
    let machine = inspect(config).await?;
    choose(config, &machine)
}

async fn inspect(config: &ServeConfig) -> Result<Machine, Failure> {
    let interfaces = match interfaces::running() {
        Err(error) if lacks_advertise(config) => {
            return Err(Failure::usage("cannot list this machine's network addresses")
                .caused_by(&error)
                .hint("rerun with --advertise HOST:PORT"));
        }
        found => found.unwrap_or_default(),
    };
    let names: &[String] = match &config.start_mode {
        StartMode::Peers(peers) if config.given_listen.is_none() || lacks_advertise(config) => {
            &peers.founders
        }
        _ => &[],
    };
    let lookups = names.iter().map(|name| async move { (name.clone(), resolve(name).await) });
    let last = std::fs::read(config.data.join(NODE_FILE)).unwrap_or_default();
    Ok(Machine {
        interfaces,
        has_ipv6: UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok(),
        founders: join_all(lookups).await.into_iter().collect(),
        last_advertised: serde_json::from_slice::<NodeFile>(&last).ok().map(|last| last.quic),
    })
}

async fn resolve(name: &str) -> Vec<IpAddr> {
    match tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(name)).await {
        Ok(Ok(found)) => found.map(|address| address.ip()).collect(),
        _ => Vec::new(),
    }
}

fn choose(config: &mut ServeConfig, machine: &Machine) -> Result<(), Failure> {
    for address in [&mut config.listen, &mut config.http].into_iter().chain(&mut config.redis) {
        if address.ip() == Ipv6Addr::UNSPECIFIED && !machine.has_ipv6 {
            address.set_ip(Ipv4Addr::UNSPECIFIED.into());
        }
    }
    match own_entry(config, machine) {
        Some(name) => adopt(config, name),
        None => warn_of_unresolved_entry(config, machine),
    }
    if lacks_advertise(config) {
        let found = interfaces::reachable(families(config, machine), &machine.interfaces);
        config.advertise = Some(only_address(config.listen, &found)?);
    }
    Ok(())
}

fn lacks_advertise(config: &ServeConfig) -> bool {
    config.listen.ip().is_unspecified() && config.advertise.is_none()
}

fn port(endpoint: &str) -> u16 {
    endpoint.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).expect("the options were validated")
}

/// Returns the entry of the list that stands for this node.
fn own_entry<'a>(config: &ServeConfig, machine: &'a Machine) -> Option<&'a str> {
    let is_local = |ip: &IpAddr| ip.is_loopback() || machine.interfaces.iter().any(|one| one.address == *ip);
    let is_served = |ip: &IpAddr| ip.is_ipv4() || config.listen.ip() != Ipv4Addr::UNSPECIFIED;
    let is_this_machine = |name: &String, ips: &[IpAddr]| match ips {
        // A restart while DNS is down must not move the node to another port.
        [] => config.advertise.as_ref().or(machine.last_advertised.as_ref()) == Some(name),
        _ => ips.iter().all(is_local) && ips.iter().any(is_served),
    };
    let fits_options = |name: &String| match (&config.advertise, config.given_listen) {
        (_, Some(_)) => port(name) == config.listen.port(),
        (Some(advertised), _) if machine.founders.contains_key(advertised) => name == advertised,
        (Some(advertised), _) => port(name) == port(advertised),
        (None, None) => true,
    };
    let own = machine.founders.iter().filter(|(name, ips)| is_this_machine(name, ips) && fits_options(name));
    match own.collect::<Vec<_>>()[..] {
        [(name, _)] => Some(name.as_str()),
        _ => None,
    }
}

/// Takes the missing options from the node's own entry.
fn adopt(config: &mut ServeConfig, name: &str) {
    if config.given_listen.is_none() {
        match name.parse::<SocketAddr>() {
            Ok(address) if config.listen.ip().is_loopback() => config.listen = address,
            _ => config.listen.set_port(port(name)),
        }
        if config.given_http.is_none() {
            config.http = config.listen;
        }
    }
    if lacks_advertise(config) && !is_loopback_name(name) {
        config.advertise = Some(name.to_owned());
    }
}

fn warn_of_unresolved_entry(config: &ServeConfig, machine: &Machine) {
    let listen = config.listen;
    let mut entries = machine.founders.iter().filter(|_| config.given_listen.is_none());
    if let Some((name, _)) = entries.find(|(name, ips)| ips.is_empty() && port(name) != listen.port()) {
        tracing::warn!(%listen, "{name} does not resolve; if it is this node, restart with --advertise {name}");
    }
}

fn families(config: &ServeConfig, machine: &Machine) -> Families {
    let remote: Vec<&IpAddr> = machine.founders.values().flatten().filter(|ip| !ip.is_loopback()).collect();
    let is_ipv6_list = !remote.is_empty() && remote.iter().all(|ip| ip.is_ipv6());
    match config.given_listen {
        _ if config.listen.is_ipv4() => Families::Ipv4Only,
        Some(Listen::At(_)) => Families::Ipv6First,
        _ if is_ipv6_list => Families::Ipv6First,
        _ => Families::Ipv4First,
    }
}

/// Returns the address to advertise. Fails if there are several, because only the operator knows which is right.
fn only_address(listen: SocketAddr, found: &[Interface]) -> Result<String, Failure> {
    let at = |address: IpAddr| match (listen.port(), address) {
        // The port is not known until the socket is bound.
        (0, IpAddr::V6(address)) => format!("[{address}]"),
        (0, address) => address.to_string(),
        (port, address) => SocketAddr::new(address, port).to_string(),
    };
    match found {
        // The machine has no network, so only local peers are possible.
        [] => Ok(at(Ipv4Addr::LOCALHOST.into())),
        [one] => Ok(at(one.address)),
        [first, ..] => {
            let all: Vec<_> = found.iter().map(|one| format!("{} ({})", one.address, one.name)).collect();
            let option = if listen.port() == 0 { "--listen" } else { "--advertise" };
            let chosen = SocketAddr::new(first.address, listen.port());
            Err(Failure::usage("cannot choose which of several addresses to advertise")
                .because(format!("this machine has {}", all.join(", ")))
                .hint(format!("rerun with {option} {chosen}, or with another of these addresses")))
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::output::exit::Exit;
    use crate::serve::options::Serve;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        serve: Serve,
    }

    const DUAL_STACK: &str = "eth0=10.0.0.1 eth0=fd00::1 docker0=172.17.0.1";

    /// Takes the interfaces as `NAME=IP ...`.
    fn machine(interfaces: &str) -> Machine {
        let interface = |text: &str| {
            let (name, address) = text.split_once('=').unwrap();
            Interface { address: address.parse().unwrap(), name: name.to_owned() }
        };
        let interfaces = interfaces.split_whitespace().map(interface).collect();
        Machine { interfaces, has_ipv6: true, ..Machine::default() }
    }

    fn lookup(name: &str) -> Vec<IpAddr> {
        let ips = match name.rsplit_once(':').unwrap().0 {
            "a" => "10.0.0.1",
            "b" => "10.0.0.2",
            "a6" => "fd00::1",
            "b6" => "fd00::2",
            "all" => "10.0.0.1 10.0.0.2",
            "debian" => "127.0.1.1",
            "localhost" => "::1 127.0.0.1",
            literal => literal.trim_matches(['[', ']']),
        };
        ips.split(' ').filter_map(|ip| ip.parse().ok()).collect()
    }

    fn configure(mut machine: Machine, flags: &str) -> Result<ServeConfig, Failure> {
        let line = format!("serve --data /d --secret-file /s {flags}");
        let mut config = TestCli::parse_from(line.split(' ')).serve.resolve().unwrap();
        if let StartMode::Peers(peers) = &config.start_mode {
            machine.founders = peers.founders.iter().map(|name| (name.clone(), lookup(name))).collect();
        }
        choose(&mut config, &machine).map(|()| config)
    }

    /// Returns the listen address and the advertised one.
    fn chosen(machine: Machine, flags: &str) -> String {
        let config = configure(machine, flags).unwrap();
        assert_eq!(config.http, config.listen, "{flags}");
        format!("{} {}", config.listen, config.advertise.as_deref().unwrap_or("-"))
    }

    #[test]
    fn own_entry_gives_the_port_and_the_name() {
        for (flags, expected) in [
            ("--peers a:7400,b:7500", "[::]:7400 a:7400"),
            ("--peers a6:7300,b6:7300", "[::]:7300 a6:7300"),
            ("--peers [fd00::1]:7400,[fd00::2]:7400", "[::]:7400 [fd00::1]:7400"),
            ("--peers debian:7400,b:7400", "[::]:7400 debian:7400"),
            ("--peers a:7400,a:7401,b:7400 --advertise a:7401", "[::]:7401 a:7401"),
            ("--peers a:7400,a:7401,b:7400 --listen :7401", "[::]:7401 a:7401"),
            ("--peers late:7400,b:7400 --advertise late:7400", "[::]:7400 late:7400"),
            ("--peers localhost:7400", "127.0.0.1:7400 -"),
            ("--peers [::1]:7400", "[::1]:7400 -"),
        ] {
            assert_eq!(chosen(machine(DUAL_STACK), flags), expected, "{flags}");
        }
        let restarted = Machine { last_advertised: Some("late:7400".to_owned()), ..machine(DUAL_STACK) };
        assert_eq!(chosen(restarted, "--peers late:7400,later:7400"), "[::]:7400 late:7400");
        let separate = configure(machine(DUAL_STACK), "--peers a:7400,b:7400 --http 127.0.0.1:80").unwrap();
        assert_eq!((separate.listen.port(), separate.http.port()), (7400, 80));
    }

    #[test]
    fn doubtful_entries_and_explicit_options_change_nothing() {
        for (flags, expected) in [
            ("--peers all:7400", "[::]:7300 10.0.0.1:7300"),
            ("--peers late:7400,b:7400", "[::]:7300 10.0.0.1:7300"),
            ("--peers a:7400,a:7401,b:7400", "[::]:7300 10.0.0.1:7300"),
            // A router forwards another port to this machine.
            ("--peers b:7400 --advertise b:7400", "[::]:7300 b:7400"),
            ("--peers a:7400,b:7400 --advertise other:7300", "[::]:7300 other:7300"),
            ("--peers a:7400,b:7400 --listen 0.0.0.0:7500", "0.0.0.0:7500 10.0.0.1:7500"),
            ("--peers a:7400,b:7400 --listen 10.0.0.1:7400", "10.0.0.1:7400 -"),
            ("--peers a6:7300,b:7300 --listen 0.0.0.0:7300", "0.0.0.0:7300 10.0.0.1:7300"),
            ("--peers localhost:7300,b:7300", "[::]:7300 10.0.0.1:7300"),
        ] {
            assert_eq!(chosen(machine(DUAL_STACK), flags), expected, "{flags}");
        }
    }

    #[test]
    fn node_without_an_entry_advertises_the_only_address() {
        for (interfaces, flags, expected) in [
            (DUAL_STACK, "--peers b:7300", "[::]:7300 10.0.0.1:7300"),
            (DUAL_STACK, "--peers b6:7300", "[::]:7300 [fd00::1]:7300"),
            (DUAL_STACK, "--listen :7300", "[::]:7300 10.0.0.1:7300"),
            (DUAL_STACK, "--listen [::]:7300", "[::]:7300 [fd00::1]:7300"),
            (DUAL_STACK, "--listen [::]:0", "[::]:0 [fd00::1]"),
            ("eth0=fd00::1 docker0=172.17.0.1", "--listen :7300", "[::]:7300 [fd00::1]:7300"),
            ("", "--listen 0.0.0.0:7300", "0.0.0.0:7300 127.0.0.1:7300"),
        ] {
            assert_eq!(chosen(machine(interfaces), flags), expected, "{flags}");
        }
        let failure = configure(machine("eth0=10.0.0.5 eth1=10.1.0.5"), "--listen :7300").unwrap_err();
        assert!(failure.because[0].contains("10.0.0.5 (eth0), 10.1.0.5 (eth1)"), "{failure:?}");
        assert!(
            failure.exit == Exit::Usage && failure.hint.contains("--advertise 10.0.0.5:7300"),
            "{failure:?}"
        );
    }

    #[test]
    fn machine_without_ipv6_listens_on_ipv4() {
        let without = || Machine { has_ipv6: false, ..machine("eth0=10.0.0.1") };
        assert_eq!(chosen(without(), "--peers a:7400,b:7400"), "0.0.0.0:7400 a:7400");
        let config = configure(without(), "--listen [::]:1 --http [::]:2 --redis [::]:3").unwrap();
        let all = [config.listen, config.http, config.redis.unwrap()].map(|address| address.to_string());
        assert_eq!(all, ["0.0.0.0:1", "0.0.0.0:2", "0.0.0.0:3"]);
    }
}
