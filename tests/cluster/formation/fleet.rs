//! Simulated machines that all run with `--peers`, and a record of every cluster and acknowledged write.
//!
//! The nodes have a real CA and enforce permissions. The network checks no certificates; trust domains keep different
//! clusters apart instead.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use nodenomad_client::Client;
use nodenomad_machine::disk::sim::SimDisk;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_net::identity::{Secrets, key_hash};
use nodenomad_net::transport::{Peer, Transport};
use nodenomad_node::joining::formation::candidate::{self, CandidateDeps};
use nodenomad_node::joining::formation::keyring::{Keyring, SecretFile};
use nodenomad_node::joining::formation::options::{FormationDeps, FormationOptions};
use nodenomad_node::joining::formation::registry::Registry;
use nodenomad_node::readiness::Readiness;
use nodenomad_node::run::running::{Node, NodeDeps};
use nodenomad_simulation::World;
use nodenomad_simulation::machine::{EXEC, Machine};
use parking_lot::Mutex;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{sleep, timeout};

pub const A: usize = 0;
pub const B: usize = 1;
pub const C: usize = 2;
pub const D: usize = 3;
pub const FOUNDERS: [usize; 3] = [A, B, C];
/// Time allowed for forming a cluster or replacing a node.
pub const LIMIT: Duration = Duration::from_secs(60);
/// Long enough for nodes to found or join a cluster, and for all promises to expire.
pub const QUIET_TIME: Duration = Duration::from_secs(25);

/// The command line and the secret file of one machine.
#[derive(Clone)]
pub struct Setup {
    pub founders: Vec<String>,
    pub registry: Option<Arc<dyn Registry>>,
    pub advertise: String,
    pub file: Arc<Mutex<SecretFile>>,
    pub single_node: bool,
    pub new_cluster: bool,
    pub cluster_id: Option<String>,
    /// The node does not know the keys of the other members, so it and they refuse each other.
    pub lacks_keys: bool,
    /// As the founder, the node hangs before it has stored the administrator's identity.
    pub stalls: bool,
    readiness: Readiness,
}

pub struct Fleet {
    pub world: Rc<World>,
    setups: RefCell<Vec<Setup>>,
    /// Why the last process of a machine has ended by itself.
    exits: RefCell<BTreeMap<usize, String>>,
    founded: RefCell<BTreeSet<String>>,
    /// The clusters that have served clients.
    served: RefCell<BTreeSet<String>>,
    /// The lowest number of voters of any shard since the cluster opened.
    pub fewest_voters: Cell<usize>,
    attempted: Cell<u64>,
    acknowledged: RefCell<Vec<String>>,
}

pub fn name(n: usize) -> String {
    format!("{}:7300", char::from(b'a' + n as u8))
}

pub fn secret_file(letter: &str, found_until_ms: u64) -> SecretFile {
    SecretFile { secret: letter.repeat(32).parse().unwrap(), found_until_ms }
}

impl Fleet {
    /// Creates `count` empty machines, of which the first `founders` are on the list.
    pub fn new(world: &Rc<World>, count: usize, founders: usize) -> Rc<Fleet> {
        let setup = |n| {
            world.net.set_name(&name(n), &[&world.add_machine().address]);
            Setup {
                founders: (0..founders).map(name).collect(),
                registry: None,
                advertise: name(n),
                file: Arc::new(Mutex::new(secret_file("s", u64::MAX))),
                single_node: false,
                new_cluster: false,
                cluster_id: None,
                lacks_keys: false,
                stalls: false,
                readiness: Readiness::default(),
            }
        };
        let fleet = Rc::new(Fleet {
            world: world.clone(),
            setups: RefCell::new((0..count).map(setup).collect()),
            exits: RefCell::default(),
            founded: RefCell::default(),
            served: RefCell::default(),
            fewest_voters: Cell::new(usize::MAX),
            attempted: Cell::new(0),
            acknowledged: RefCell::default(),
        });
        spawn_local(fleet.clone().supervise());
        fleet
    }

    /// Starts `machines`, waits until they are ready, and writes some keys.
    pub async fn form(self: &Rc<Self>, machines: &[usize]) -> Client {
        self.start(machines).await;
        self.wait_until_ready(machines).await;
        let client = self.client(machines).await;
        self.write(&client).await;
        client
    }

    pub fn setup(&self, n: usize) -> RefMut<'_, Setup> {
        RefMut::map(self.setups.borrow_mut(), |setups| &mut setups[n])
    }

    /// Lets the deadline in every secret file pass.
    pub fn expire_deadline(&self) {
        self.setups
            .borrow()
            .iter()
            .for_each(|setup| setup.file.lock().found_until_ms = self.world.now_ms() - 1000);
    }

    /// Starts processes without waiting until they serve.
    pub async fn start(self: &Rc<Self>, machines: &[usize]) {
        for &n in machines {
            self.exits.borrow_mut().remove(&n);
            self.setup(n).readiness = Readiness::default();
            let (fleet, machine, setup) = (self.clone(), self.world.machine(n), self.setup(n).clone());
            spawn_local(async move {
                if let Err(error) = machine.launch(fleet.clone().serve(machine.clone(), setup)).await {
                    fleet.exits.borrow_mut().insert(n, format!("{error:?}"));
                }
            });
        }
        sleep(Duration::from_millis(1)).await;
    }

    /// Does what `nomad serve --peers` does until the node serves.
    async fn serve(self: Rc<Self>, machine: Rc<Machine>, setup: Setup) -> Result<Node, Box<dyn Error>> {
        let (net, disk, file) = (&self.world.net, machine.disk(), setup.file.clone());
        let first = file.lock().clone();
        let options = FormationOptions {
            founders: setup.founders,
            registry: setup.registry,
            keyring: Keyring::new(first, Box::new(move || Some(file.lock().clone()))),
            single_node: setup.single_node,
            new_cluster: setup.new_cluster,
            cluster_id: setup.cluster_id,
            split_at: vec![b"m".to_vec()],
        };
        let formation =
            |dialer| FormationDeps { options: options.clone(), dialer, readiness: setup.readiness.clone() };
        let ready = match candidate::resume(&disk, &options)? {
            Some(ready) => ready,
            None => {
                net.set_trust_domain(&machine.address, "none");
                let listener: Arc<dyn Transport> =
                    Arc::new(net.transport(&machine.address, Peer::Node(NodeId(0))));
                let deps = CandidateDeps {
                    formation: formation(listener.clone()),
                    discovery: None,
                    disk,
                    exec: EXEC,
                    wall_clock: machine.wall.clone(),
                    secrets: Secrets::Simulated(self.world.rng.fork()),
                    versions: machine.supports.get(),
                    advertise: setup.advertise.clone(),
                    zone: String::new(),
                    weight: 100,
                    labels: Vec::new(),
                };
                candidate::enroll(deps, listener).await?
            }
        };
        self.founded.borrow_mut().insert(ready.member.cluster_id.clone());
        net.set_trust_domain(&machine.address, &format!("{} {}", ready.member.cluster_id, setup.lacks_keys));
        let deps = machine.node_deps(ready.member);
        let formation = Some(formation(deps.transport.clone()));
        let authority = ready.authority.clone();
        let node = Node::start(NodeDeps { formation, authority, advertise: setup.advertise, ..deps }).await?;
        if let (Some(_), Some(identity)) = (ready.authority, ready.identity) {
            let meta = node.shards.get(ShardId::META).unwrap();
            meta.group.wait_until(|| meta.group.leadership().here).await;
            node.requests.controller.init_access(&key_hash(&identity.cert_der)?).await?;
            if setup.stalls {
                std::future::pending::<()>().await;
            }
            node.requests.formation.finish_founding()?;
        }
        Ok(node)
    }

    /// Ends the processes of nodes that have stopped, and records what the others serve.
    async fn supervise(self: Rc<Self>) {
        loop {
            sleep(Duration::from_millis(50)).await;
            for n in (0..self.world.count()).filter(|n| self.world.machine(*n).is_running()) {
                let node = self.world.machine(n).node();
                if let Some(why) = node.stopped().now_or_never() {
                    self.exits.borrow_mut().insert(n, format!("{why:?}"));
                    self.world.machine(n).crash();
                } else if node.requests.formation.hold().is_none() {
                    self.served.borrow_mut().insert(node.member.cluster_id.clone());
                    let voters = self.map(n).shards().map(|shard| shard.voters().count()).min().unwrap();
                    self.fewest_voters.set(self.fewest_voters.get().min(voters));
                }
            }
        }
    }

    pub fn stop(&self, machines: &[usize]) {
        machines.iter().for_each(|n| self.world.machine(*n).cut_power());
    }

    /// Stops a machine, gives it another disk, and returns the previous one.
    pub fn swap_disk(&self, n: usize, disk: SimDisk) -> SimDisk {
        self.stop(&[n]);
        self.world.machine(n).disk.replace(disk)
    }

    /// Stops machines, gives them empty disks, and returns the previous ones.
    pub fn wipe(&self, machines: &[usize]) -> Vec<(usize, SimDisk)> {
        machines.iter().map(|n| (*n, self.swap_disk(*n, SimDisk::new()))).collect()
    }

    /// Restarts machines on the disks that [`Fleet::wipe`] has returned.
    pub async fn remount(self: &Rc<Self>, disks: Vec<(usize, SimDisk)>) {
        for (n, disk) in disks {
            self.swap_disk(n, disk);
            self.start(&[n]).await;
        }
    }

    pub fn snapshot(&self, n: usize) -> SimDisk {
        self.world.machine(n).disk.borrow().deep_copy()
    }

    pub fn has_file(&self, n: usize, path: &str) -> bool {
        self.world.machine(n).disk().exists(Path::new(path)).unwrap()
    }

    /// Returns within a millisecond after `condition` has become true.
    pub async fn as_soon_as(&self, condition: impl Fn() -> bool) {
        let polling = async {
            while !condition() {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(LIMIT, polling)
            .await
            .unwrap_or_else(|_| panic!("the condition is not met\n{}", self.describe()));
    }

    pub fn map(&self, n: usize) -> ShardMap {
        self.world.machine(n).node().view.current().map.clone()
    }

    pub fn members(&self, n: usize) -> Vec<u64> {
        self.map(n).members().map(|node| node.id.0).collect()
    }

    /// Returns why a machine is not ready, or why its process has ended.
    pub fn reason(&self, n: usize) -> Option<String> {
        let waiting = self.setups.borrow()[n].readiness.reason().map(|reason| reason.text);
        let down = (!self.world.machine(n).is_running()).then(|| "not running".to_owned());
        self.exits.borrow().get(&n).cloned().or(waiting).or(down)
    }

    pub async fn wait_until_ready(&self, machines: &[usize]) {
        self.wait_for("ready", || machines.iter().all(|n| self.reason(*n).is_none())).await;
    }

    pub async fn wait_for_reason(&self, machines: &[usize], text: &str) {
        self.wait_for(text, || machines.iter().all(|n| self.reason(*n).is_some_and(|it| it.contains(text))))
            .await;
    }

    /// Asserts that machines wait for this reason, and neither found nor join a cluster.
    pub async fn assert_waiting(&self, machines: &[usize], text: &str) {
        sleep(QUIET_TIME).await;
        self.wait_for_reason(machines, text).await;
        assert!(machines.iter().all(|n| !self.has_file(*n, "member.json")), "{}", self.describe());
    }

    pub async fn wait_for(&self, what: &str, condition: impl Fn() -> bool) {
        let polling = async {
            while !condition() {
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(LIMIT, polling).await.unwrap_or_else(|_| panic!("waiting for: {what}\n{}", self.describe()));
    }

    fn describe(&self) -> String {
        let reasons = (0..self.world.count()).map(|n| format!("{}: {:?}\n", name(n), self.reason(n)));
        reasons.collect::<String>() + &self.world.describe()
    }

    pub async fn client(&self, machines: &[usize]) -> Client {
        self.world.client_of("admin", machines).await.1
    }

    /// Writes a new key, alternating between the shards, and records it if the write is acknowledged.
    pub async fn put(&self, client: &Client) -> Result<(), nodenomad_client::Error> {
        let number = self.attempted.replace(self.attempted.get() + 1);
        let key = format!("{}{number}", ["a", "z"][number as usize % 2]);
        client.put(key.as_bytes(), key.clone()).await?;
        self.acknowledged.borrow_mut().push(key);
        Ok(())
    }

    /// Writes a key to each shard.
    pub async fn write(&self, client: &Client) {
        for _ in 0..2 {
            self.put(client).await.unwrap();
        }
    }

    /// Keeps writing until the task is aborted.
    pub fn start_writer(self: &Rc<Self>, client: &Client) -> JoinHandle<()> {
        let (fleet, client) = (self.clone(), client.clone());
        spawn_local(async move {
            loop {
                let _ = fleet.put(&client).await;
                sleep(Duration::from_millis(200)).await;
            }
        })
    }

    /// Returns the number of clusters that have ever been founded, and of those that have served clients.
    pub fn clusters(&self) -> (usize, usize) {
        (self.founded.borrow().len(), self.served.borrow().len())
    }

    /// Asserts that only one cluster has ever existed, and that `machines` serve all acknowledged writes.
    pub async fn verify(&self, machines: &[usize]) {
        self.verify_writes(machines).await;
        assert_eq!(self.clusters(), (1, 1), "one cluster");
    }

    /// Asserts that `machines` become ready, accept writes, and have all acknowledged writes.
    pub async fn verify_writes(&self, machines: &[usize]) {
        self.wait_until_ready(machines).await;
        let client = self.client(machines).await;
        self.write(&client).await;
        let acknowledged = self.acknowledged.borrow().clone();
        for key in acknowledged {
            let found = client.get(key.as_bytes()).await.unwrap();
            assert_eq!(found.expect("an acknowledged write is never lost").value, key);
        }
        // Lets the supervisor see the final state.
        sleep(Duration::from_millis(100)).await;
    }

    /// Forgets the writes of a cluster whose disks were all destroyed on purpose.
    pub fn abandon_writes(&self) {
        self.acknowledged.take();
    }
}
