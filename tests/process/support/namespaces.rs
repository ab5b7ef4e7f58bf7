//! Network namespaces joined by a bridge. Each node runs in its own namespace, so that tests can partition
//! the network.
//!
//! This needs root and a kernel with namespaces and bridges. Packets are dropped silently: the sender gets a
//! static neighbor entry with an unused MAC address.

use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

/// A MAC address that no interface has.
const UNUSED_MAC: &str = "02:00:00:00:00:01";

/// Makes names unique, because several tests of one process can have namespaces at the same time.
static NEXT_ID: AtomicUsize = AtomicUsize::new(0);

/// A set of network namespaces, which are deleted when it is dropped.
pub struct Namespaces {
    tag: String,
    count: usize,
}

impl Namespaces {
    /// Creates `count` namespaces that can reach each other. The error explains why they are unavailable.
    pub fn new(count: usize) -> Result<Namespaces, String> {
        // From here on, dropping the value removes everything created so far.
        let number = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let namespaces = Namespaces { tag: format!("nomad-test-{}-{number}", std::process::id()), count };
        let hub = namespaces.hub();
        ip(&["netns", "add", &hub])?;
        ip(&["-n", &hub, "link", "add", "hub0", "type", "bridge"])?;
        ip(&["-n", &hub, "link", "set", "hub0", "up"])?;
        for n in 0..count {
            let (namespace, port, address) =
                (namespaces.name(n), format!("port{n}"), format!("{}/24", namespaces.address(n)));
            ip(&["netns", "add", &namespace])?;
            ip(&[
                "-n", &hub, "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &namespace,
            ])?;
            ip(&["-n", &hub, "link", "set", &port, "master", "hub0"])?;
            ip(&["-n", &hub, "link", "set", &port, "up"])?;
            ip(&["-n", &namespace, "addr", "add", &address, "dev", "eth0"])?;
            ip(&["-n", &namespace, "link", "set", "eth0", "up"])?;
            ip(&["-n", &namespace, "link", "set", "lo", "up"])?;
        }
        Ok(namespaces)
    }

    /// Returns the IP address of namespace `n`. It can be the same on every machine, because it is invisible
    /// outside.
    pub fn address(&self, n: usize) -> String {
        format!("10.77.0.{}", n + 1)
    }

    /// Returns a command that runs in namespace `n`.
    pub fn command(&self, n: usize, program: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name(n), program]);
        command
    }

    /// Starts or stops dropping the packets from `from` to `to`.
    pub fn cut(&self, from: usize, to: usize, dropped: bool) {
        let (namespace, address) = (self.name(from), self.address(to));
        let done = match dropped {
            true => {
                let neighbor = ["lladdr", UNUSED_MAC, "dev", "eth0", "nud", "permanent"];
                ip(&[&["-n", &namespace, "neigh", "replace", &address], &neighbor[..]].concat())
            }
            false => ip(&["-n", &namespace, "neigh", "del", &address, "dev", "eth0"]),
        };
        done.expect("an existing namespace can be configured");
    }

    /// Drops the UDP packets that namespace `n` sends.
    pub fn block_udp(&self, n: usize) {
        let done = ip(&["-n", &self.name(n), "rule", "add", "ipproto", "udp", "blackhole"]);
        done.expect("an existing namespace can be configured");
    }

    pub fn name(&self, n: usize) -> String {
        format!("{}-{n}", self.tag)
    }

    fn hub(&self) -> String {
        format!("{}-hub", self.tag)
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for name in (0..self.count).map(|n| self.name(n)).chain([self.hub()]) {
            // The namespace may never have been created.
            let _ = ip(&["netns", "del", &name]);
        }
    }
}

fn ip(args: &[&str]) -> Result<(), String> {
    let describe = |why: String| format!("ip {}: {why}", args.join(" "));
    let output = Command::new("ip").args(args).stdin(Stdio::null()).output();
    let output = output.map_err(|error| describe(error.to_string()))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(describe(String::from_utf8_lossy(&output.stderr).trim().to_owned())),
    }
}
