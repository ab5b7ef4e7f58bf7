//! Completes a node's addresses from this machine's interfaces and from the node's own entry in `--peers`.
//!
//! Guarantees: an explicit option is never overridden, except that `[::]` becomes `0.0.0.0` on a machine without IPv6.
//! An entry counts as the node's own only if it is the only one that fits. The list changes only the addresses of a new
//! node: a node that has run keeps its port, and advertises its entry only if it did so before, because its clients may
//! be unable to resolve the name. This module resolves names, but contacts no peer.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use futures_util::future::join_all;

use crate::cluster::node_file::NodeFile;
use crate::output::failure::Failure;
use crate::serve::interfaces::{self, Families, Interface};
use crate::serve::options::{Listen, ServeConfig, StartMode};
use crate::serve::peers::is_loopback_name;

/// The time limit for resolving a name.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(4);

/// What the choice of addresses depends on, besides the options.
struct Machine {
    interfaces: Vec<Interface>,
    has_ipv6: bool,
    /// The addresses of each name in `--peers`. A name that does not resolve has none.
    founders: BTreeMap<String, Vec<IpAddr>>,
    /// The addresses of the node's last run, or `None` if the node is new.
    last_run: Option<NodeFile>,
    /// A function, because the check briefly takes the port from a node that may be starting.
    is_port_held: fn(u16) -> bool,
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
    Ok(Machine {
        interfaces,
        has_ipv6: UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok(),
        founders: join_all(lookups).await.into_iter().collect(),
        last_run: NodeFile::read(&config.data),
        is_port_held,
    })
}

fn is_port_held(port: u16) -> bool {
    let wildcards = [IpAddr::from(Ipv4Addr::UNSPECIFIED), IpAddr::from(Ipv6Addr::UNSPECIFIED)];
    wildcards
        .into_iter()
        .any(|ip| UdpSocket::bind((ip, port)).is_err_and(|error| error.kind() == ErrorKind::AddrInUse))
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
    // Without a recorded port, the node has listened on the default one.
    let last_port = machine.last_run.as_ref().and_then(|last| last.listen_port);
    if let Some(port) = last_port.filter(|_| config.given_listen.is_none() && !machine.founders.is_empty()) {
        config.listen.set_port(port);
    }
    match own_entry(config, machine) {
        Some(name) if port(name) != config.listen.port() && (machine.is_port_held)(port(name)) => {
            tracing::warn!(listen = %config.listen, "another process has the port of {name}, so this node is not that founder");
        }
        Some(name) => adopt(config, name),
        None => warn_of_unresolved_entry(config, machine),
    }
    if config.given_http.is_none() {
        config.http = config.listen;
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
    let is_this_machine = |ips: &[IpAddr]| match ips {
        // A node keeps its name while DNS is down. For a new node, the name may be that of a router with another port.
        [] => machine.last_run.is_some(),
        _ => ips.iter().all(is_local) && ips.iter().any(is_served),
    };
    let fits = |name: &String| match (&machine.last_run, config.given_listen, &config.advertise) {
        (Some(last), ..) => *name == last.quic && port(name) == config.listen.port(),
        (_, Some(_), _) => port(name) == config.listen.port(),
        (.., Some(advertised)) if machine.founders.contains_key(advertised) => name == advertised,
        (.., Some(advertised)) => port(name) == port(advertised),
        (None, None, None) => true,
    };
    let own = machine.founders.iter().filter(|(name, ips)| is_this_machine(ips) && fits(name));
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
    }
    if lacks_advertise(config) && !is_loopback_name(name) {
        config.advertise = Some(name.to_owned());
    }
}

fn warn_of_unresolved_entry(config: &ServeConfig, machine: &Machine) {
    let listen = config.listen;
    let is_open = config.given_listen.is_none() && machine.last_run.is_none();
    let mut entries = machine.founders.iter().filter(|_| is_open);
    if let Some((name, _)) = entries.find(|(name, ips)| ips.is_empty() && port(name) != listen.port()) {
        let options = format!("--listen :{} --advertise {name}", port(name));
        tracing::warn!(%listen, "{name} does not resolve; if it is this machine, restart with {options}");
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
        Machine {
            interfaces,
            has_ipv6: true,
            founders: BTreeMap::new(),
            last_run: None,
            is_port_held: |_| false,
        }
    }

    /// Takes the advertised address, and further fields of `node.json`.
    fn restarted(quic: &str, fields: &str) -> Machine {
        let text =
            format!(r#"{{"node_id": 1, "pid": 1, "quic": "{quic}", "http": "", "cluster_id": ""{fields}}}"#);
        Machine { last_run: Some(serde_json::from_str(&text).unwrap()), ..machine(DUAL_STACK) }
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
            ("--peers localhost:7400", "127.0.0.1:7400 -"),
            ("--peers [::1]:7400", "[::1]:7400 -"),
        ] {
            assert_eq!(chosen(machine(DUAL_STACK), flags), expected, "{flags}");
        }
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
            ("--peers late:7400,b:7400 --advertise late:7400", "[::]:7300 late:7400"),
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
    fn new_node_leaves_an_entry_to_the_process_that_has_its_port() {
        let shared = Machine { is_port_held: |port| port == 7400, ..machine(DUAL_STACK) };
        assert_eq!(chosen(shared, "--peers a:7400,b:7400"), "[::]:7300 10.0.0.1:7300");
        let founder = UdpSocket::bind("127.0.0.1:0").unwrap();
        assert!(is_port_held(founder.local_addr().unwrap().port()));
    }

    #[test]
    fn node_of_an_earlier_release_keeps_its_addresses() {
        for (advertised, flags, listen) in [
            ("10.0.0.1:7300", "--peers a:7300,b:7300", "[::]:7300"),
            ("10.0.0.1:7400", "--peers a:7400,b:7400 --listen 0.0.0.0:7400", "0.0.0.0:7400"),
            // The entry is that of a stopped founder on the same machine.
            ("10.0.0.1:7300", "--peers a:7400,b:7400", "[::]:7300"),
            // A router forwards another port to this machine.
            ("late:7400", "--peers late:7400,b:7400 --advertise late:7400", "[::]:7300"),
            ("debian:7400", "--peers debian:7400,b:7400 --advertise debian:7400", "[::]:7300"),
        ] {
            // The second start finds the port that the first one has recorded.
            let recorded = format!(r#", "listen_port": {}"#, port(listen));
            for fields in ["", recorded.as_str()] {
                assert_eq!(
                    chosen(restarted(advertised, fields), flags),
                    format!("{listen} {advertised}"),
                    "{flags}"
                );
            }
        }
    }

    #[test]
    fn restarted_node_keeps_what_it_took_from_the_list() {
        for (advertised, flags, expected) in [
            ("a:7400", "--peers a:7400,a:7401,b:7400", "[::]:7400 a:7400"),
            ("late:7400", "--peers late:7400,later:7400", "[::]:7400 late:7400"),
            ("127.0.0.1:7400", "--peers localhost:7400", "127.0.0.1:7400 -"),
            ("[::1]:7400", "--peers [::1]:7400", "[::1]:7400 -"),
            // The disk has moved to another machine.
            ("b:7400", "--peers a:7400,b:7400", "[::]:7400 10.0.0.1:7400"),
            ("a:7400", "--peers a:7400,b:7400 --listen :7500", "[::]:7500 10.0.0.1:7500"),
            ("a:7400", "--bootstrap", "127.0.0.1:7300 -"),
        ] {
            assert_eq!(chosen(restarted(advertised, r#", "listen_port": 7400"#), flags), expected, "{flags}");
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
