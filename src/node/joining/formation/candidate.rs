//! A node without a cluster: it answers polls, and polls the founders without a timeout until it has joined or
//! founded a cluster.
//!
//! `formation.json` holds the directory's random ID, the last promise, and the cluster that the node has begun to
//! join. Each is durable before any peer learns of it. A process that starts with a stored promise honors it for
//! its full duration, so promises do not depend on the wall clock.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::future::{BoxFuture, ready};
use nodenomad_machine::disk::Disk;
use nodenomad_machine::member::{Bootstrap, FORMATION_FILE, FoundingTerms, read_file, write_file};
use nodenomad_machine::wall_clock::WallClock;
use nodenomad_model::schedule::formation::decision::{self, Decision, Founding, JoinTarget, Origin, Probe};
use nodenomad_model::schedule::formation::reason::WaitReason;
use nodenomad_model::version::VersionRange;
use nodenomad_model::wire::{CandidateState, MemberState, peer_state::Stage};
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::Secrets;
use nodenomad_net::kind;
use nodenomad_net::rpc::{FrameStream, ServeLimits, Service, serve};
use nodenomad_net::transport::{Address, Class, Connection, Transport};
use nodenomad_net::wire::{FormationReply, FormationRequest, JoinRequest, SecretJoin};
use parking_lot::Mutex;
use prost::Message;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::exchange::{self, PeerClient};
use super::options::{FormationDeps, FormationOptions};
use super::progress::{LOOKING, Progress};
use super::registry;
use crate::joining::enrollment::{self, InitError, Initialised};

/// The directories that hold data. Quarantined replicas stay in `replicas`.
const DATA_DIRS: [&str; 3] = ["wal", "replicas", "sole"];
/// How long a promise binds its sender.
pub const PROMISE_DURATION: Duration = Duration::from_secs(10);
/// The pause between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a member that has polled this node counts as evidence of its cluster. Members poll more often.
const CALLER_MEMORY: Duration = Duration::from_secs(60);

/// Finds members of any cluster without a list of founders.
pub trait Discovery: Send + Sync {
    /// Returns addresses to poll. They are not authenticated.
    fn members(&self) -> BoxFuture<'_, Vec<Address>>;
}

/// The dependencies and configuration of a node without a cluster.
pub struct CandidateDeps {
    pub formation: FormationDeps,
    /// Takes the place of the list of founders, which is then empty.
    pub discovery: Option<Arc<dyn Discovery>>,
    pub disk: Arc<dyn Disk>,
    pub exec: Exec,
    pub wall_clock: Arc<dyn WallClock>,
    pub secrets: Secrets,
    pub versions: VersionRange,
    /// The address at which other nodes reach this one: HOST:PORT.
    pub advertise: String,
    pub zone: String,
    pub weight: u32,
    pub labels: Vec<String>,
}

/// Why a node can neither use its directory nor wait for a cluster.
#[derive(Debug, thiserror::Error)]
pub enum FormationError {
    #[error("the directory contains {0}/, but no member.json")]
    Orphaned(&'static str),
    #[error("the directory belongs to cluster {found}, but --cluster names {expected}")]
    OtherCluster { found: String, expected: String },
    #[error(transparent)]
    Init(#[from] InitError),
}

/// The contents of `formation.json`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Stored {
    directory: u64,
    /// The ID of the cluster that the last promise was for.
    promised: String,
    /// The ID of the cluster that the node has begun to join.
    joining: String,
}

/// A node without a cluster.
struct Candidate {
    deps: CandidateDeps,
    started: Instant,
    /// One lock orders promises and the decisions to join or found.
    state: Mutex<State>,
}

struct State {
    stored: Stored,
    promised_at: Instant,
    /// The directory is no longer empty.
    is_enrolling: bool,
    found_until_ms: u64,
    obstacle: String,
    /// The last member that has polled this node.
    caller: Option<(MemberState, Instant)>,
}

/// Loads a directory that belongs to a cluster. Returns `None` if the directory is free to join or found one.
pub fn resume(
    disk: &Arc<dyn Disk>,
    options: &FormationOptions,
) -> Result<Option<Initialised>, FormationError> {
    let Some(ready) = enrollment::load(disk)? else {
        for dir in DATA_DIRS {
            if has_entries(&**disk, Path::new(dir)).map_err(InitError::from)? {
                return Err(FormationError::Orphaned(dir));
            }
        }
        return Ok(None);
    };
    check_cluster(options, &ready.member.cluster_id)?;
    Ok(Some(ready))
}

/// Joins or founds a cluster, however long that takes. `listener` accepts the polls of other nodes, and is closed
/// afterwards.
pub async fn enroll(
    deps: CandidateDeps,
    listener: Arc<dyn Transport>,
) -> Result<Initialised, FormationError> {
    let state = load_state(&deps)?;
    if !state.stored.joining.is_empty() {
        check_cluster(&deps.formation.options, &state.stored.joining)?;
    }
    let candidate = Arc::new(Candidate { deps, started: Instant::now(), state: Mutex::new(state) });
    let exec = candidate.deps.exec;
    let accept = async {
        while let Some(connection) = listener.accept().await {
            let (service, limits) =
                (Arc::new(PollService(candidate.clone())), ServeLimits::for_class(Class::Join));
            if connection.class() == Class::Join {
                exec.spawn(serve(connection, service, exec, limits, Arc::default()));
            }
        }
        std::future::pending().await
    };
    let enrolled = tokio::select! {
        biased;
        enrolled = candidate.run() => enrolled,
        never = accept => never,
    };
    listener.close().await;
    Ok(enrolled?)
}

fn has_entries(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
    // A directory that is a mount point has this entry from the start.
    Ok(disk.exists(dir)? && disk.list(dir)?.iter().any(|name| name != "lost+found"))
}

fn check_cluster(options: &FormationOptions, found: &str) -> Result<(), FormationError> {
    match options.cluster_id.clone().filter(|expected| expected != found) {
        Some(expected) => Err(FormationError::OtherCluster { found: found.to_owned(), expected }),
        None => Ok(()),
    }
}

fn load_state(deps: &CandidateDeps) -> Result<State, InitError> {
    let stored: Stored = match read_file(&*deps.disk, Path::new(FORMATION_FILE))? {
        Some(bytes) => serde_json::from_slice(&bytes)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?,
        None => save(
            &*deps.disk,
            Stored { directory: u64::from_le_bytes(deps.secrets.generate()), ..Stored::default() },
        )?,
    };
    Ok(State {
        is_enrolling: !stored.joining.is_empty() || enrollment::is_joining(&*deps.disk)?,
        stored,
        promised_at: Instant::now(),
        found_until_ms: deps.formation.options.keyring.newest().found_until_ms,
        obstacle: "it has not polled the founders yet".to_owned(),
        caller: None,
    })
}

fn save(disk: &dyn Disk, stored: Stored) -> io::Result<Stored> {
    let bytes = serde_json::to_vec_pretty(&stored).expect("the formation state serializes to JSON");
    write_file(disk, Path::new(FORMATION_FILE), &bytes).map(|()| stored)
}

/// The result of acting on a decision: the initialized directory, or the reason to wait.
type Attempt = Result<Result<Initialised, String>, InitError>;

impl Candidate {
    async fn run(&self) -> Result<Initialised, InitError> {
        let FormationDeps { options, dialer, readiness } = &self.deps.formation;
        let mut progress = Progress::new(readiness);
        // One ID for all attempts of this process, so that a retry does not wait for its own promises to expire.
        let cluster_id = enrollment::new_cluster_id(&self.deps.secrets);
        loop {
            let file = options.keyring.newest();
            self.state.lock().found_until_ms = file.found_until_ms;
            let client = PeerClient { dialer: dialer.clone(), exec: self.deps.exec, secret: file.secret };
            let (decision, probes) = self.poll(&client, "").await;
            let name = decision::stable_name(&self.own_state(), &self.deps.advertise, &probes)
                // An IP address that is not on a fixed list may be dynamic.
                .filter(|name| !options.founders.is_empty() || name.parse::<SocketAddr>().is_err())
                .unwrap_or_default();
            let attempt = match decision {
                Ok(Decision::Join(target)) => self.join(&client, &target, name).await?,
                Ok(Decision::Found(founding)) => self.found(&client, founding, &cluster_id, name).await?,
                Ok(Decision::Wait(reason)) => Err(reason.to_string()),
                Err(reason) => Err(reason),
            };
            match attempt {
                Ok(ready) => return Ok(ready),
                Err(reason) => progress.wait(reason),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Polls the founders and decides. An error is a reason to wait. Later answers of this node report the decision.
    async fn poll(&self, client: &PeerClient, promise: &str) -> (Result<Decision, String>, Vec<Probe>) {
        let options = &self.deps.formation.options;
        let listed = match (&options.registry, &self.deps.discovery) {
            (Some(registry), _) => registry.addresses().await,
            (None, Some(discovery)) => Ok(discovery.members().await),
            (None, None) => Ok(options.founders.iter().cloned().map(Address).collect()),
        };
        let names: Vec<String> = listed.iter().flatten().map(|address| address.0.clone()).collect();
        let mut probes = self.poll_names(client, &names, promise).await;
        let mut state = self.state.lock();
        state.caller.take_if(|(_, at)| at.elapsed() >= CALLER_MEMORY);
        // A fresh answer is better than the remembered state of a caller.
        if let Some((member, _)) =
            state.caller.as_ref().filter(|_| probes.iter().all(|it| it.member().is_none()))
        {
            let (name, answer) = (member.address.clone(), Ok(Stage::Member(member.clone())));
            probes.push(Probe { address: name.clone(), name, origin: Origin::Caller, answer });
        }
        let listened_ms = self.started.elapsed().as_millis() as u64;
        let decision = match options.registry {
            Some(_) => registry::decide(&self.describe(&state), listened_ms, &probes, listed.err()),
            None => Ok(decision::decide(&self.describe(&state), listened_ms, &probes)),
        };
        state.obstacle = match &decision {
            Ok(Decision::Wait(reason)) if reason.is_obstacle() => reason.to_string(),
            Ok(Decision::Join(target)) => format!("it is joining cluster {}", target.cluster_id),
            Ok(Decision::Wait(_) | Decision::Found(_)) => String::new(),
            Err(reason) => reason.clone(),
        };
        (decision, probes)
    }

    /// Polls `names`, and reports those that have not answered yet, because a missing node delays the first decision by
    /// seconds. The reason of an earlier decision takes precedence.
    async fn poll_names(&self, client: &PeerClient, names: &[String], promise: &str) -> Vec<Probe> {
        let describe = |missing: &[String]| match missing {
            [] => LOOKING.to_owned(),
            _ => format!("{LOOKING}; no answer yet from {}", missing.join(", ")),
        };
        let hold = &self.deps.formation.readiness.hold(describe(names));
        let missing = &Mutex::new(names.to_vec());
        let mut polls = Vec::new();
        for name in names {
            let own = Stage::Candidate(self.own_state());
            polls.push(async move {
                let probes = client.poll(std::slice::from_ref(name), own, promise).await;
                if probes.iter().all(|probe| probe.answer.is_ok()) {
                    let mut missing = missing.lock();
                    missing.retain(|other| other != name);
                    hold.working(describe(&missing[..]));
                }
                probes
            });
        }
        join_all(polls).await.concat()
    }

    async fn found(
        &self,
        client: &PeerClient,
        founding: Founding,
        cluster_id: &str,
        name: String,
    ) -> Attempt {
        let asked_at = Instant::now();
        let (decision, probes) = self.poll(client, cluster_id).await;
        // The second half of the promises covers the writes below and differences between clock rates.
        let is_promised =
            decision::is_promised(cluster_id, &probes) && asked_at.elapsed() <= PROMISE_DURATION / 2;
        let options = &self.deps.formation.options;
        let is_alone = options.founders.is_empty();
        if decision != Ok(Decision::Found(founding.clone())) || !(is_promised || is_alone) {
            return Ok(Err(
                "all founders are present, but not all have promised to wait for the new cluster".to_owned(),
            ));
        }
        self.state.lock().is_enrolling = true;
        let terms = FoundingTerms {
            version: founding.version.0,
            founders: founding.directories.len() as u32,
            secret_key: client.secret.public_key().to_vec(),
            name,
        };
        let bootstrap = Bootstrap { split_at: options.split_at.clone(), founding: Some(terms) };
        let ready =
            enrollment::found(&self.deps.disk, cluster_id, bootstrap, false, self.deps.wall_clock.now_ms())?;
        let reason = match is_alone {
            true => "--bootstrap was given, and no member with this secret was found",
            false => "the data directories of all founders are empty",
        };
        let founders = options.founders.join(",");
        tracing::warn!(cluster = cluster_id, founders, "founding a new, empty cluster, because {reason}");
        Ok(Ok(ready))
    }

    async fn join(&self, client: &PeerClient, target: &JoinTarget, name: String) -> Attempt {
        let CandidateDeps { disk, advertise, zone, weight, labels, versions, .. } = &self.deps;
        let cluster_id = &target.cluster_id;
        {
            let mut state = self.state.lock();
            let promised = self.describe(&state).promised;
            if !promised.is_empty() && promised != *cluster_id {
                return Ok(Err(WaitReason::Promised(promised).to_string()));
            }
            state.is_enrolling = true;
            if state.stored.joining != *cluster_id {
                state.stored = save(&**disk, Stored { joining: cluster_id.clone(), ..state.stored.clone() })?;
            }
        }
        let joining = enrollment::begin_join(&**disk)?;
        let request = JoinRequest {
            csr_der: joining.csr_der.clone().into(),
            quic: advertise.clone(),
            zone: zone.clone(),
            weight: *weight,
            labels: labels.clone(),
            versions: versions.to_wire(),
            ..JoinRequest::default()
        };
        let join = SecretJoin { request: Some(request), cluster_id: cluster_id.clone(), name };
        let refusal = match client.join(target, join).await {
            Ok(reply) if reply.refused.is_empty() => {
                tracing::info!(cluster = cluster_id, node = reply.node, "joined the cluster");
                return Ok(Ok(enrollment::finish_join(disk, joining, reply, false)?));
            }
            Ok(reply) => reply.refused,
            Err(silence) => silence.describe("the meta leader"),
        };
        Ok(Err(WaitReason::NotAdmitted(target.address.clone(), cluster_id.clone(), refusal).to_string()))
    }

    fn own_state(&self) -> CandidateState {
        self.describe(&self.state.lock())
    }

    fn describe(&self, state: &State) -> CandidateState {
        let (options, stored) = (&self.deps.formation.options, &state.stored);
        let is_bound = state.promised_at.elapsed() < PROMISE_DURATION;
        CandidateState {
            directory: stored.directory,
            versions: self.deps.versions.to_wire(),
            founders: options.founders.clone(),
            confirmed: options.new_cluster,
            within_deadline: self.deps.wall_clock.now_ms() < state.found_until_ms,
            single_node: options.single_node,
            expected_cluster: options.cluster_id.clone().unwrap_or_else(|| stored.joining.clone()),
            joining: state.is_enrolling,
            obstacle: state.obstacle.clone(),
            promised: if is_bound { stored.promised.clone() } else { String::new() },
        }
    }

    fn answer(&self, from: &dyn Connection, request: FormationRequest) -> FormationReply {
        let keyring = &self.deps.formation.options.keyring;
        let Some(secret) = keyring.authenticate(from, &request.proof) else {
            keyring.warn_of_other_secret(from);
            return exchange::other_secret_reply();
        };
        let mut state = self.state.lock();
        match request.caller.and_then(|caller| caller.stage) {
            Some(Stage::Member(member)) => {
                state.obstacle = format!("{} belongs to cluster {}", member.address, member.cluster_id);
                state.caller = Some((member, Instant::now()));
            }
            Some(Stage::Candidate(founder))
                if !request.promise.is_empty()
                    && decision::can_promise(&self.describe(&state), &founder, &request.promise) =>
            {
                match save(&*self.deps.disk, Stored { promised: request.promise, ..state.stored.clone() }) {
                    Ok(stored) => (state.stored, state.promised_at) = (stored, Instant::now()),
                    Err(error) => tracing::error!(%error, "cannot persist a promise to the first founder"),
                }
            }
            _ => {}
        }
        exchange::poll_reply(&secret, from, Stage::Candidate(self.describe(&state)))
    }
}

/// Answers polls, and closes the connection of any other call.
struct PollService(Arc<Candidate>);

impl Service for PollService {
    fn call(&self, from: &Arc<dyn Connection>, kind: u16, body: Bytes) -> BoxFuture<'static, Bytes> {
        if kind != kind::FORMATION {
            // An empty body would decode as a successful join or login.
            from.close("this node does not belong to a cluster yet");
            return Box::pin(ready(Bytes::new()));
        }
        let reply = self.0.answer(&**from, FormationRequest::decode(body).unwrap_or_default());
        Box::pin(ready(reply.encode_to_vec().into()))
    }

    fn stream(&self, _: &Arc<dyn Connection>, _: u16, _: Bytes, _: FrameStream) -> BoxFuture<'static, ()> {
        Box::pin(ready(()))
    }
}
