//! The simulated machines, the network between them, and operations on the cluster as a whole.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use nodenomad_client::{Client, Error, Options};
use nodenomad_machine::member::{Bootstrap, Member, Seed};
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::version::{SUPPORTED, VersionRange};
use nodenomad_net::identity::JoinToken;
use nodenomad_net::io_digest::IoDigest;
use nodenomad_net::rng::Rng;
use nodenomad_net::transport::sim::SimNet;
use nodenomad_net::transport::{Address, Peer, Transport};
use nodenomad_net::wire::{AdminRequest, ConfigSet, JoinReply, JoinRequest, TokenNew, admin_request};
use nodenomad_node::meta::join;
use nodenomad_replication::replica::{Replica, parse_directory};
use nodenomad_services::Services;
use nodenomad_wal::GroupId;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::clock_freeze::ClockFreeze;
use super::machine::{DEFAULT_CAPACITY, EPOCH_MS, EXEC, Machine, PROCESSOR_CAPACITY, SEGMENT_BYTES};
use super::run_layout;
use super::trace::Trace;

/// The keys at which the key space is split initially.
pub const SPLIT_AT: [&str; 2] = ["h", "q"];
/// Time allowed for a cluster to become fully replicated, or for its replicas to converge.
const SETTLE_LIMIT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Separates the random numbers of run layouts from all others.
const LAYOUT_SALT: u64 = 0x4C41_594F_5554;

/// A function that configures a machine before its first start.
type MachineSetup = Box<dyn Fn(&Machine)>;

pub struct World {
    /// The seed of the simulation.
    pub seed: u64,
    pub net: SimNet,
    pub machines: RefCell<Vec<Rc<Machine>>>,
    pub rng: Rng,
    pub begin: Instant,
    pub trace: Trace,
    /// Notified when a client has just received a guarantee about the future, which is the worst moment for a
    /// power cut.
    pub promised: Rc<Notify>,
    pub clock_freeze: Rc<ClockFreeze>,
    /// The cluster versions that the binaries on new machines support.
    pub supports: Cell<VersionRange>,
    /// The label of the region and zone of new machines.
    pub zone: RefCell<String>,
    /// The background services of the nodes on new machines. By default, they run only data jobs.
    pub services: RefCell<Services>,
    /// The labels of new machines.
    pub labels: RefCell<Vec<String>>,
    /// The size of the WAL segments of new machines, which limits the size of an entry.
    pub segment_bytes: Cell<u64>,
    /// Applied to new machines in order, after the settings above.
    setups: RefCell<Vec<MachineSetup>>,
    clients: Cell<u64>,
}

impl World {
    pub fn new(seed: u64, rng: Rng) -> World {
        PROCESSOR_CAPACITY.set(DEFAULT_CAPACITY);
        World {
            seed,
            net: SimNet::new(rng.fork()),
            machines: RefCell::default(),
            rng,
            begin: Instant::now(),
            trace: Trace::new(),
            promised: Rc::default(),
            clock_freeze: Rc::default(),
            supports: Cell::new(SUPPORTED),
            zone: RefCell::default(),
            services: RefCell::default(),
            labels: RefCell::default(),
            segment_bytes: Cell::new(SEGMENT_BYTES),
            setups: RefCell::default(),
            clients: Cell::new(0),
        }
    }

    /// Sets the processors of every node. A node's CPU use is its modeled work, so about 100 requests per second
    /// saturate a capacity of 0.001. Requests do not become slower.
    pub fn set_processor_capacity(&self, capacity: f64) {
        PROCESSOR_CAPACITY.set(capacity);
    }

    /// Calls `setup` for each machine that is added from now on, before its first start.
    pub fn on_new_machine(&self, setup: impl Fn(&Machine) + 'static) {
        self.setups.borrow_mut().push(Box::new(setup));
    }

    /// Gives each new machine its own layout of a few rows. The layouts depend only on the seed, and leave the
    /// other random numbers of the run as they are.
    pub fn shrink_run_layouts(&self) {
        let rng = Rng::from_seed(self.seed ^ LAYOUT_SALT);
        self.on_new_machine(move |machine| machine.run_layout.set(run_layout::few_rows(&rng)));
    }

    /// Starts a cluster of `count` nodes, waits until every shard has three voters, and returns a client.
    pub async fn start_cluster(&self, count: usize) -> Client {
        self.start_cluster_split_at(count, SPLIT_AT.map(|key| key.as_bytes().to_vec()).to_vec()).await
    }

    /// Like [`World::start_cluster`], with the given split keys.
    pub async fn start_cluster_split_at(&self, count: usize, split_at: Vec<Vec<u8>>) -> Client {
        self.bootstrap_split_at(split_at).await;
        let token = self.token().await;
        for _ in 1..count {
            self.join(&token).await;
        }
        let client = self.client("whole").await;
        self.wait_until_replicated(&client).await;
        client
    }

    /// Starts a single-node cluster and returns a client.
    pub async fn start_single_node(&self) -> Client {
        self.bootstrap().await;
        self.client("alone").await
    }

    pub fn machine(&self, n: usize) -> Rc<Machine> {
        self.machines.borrow()[n].clone()
    }

    pub fn count(&self) -> usize {
        self.machines.borrow().len()
    }

    /// Returns the index of the machine that runs `node`.
    pub fn machine_index(&self, node: NodeId) -> usize {
        (0..self.count()).find(|n| self.machine(*n).id() == node).expect("every node has a machine")
    }

    /// Adds a machine with an empty disk, without starting it.
    pub fn add_machine(&self) -> Rc<Machine> {
        let n = self.count();
        let machine = Rc::new(Machine::new(&self.net, self.rng.fork(), n, self.now_ms()));
        // No two clocks agree.
        machine.wall.set_offset_ms(self.rng.between(0, 100) as i64 - 50);
        machine.supports.set(self.supports.get());
        machine.segment_bytes.set(self.segment_bytes.get());
        machine.services.replace(self.services.borrow().clone());
        machine.zone.replace(self.zone.borrow().clone());
        machine.labels.replace(self.labels.borrow().clone());
        self.setups.borrow().iter().for_each(|setup| setup(&machine));
        self.machines.borrow_mut().push(machine.clone());
        machine
    }

    pub async fn bootstrap(&self) {
        let machine = self.first_machine();
        assert!(machine.start().await);
    }

    /// Starts the first node of a cluster with the given split keys.
    pub async fn bootstrap_split_at(&self, split_at: Vec<Vec<u8>>) {
        assert!(self.first_machine_split_at(split_at).start().await);
    }

    /// Adds a machine that will bootstrap a cluster, without starting it.
    pub fn first_machine(&self) -> Rc<Machine> {
        self.first_machine_split_at(SPLIT_AT.map(|key| key.as_bytes().to_vec()).to_vec())
    }

    fn first_machine_split_at(&self, split_at: Vec<Vec<u8>>) -> Rc<Machine> {
        let machine = self.add_machine();
        let member = Member {
            cluster_id: "simulated".to_owned(),
            node: NodeId(1),
            meta_replica: ReplicaId(1),
            insecure: true,
            seeds: Vec::new(),
            opened: false,
            fenced: false,
            bootstrap: Some(Bootstrap { split_at, founding: None }),
        };
        member.save(&machine.disk()).unwrap();
        machine
    }

    pub async fn token(&self) -> JoinToken {
        let new = TokenNew { ttl_ms: 3_600_000, uses: 100 };
        let request = AdminRequest { body: Some(admin_request::Body::TokenNew(new)), on_behalf_of: None };
        let response =
            self.machine(0).spawn(|node| async move { node.requests.controller.serve(request).await });
        response.await.unwrap().unwrap().token.parse().unwrap()
    }

    pub async fn join(&self, token: &JoinToken) {
        self.join_on(self.add_machine(), token).await;
    }

    /// Like [`World::join`], on a machine whose clock is `ahead_ms` ahead.
    pub async fn join_with_clock(&self, token: &JoinToken, ahead_ms: i64) {
        let machine = self.add_machine();
        machine.wall.set_offset_ms(ahead_ms);
        self.join_on(machine, token).await;
    }

    async fn join_on(&self, machine: Rc<Machine>, token: &JoinToken) {
        let reply = self.request_join(token, &machine.address, &machine.address).await;
        let seeds = reply.nodes.iter().map(|node| Seed { node: NodeId(node.node), quic: node.quic.clone() });
        let member = Member {
            cluster_id: reply.cluster_id,
            node: NodeId(reply.node),
            meta_replica: ReplicaId(reply.meta_replica),
            insecure: true,
            seeds: seeds.collect(),
            opened: false,
            fenced: false,
            bootstrap: None,
        };
        member.save(&machine.disk()).unwrap();
        assert!(machine.start().await);
    }

    /// Sends a join request from `address` with the certificate signing request `request`, and returns the
    /// reply.
    pub async fn request_join(&self, token: &JoinToken, address: &str, request: &str) -> JoinReply {
        let transport = self.net.transport(&format!("joining-{address}"), Peer::Stranger);
        let transport: Arc<dyn Transport> = Arc::new(transport);
        let request = JoinRequest {
            token_id: token.id.clone(),
            secret: bytes::Bytes::copy_from_slice(token.secret()),
            csr_der: bytes::Bytes::copy_from_slice(request.as_bytes()),
            quic: address.to_owned(),
            zone: self.zone.borrow().clone(),
            weight: 100,
            labels: self.labels.borrow().clone(),
            versions: self.supports.get().to_wire(),
            ..JoinRequest::default()
        };
        let first = Address(self.machine(0).address.clone());
        join::join_cluster(&transport, EXEC, &[first], &request, Duration::from_secs(60)).await.unwrap()
    }

    /// Returns a new client that knows the addresses of all machines.
    pub async fn client(&self, name: &str) -> Client {
        let all: Vec<usize> = (0..self.count()).collect();
        self.client_of(name, &all).await.1
    }

    /// Returns the address of a new client, and the client, whose endpoints are only the given machines.
    pub async fn client_of(&self, name: &str, machines: &[usize]) -> (String, Client) {
        let (address, options) = self.client_options(name, machines);
        let mut patient = options.clone();
        patient.timeout = SETTLE_LIMIT;
        drop(Client::connect(patient).await.expect("a member responds"));
        (address, Client::connect(options).await.expect("a member responds"))
    }

    /// Like [`World::client`], but fails if no member responds within the client's timeout.
    pub async fn try_client(&self, name: &str) -> Result<Client, Error> {
        let all: Vec<usize> = (0..self.count()).collect();
        Client::connect(self.client_options(name, &all).1).await
    }

    fn client_options(&self, name: &str, machines: &[usize]) -> (String, Options) {
        self.clients.set(self.clients.get() + 1);
        let address = format!("10.0.1.{}:9000", self.clients.get());
        let transport = Arc::new(self.net.transport(&address, Peer::Client(name.to_owned())));
        let endpoints = machines.iter().map(|n| Address(self.machine(*n).address.clone())).collect();
        let mut options = Options::new(transport, endpoints, EXEC, self.rng.fork());
        options.timeout = Duration::from_secs(10);
        (address, options)
    }

    pub async fn configure(&self, client: &Client, name: &str, value: &str) {
        let set = ConfigSet { name: name.to_owned(), value: value.to_owned(), ..ConfigSet::default() };
        client.admin(admin_request::Body::ConfigSet(set)).await.unwrap();
    }

    /// Waits until every shard has exactly its intended replicas. A user shard has three voters. The meta
    /// shard has three voters, or five if there are at least five nodes, and every other node is a learner. A
    /// lost machine must not be a voter, except in the meta shard if no node can replace it.
    pub async fn wait_until_replicated(&self, client: &Client) {
        let meta_voters = if self.count() < 5 { 3 } else { 5 };
        let lost: Vec<NodeId> = self.lost().into_iter().map(|n| self.machine(n).id()).collect();
        let meta_living = meta_voters.min(self.count() - lost.len());
        self.until("every shard has its voters", SETTLE_LIMIT, || async {
            let Ok(map) = client.refresh().await else { return false };
            is_complete(&map)
                && self.is_settled()
                && map.shards().all(|shard| {
                    let voters = || shard.replicas.iter().filter(|one| one.voter);
                    let living = voters().filter(|one| !lost.contains(&one.node)).count();
                    let all = (voters().count(), living, shard.replicas.len());
                    match shard.shard {
                        // Two voters that were lost together regain their votes only once five nodes respond.
                        ShardId(0) if meta_living < meta_voters && all == (3, 3, self.count()) => true,
                        ShardId(0) => all == (meta_voters, meta_living, self.count()),
                        _ => all == (3, 3, 3),
                    }
                })
        })
        .await;
    }

    /// Returns whether no replica has an unfinalized split or is about to merge.
    pub fn is_settled(&self) -> bool {
        let running = (0..self.count()).map(|n| self.machine(n)).filter(|machine| machine.is_running());
        let mut replicas = running.flat_map(|machine| machine.node().shards.all().to_vec());
        replicas.all(|replica| {
            replica.store.state(|state| state.birth.is_none() && state.taking.is_none() && !state.is_frozen())
        })
    }

    /// Returns the machines that are permanently lost.
    pub fn lost(&self) -> Vec<usize> {
        (0..self.count()).filter(|n| self.machine(*n).is_lost()).collect()
    }

    /// Polls `condition` until it holds. Panics after `limit`, with `what` as the description of the
    /// condition.
    pub async fn until<F: Future<Output = bool>>(
        &self,
        what: &str,
        limit: Duration,
        condition: impl Fn() -> F,
    ) {
        let begin = Instant::now();
        let satisfied = async {
            while !condition().await {
                sleep(POLL_INTERVAL).await;
            }
        };
        if timeout(limit, satisfied).await.is_err() {
            panic!(
                "settling in time: condition not met after {:?}: {what}\n{}",
                begin.elapsed(),
                self.describe()
            );
        }
    }

    /// Waits until no machine has files of a replica that the map does not assign to it.
    pub async fn wait_for_replica_cleanup(&self, client: &Client) {
        self.until("all obsolete replicas are removed", Duration::from_secs(90), || async {
            let Ok(map) = client.refresh().await else { return false };
            (0..self.count()).all(|n| {
                let machine = self.machine(n);
                let belongs = |name: &String| {
                    let (shard, id) = parse_directory(name).expect("a directory of a replica");
                    let replicas = map.shard(shard).map(|route| &route.replicas).into_iter().flatten();
                    replicas.into_iter().any(|one| one.replica == id && one.node == machine.id())
                };
                machine.disk().list(Path::new("replicas")).unwrap().iter().all(belongs)
            })
        })
        .await;
    }

    /// Cuts or restores the link between two machines.
    pub fn partition(&self, one: usize, other: usize, cut: bool) {
        self.net.partition(&self.machine(one).address, &self.machine(other).address, cut);
    }

    /// Cuts the power of all machines in the same instant.
    pub fn cut_all_power(&self) {
        for n in 0..self.count() {
            self.machine(n).cut_power();
        }
    }

    /// Starts all machines that are down, in random order and at random times. Returns when all of them
    /// serve.
    pub async fn start_all(self: &Rc<Self>) {
        self.start_all_but(None).await;
    }

    /// Like [`World::start_all`], except for the machine `missing`.
    pub async fn start_all_but(self: &Rc<Self>, missing: Option<usize>) {
        let starts: Vec<_> = (0..self.count())
            .filter(|n| !self.machine(*n).is_running() && Some(*n) != missing)
            .map(|n| {
                let (machine, wait_ms) = (self.machine(n), self.rng.between(0, 1500));
                tokio::task::spawn_local(async move {
                    sleep(Duration::from_millis(wait_ms)).await;
                    machine.start().await
                })
            })
            .collect();
        for start in starts {
            let started = timeout(SETTLE_LIMIT, start).await;
            let started = started.unwrap_or_else(|_| panic!("a node does not start\n{}", self.describe()));
            assert!(started.unwrap(), "the machine was not stopped during startup");
        }
    }

    /// Waits until all replicas of every shard have applied the same entries, asserts that their digests are
    /// equal, and returns the digests. Skips lost machines.
    pub async fn assert_equal_digests(&self, client: &Client) -> Vec<(ShardId, Vec<u8>)> {
        let found = RefCell::new(Vec::new());
        let lost: Vec<NodeId> = self.lost().into_iter().map(|n| self.machine(n).id()).collect();
        self.until("all replicas have applied the same entries", SETTLE_LIMIT, || async {
            found.borrow_mut().clear();
            let Ok(map) = client.refresh().await else { return false };
            for shard in map.shards() {
                let mut digests = Vec::new();
                for replica in shard.replicas.iter().filter(|one| !lost.contains(&one.node)) {
                    match client.digest(replica.node, shard.shard).await {
                        Ok(digest) => digests.push(digest),
                        Err(_) => return false,
                    }
                }
                if digests.iter().any(|digest| digest.applied_index != digests[0].applied_index) {
                    return false;
                }
                for digest in &digests {
                    assert_eq!(
                        digest.digest, digests[0].digest,
                        "equal replicas: the replicas of {} differ at the same index",
                        shard.shard
                    );
                }
                found.borrow_mut().push((shard.shard, digests[0].digest.to_vec()));
            }
            true
        })
        .await;
        found.into_inner()
    }

    /// Returns the last purged index and the last index of a machine's log for a shard.
    pub fn log_bounds(&self, n: usize, shard: ShardId) -> (u64, u64) {
        let node = self.machine(n).node();
        let Some(replica) = node.shards.get(shard) else { return (0, 0) };
        let state = node.wal.group(GroupId(replica.id.0)).state();
        (state.purged.map_or(0, |point| point.index), state.last.map_or(0, |point| point.index))
    }

    /// Waits until a machine has applied all entries that the leaders of its shards had at the time of the
    /// call.
    pub async fn wait_until_caught_up(&self, n: usize) {
        for shard in 0..(SPLIT_AT.len() as u64 + 2) {
            let leader = self.wait_for_leader(ShardId(shard)).await;
            let (_, target) = self.log_bounds(leader, ShardId(shard));
            self.until("the node catches up", SETTLE_LIMIT, || async {
                let replica = self.machine(n).node().shards.get(ShardId(shard));
                replica.is_some_and(|replica| replica.applied().borrow().index >= target)
            })
            .await;
        }
    }

    /// Returns the running machine that claims to lead a shard. If several do, the highest term wins.
    pub fn leader_of(&self, shard: ShardId) -> Option<usize> {
        let running = (0..self.count()).filter(|n| self.machine(*n).is_running());
        let leading = running.filter_map(|n| {
            let leadership = self.machine(n).node().shards.get(shard)?.group.leadership();
            leadership.here.then_some((leadership.term, n))
        });
        leading.max().map(|(_, n)| n)
    }

    /// Returns a machine's replica of a shard, or `None` if the machine has none or is not running.
    pub fn replica(&self, n: usize, shard: ShardId) -> Option<Arc<Replica>> {
        Some(self.machine(n)).filter(|machine| machine.is_running())?.node().shards.get(shard)
    }

    /// Returns the term of each shard, according to its leader.
    pub fn terms(&self, shards: &[ShardId]) -> Vec<u64> {
        let leader = |shard| self.replica(self.leader_of(shard).expect("the shard has a leader"), shard);
        let term =
            |shard: &ShardId| leader(*shard).expect("the leader has the replica").group.leadership().term;
        shards.iter().map(term).collect()
    }

    pub async fn wait_for_leader(&self, shard: ShardId) -> usize {
        self.until("the shard has a leader", SETTLE_LIMIT, || async { self.leader_of(shard).is_some() })
            .await;
        self.leader_of(shard).expect("a leader was just found")
    }

    /// Makes machine `n` the leader of all shards, including the meta shard, and disables leader balancing.
    pub async fn transfer_all_leaders(&self, client: &Client, n: usize) {
        self.configure(client, "balance_leaders", "0").await;
        for shard in (0..SPLIT_AT.len() as u64 + 2).map(ShardId) {
            self.transfer_leader(shard, n).await;
        }
    }

    /// Disables leader balancing, and keeps leaders behind broken links and on slow disks.
    pub async fn pin_leaders(&self, client: &Client) {
        self.configure(client, "balance_leaders", "0").await;
        self.configure(client, "move_degraded_leaders", "0").await;
    }

    /// Makes machine `n` the leader of a shard.
    pub async fn transfer_leader(&self, shard: ShardId, n: usize) {
        self.until("the target node is leader", Duration::from_secs(60), || async {
            let leader = self.wait_for_leader(shard).await;
            if leader != n {
                let to = self.machine(n).node().shards.get(shard).expect("the target node has a replica").id;
                let replica =
                    self.machine(leader).node().shards.get(shard).expect("the leader has a replica");
                replica.group.transfer_leadership(to, Duration::from_secs(3)).await;
            }
            self.leader_of(shard) == Some(n)
        })
        .await;
    }

    /// Returns a summary of the writes to each disk so far.
    pub fn disks(&self) -> Vec<IoDigest> {
        (0..self.count()).map(|n| self.machine(n).disk.borrow().digest()).collect()
    }

    /// Returns true time, in milliseconds since the Unix epoch.
    pub fn now_ms(&self) -> u64 {
        EPOCH_MS + self.begin.elapsed().as_millis() as u64
    }

    /// Returns a random duration between `low` and `high` milliseconds.
    pub fn random_duration_ms(&self, low: u64, high: u64) -> Duration {
        Duration::from_millis(self.rng.between(low, high))
    }

    /// Describes the state of all nodes, for failure messages.
    pub fn describe(&self) -> String {
        let mut text = format!("at {:?}\n", self.begin.elapsed());
        for n in 0..self.count() {
            let machine = self.machine(n);
            if !machine.is_running() {
                text += &format!("{}: down or starting\n", machine.address);
                continue;
            }
            let cluster = machine.node().view.current();
            let members: Vec<NodeId> = cluster.map.members().map(|node| node.id).collect();
            let jobs: Vec<_> = cluster.map.jobs().collect();
            text += &format!("{} knows {members:?} and jobs {jobs:?}\n", machine.address);
            for replica in machine.node().shards.all().iter() {
                let status = replica.group.status();
                text += &format!(
                    "{} {} {}: {} term {} leader {:?} applied {} last {} members {:?} failure {:?}\n",
                    machine.address,
                    replica.shard,
                    replica.id,
                    status.state,
                    status.leadership.term,
                    status.leadership.node,
                    status.applied.index,
                    status.last_index,
                    status.membership.configs.iter().map(|set| set.replicas.clone()).collect::<Vec<_>>(),
                    status.failure
                );
            }
        }
        text
    }

    /// Ends the simulation by cutting the power of all machines.
    pub fn end(&self) {
        self.cut_all_power();
    }
}

/// Returns whether the shards of a map cover every key exactly once.
fn is_complete(map: &nodenomad_client::map::ClusterMap) -> bool {
    let mut ranges: Vec<_> = map.shards().map(|shard| &shard.range).collect();
    ranges.sort_by(|one, other| one.start.cmp(&other.start));
    let joined = ranges.windows(2).all(|pair| pair[0].end.as_ref() == Some(&pair[1].start));
    joined && ranges.len() > 1 && ranges.last().is_some_and(|last| last.end.is_none())
}
