//! A member's part in cluster formation: it answers polls, admits nodes that prove the secret, and withholds service
//! while the cluster is not open or its own directory may be outdated.
//!
//! Every member has an agent, because any member can lead the meta shard. Only a member with a list polls it.
//! The agent also reports a second cluster, and a secret file with which a new disk could not join.
//! What peers report is not stored and stops no process, so a peer that lies cannot exclude a node permanently.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nodenomad_machine::disk::Disk;
use nodenomad_model::id::NodeId;
use nodenomad_model::schedule::formation::decision::Probe;
use nodenomad_model::schedule::formation::reason::Silence;
use nodenomad_model::schedule::formation::secret::{accepted_keys, file_problem};
use nodenomad_model::schedule::formation::standing::{self, Hold, Survey};
use nodenomad_model::wire::{MemberState, peer_state::Stage};
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::cluster_secret::{self, Side};
use nodenomad_net::transport::Connection;
use nodenomad_net::wire::{FormationReply, FormationRequest, NodeCheck};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::exchange::{self, PeerClient};
use super::neighbors::Neighbors;
use super::options::FormationDeps;
use super::progress::Progress;
use crate::joining::enrollment;
use crate::meta::addresses::AddressBook;
use crate::meta::join::{self, JoinHandler};
use crate::meta::reports::NodeReports;
use crate::meta::secret_join::SECRET_NOT_ACCEPTED;
use crate::meta::trusted_keys::node_key_hashes;
use crate::metadata_view::ClusterMetadata;

/// The pause between polls while the member withholds service or finds no meta leader.
const URGENT_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The pause between other polls.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// The pause between two checks of the secret file, and between two polls of the neighbors.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How often the reason for waiting is published if nothing changes.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);

/// The refusal of a member that knows no meta leader.
const NO_QUORUM: &str =
    "the cluster has no quorum; start its other members, or see nomad recover if their disks are lost";

/// The dependencies of an agent.
pub struct AgentDeps {
    pub node: NodeId,
    pub advertise: String,
    pub disk: Arc<dyn Disk>,
    pub exec: Exec,
    pub admission: JoinHandler,
    pub addresses: Arc<AddressBook>,
    pub reports: NodeReports,
    /// `None` if the member runs without a list and a secret.
    pub formation: Option<FormationDeps>,
}

/// One member's state of cluster formation.
pub struct FormationAgent {
    deps: AgentDeps,
    is_founding: AtomicBool,
    survey: watch::Sender<Survey>,
}

impl FormationAgent {
    /// Creates the agent, and starts its tasks if the member has a list. `is_founding` is true while the directory
    /// still holds the CA's key.
    pub fn start(deps: AgentDeps, is_founding: bool, mut stop: watch::Receiver<bool>) -> Arc<FormationAgent> {
        let survey = watch::Sender::default();
        let agent = Arc::new(FormationAgent { deps, is_founding: is_founding.into(), survey });
        if let Some(formation) = agent.deps.formation.clone() {
            let (running, progress) = (agent.clone(), Progress::new(&formation.readiness));
            agent.deps.exec.spawn(async move {
                tokio::select! {
                    biased;
                    _ = stop.wait_for(|stop| *stop) => {}
                    () = running.publish(progress) => {}
                    () = running.poll_founders(&formation) => {}
                    () = running.watch_secret_file(&formation) => {}
                }
            });
        }
        agent
    }

    /// Deletes the CA's key from the directory, and starts to admit nodes. Until then, the founder must stay the only
    /// member: after a crash, it has to lead the meta shard to create the first user again.
    pub fn finish_founding(&self) -> io::Result<()> {
        enrollment::remove_authority_file(&*self.deps.disk)?;
        self.is_founding.store(false, Ordering::Release);
        Ok(())
    }

    /// Returns why this member does not serve clients, if there is a reason.
    pub fn hold(&self) -> Option<Hold> {
        self.hold_in(&self.cluster())
    }

    /// Waits until this member serves clients.
    pub async fn wait_until_serving(&self) {
        let (mut views, mut surveys) = (self.deps.admission.view.watch(), self.survey.subscribe());
        while self.hold().is_some() {
            tokio::select! {
                biased;
                changed = views.changed() => if changed.is_err() { return },
                _ = surveys.changed() => {}
            }
        }
    }

    /// Polls the neighbors while this node leads the meta shard, and reports a second cluster among them. Returns at
    /// once if the node has no secret, which alone could tell a second cluster from an unrelated one.
    pub async fn watch_neighbors(self: Arc<Self>, mut neighbors: Neighbors) {
        let Some(formation) = &self.deps.formation else { return };
        loop {
            sleep(CHECK_INTERVAL).await;
            if self.deps.admission.metadata.leader_term().is_none() {
                self.record_problems(&[]);
            } else if let Some(names) = neighbors.addresses().await {
                let mut probes = self.poll(formation, &names).await;
                neighbors.drop_unrelated(&mut probes);
                self.record_problems(&probes);
            }
        }
    }

    /// Serves a poll or a join request.
    pub async fn answer(&self, from: &dyn Connection, request: FormationRequest) -> FormationReply {
        let keyring = self.deps.formation.as_ref().map(|formation| &formation.options.keyring);
        let secret = keyring.and_then(|keyring| keyring.authenticate(from, &request.proof));
        let cluster = self.cluster();
        let is_proved = |key: &&[u8]| {
            let binding = from.channel_binding();
            binding.is_some_and(|binding| cluster_secret::verify(key, Side::Caller, &binding, &request.proof))
        };
        let accepted = self.accepted_keys(&cluster).find(is_proved).map(<[u8]>::to_vec);
        match (request.join, secret, accepted) {
            (Some(join), secret, Some(key)) => {
                let reply = match self.admission_refusal(&cluster) {
                    Some(reason) => join::refused(reason, true),
                    None => self.deps.admission.join_by_secret(&join, &key).await,
                };
                let proof = secret.map(|secret| exchange::responder_proof(&secret, from)).unwrap_or_default();
                FormationReply { proof, join: Some(reply), ..FormationReply::default() }
            }
            (None, Some(secret), accepted) => {
                if let Some(Stage::Member(caller)) = request.caller.and_then(|caller| caller.stage)
                    && accepted.is_some()
                {
                    self.observe(&caller);
                }
                exchange::poll_reply(&secret, from, Stage::Member(self.own_state(secret.public_key())))
            }
            _ => {
                if let Some(keyring) = keyring {
                    keyring.warn_of_other_secret(from);
                }
                exchange::other_secret_reply()
            }
        }
    }

    fn cluster(&self) -> Arc<ClusterMetadata> {
        self.deps.admission.view.current()
    }

    fn current_survey(&self) -> Option<Survey> {
        self.deps.formation.as_ref().map(|_| *self.survey.borrow())
    }

    fn hold_in(&self, cluster: &ClusterMetadata) -> Option<Hold> {
        standing::hold(self.deps.node, &cluster.map, cluster.formation.as_deref(), self.current_survey())
    }

    fn accepted_keys<'a>(&self, cluster: &'a ClusterMetadata) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let now_ms = self.deps.admission.clock.wall_ms();
        cluster.formation.as_deref().into_iter().flat_map(move |record| accepted_keys(record, now_ms))
    }

    fn admission_refusal(&self, cluster: &ClusterMetadata) -> Option<String> {
        if self.is_founding.load(Ordering::Acquire) {
            return Some("the founder is creating the first user".to_owned());
        }
        standing::admission_refusal(
            self.deps.node,
            &cluster.map,
            cluster.formation.as_deref(),
            self.current_survey(),
        )
    }

    /// Returns the state that this member reports to a peer whose secret has this public key.
    fn own_state(&self, key: &[u8]) -> MemberState {
        let (cluster, own) = (self.cluster(), self.deps.node);
        let leader = self.deps.admission.leader().filter(|_| self.deps.addresses.is_leader_found());
        let is_accepted = self.accepted_keys(&cluster).any(|accepted| accepted == key);
        let refusal = match leader {
            Some(_) => self.admission_refusal(&cluster),
            None => Some(NO_QUORUM.to_owned()),
        };
        let refusal = refusal.or_else(|| (!is_accepted).then(|| SECRET_NOT_ACCEPTED.to_owned()));
        let leader = leader.filter(|(node, _)| *node != own);
        let key_hash = leader.as_ref().and_then(|(node, _)| node_key_hashes(&cluster).get(node).copied());
        MemberState {
            cluster_id: self.deps.admission.cluster_id.clone(),
            highest_node: standing::highest_node(&cluster.map).max(own.0),
            refusal: refusal.unwrap_or_default(),
            leader_key_hash: Bytes::copy_from_slice(key_hash.unwrap_or_default()),
            leader: leader.map(|(_, address)| address).unwrap_or_default(),
            address: self.deps.advertise.clone(),
        }
    }

    /// Records the length of a peer's history.
    fn observe(&self, peer: &MemberState) {
        self.survey.send_if_modified(|survey| {
            let is_longer =
                peer.cluster_id == self.deps.admission.cluster_id && peer.highest_node > survey.highest_node;
            if is_longer {
                survey.highest_node = peer.highest_node;
            }
            is_longer
        });
    }

    async fn poll(&self, formation: &FormationDeps, names: &[String]) -> Vec<Probe> {
        let keyring = &formation.options.keyring;
        let cluster = self.cluster();
        let accepted = keyring.find(|key| self.accepted_keys(&cluster).any(|accepted| accepted == key));
        let secret = accepted.unwrap_or_else(|| keyring.newest().secret);
        let own = Stage::Member(self.own_state(secret.public_key()));
        let client = PeerClient { dialer: formation.dialer.clone(), exec: self.deps.exec, secret };
        let probes = client.poll(names, own, "").await;
        probes.iter().filter_map(Probe::member).for_each(|member| self.observe(member));
        probes
    }

    async fn poll_founders(&self, formation: &FormationDeps) {
        let founders = &formation.options.founders;
        let mut unheard: BTreeSet<String> = founders.iter().cloned().collect();
        loop {
            let probes = self.poll(formation, founders).await;
            for probe in probes.iter().filter(|probe| probe.answer.is_ok() && self.problem(probe).is_none()) {
                unheard.remove(&probe.name);
            }
            self.survey.send_modify(|survey| (survey.polled, survey.complete) = (true, unheard.is_empty()));
            // Without a list, the findings are those of `watch_neighbors`.
            if !founders.is_empty() {
                self.record_problems(&probes);
            }
            let polled_at = Instant::now();
            loop {
                sleep(URGENT_POLL_INTERVAL).await;
                let is_urgent = self.hold().is_some() || !self.deps.addresses.is_leader_found();
                if is_urgent || polled_at.elapsed() >= POLL_INTERVAL {
                    break;
                }
            }
        }
    }

    fn problem(&self, probe: &Probe) -> Option<(NodeCheck, String)> {
        let own = &self.deps.admission.cluster_id;
        match &probe.answer {
            Ok(Stage::Member(peer)) if peer.cluster_id != *own => {
                let text = format!(
                    "{} belongs to cluster {}, but this node belongs to cluster {own}",
                    probe.address, peer.cluster_id
                );
                Some((NodeCheck::SecondCluster, text))
            }
            Err(silence @ Silence::OtherSecret) => {
                Some((NodeCheck::PeerSecret, silence.describe(&probe.address)))
            }
            _ => None,
        }
    }

    fn record_problems(&self, probes: &[Probe]) {
        for check in [NodeCheck::SecondCluster, NodeCheck::PeerSecret] {
            let problems = probes.iter().filter_map(|probe| self.problem(probe));
            let texts = problems.filter(|(failed, _)| *failed == check).map(|(_, text)| text);
            for problem in self.deps.reports.set_findings(check, texts) {
                tracing::warn!("a peer is not part of this cluster: {problem}");
            }
        }
    }

    async fn watch_secret_file(&self, formation: &FormationDeps) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let keyring = formation.options.keyring.clone();
            let file = self.deps.exec.blocking(move || keyring.read_file()).await;
            let cluster = self.cluster();
            if cluster.map.node(self.deps.node).is_none() {
                // The node has not received the cluster metadata yet.
                continue;
            }
            let key = file.as_ref().map(|file| file.secret.public_key());
            let problem =
                file_problem(cluster.formation.as_deref(), key, self.deps.admission.clock.wall_ms());
            for problem in self.deps.reports.set_findings(NodeCheck::Secret, problem.map(str::to_owned)) {
                tracing::warn!("this node is misconfigured: {problem}");
            }
        }
    }

    /// Keeps the node's readiness up to date.
    async fn publish(&self, mut progress: Progress) {
        let (mut views, mut surveys) = (self.deps.admission.view.watch(), self.survey.subscribe());
        loop {
            let reason = self.waiting_reason();
            let is_waiting = reason.is_some();
            match reason {
                Some(reason) => progress.wait(reason),
                None => progress.release(),
            }
            tokio::select! {
                biased;
                changed = views.changed() => if changed.is_err() { return },
                _ = surveys.changed() => {}
                () = sleep(PUBLISH_INTERVAL), if is_waiting => {}
            }
        }
    }

    /// A replacement serves clients, but is not ready: a rolling replacement must not go on to the next disk.
    fn waiting_reason(&self) -> Option<String> {
        let cluster = self.cluster();
        self.hold_in(&cluster).map(|hold| hold.to_string()).or_else(|| {
            let pending =
                cluster.formation.as_ref()?.replacements.iter().find(|it| it.new == self.deps.node.0)?;
            Some(format!("this node is replacing {}, and is waiting for its replicas", NodeId(pending.old)))
        })
    }
}
