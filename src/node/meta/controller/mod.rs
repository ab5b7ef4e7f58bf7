//! # The controller: the reconciliation loop that the leader of the meta shard runs for the whole cluster
//!
//! Every node has a controller, which is active only while that node leads the meta shard. The controller
//! works in rounds. Each round reads the cluster metadata and the nodes' status reports, and decides what to start.
//! The steps of jobs and the admin requests run concurrently with the rounds. Every write is conditional on the state
//! that was read, so this node or another can continue work that was interrupted at any point.
//!
//! The rules that decide what to do are in [`nodenomad_model`]. Each module here executes one group of those
//! rules.
//!
//! | Responsibility | Module | Rules |
//! |---|---|---|
//! | keep the shard map consistent with what shards and nodes report | [`shards::map_repair`] | `job::shard_record` |
//! | start automatic transfers, splits, moves and merges | `planning`, [`shards::placement`] | `planner` |
//! | record the labels of nodes; move idle shards to the cold tier | [`members::labels`], [`shards::tiering`] | `label`, `tiering` |
//! | execute jobs: membership changes, splits and merges | [`shards::jobs`], [`shards::membership_changes`], [`shards::splits`], [`shards::merges`] | `job` |
//! | report stalled jobs, and end those that block a repair | `stalls` | `stall` |
//! | run operators' migrations and plans | [`shards::migrations`], [`shards::plans`] | `job::migration`, `job::plan` |
//! | recover shards that have lost their quorum | [`shards::recovery_plans`], [`shards::recoveries`] | `recovery` |
//! | change data classes, and split shards at their prefixes | [`shards::classes`] | `class` |
//! | transfer leadership | [`shards::leadership`] | `leadership` |
//! | set marked replicas aside | [`shards::damage`] | `scrub` |
//! | open a new cluster, and remove members that were replaced | [`members::formation`] | `formation` |
//! | change the rules for writes | [`records::fences`], [`records::schemas`] | `fence` |
//! | create and drop materialized views | [`records::views`] | `materialized`, `fence` |
//! | plan data jobs, and keep their records | [`records::data_job_plans`], [`records::data_jobs`] | `bulk`, `data_job` |
//! | raise the cluster version | [`members::upgrade`] | `version` |
//! | manage users and their roles, certificates, tokens and passwords | [`security::access`], [`security::credentials`], [`security::logins`] | `access` |
//! | change the owners of views and backups | [`security::owners`] | `work_owner` |
//! | rotate the certificate authority | [`security::rotation`] | |
//! | serve admin requests | [`admin`], which dispatches to [`members::tokens`], [`records::settings`], [`records::scripts`], [`members::nodes`], [`shards::forecasts`], [`explain`] and the modules above | |
//!
//! [`shards::placement_client`] sends steps to a shard's leader, and [`shards::migration_progress`] tracks the progress of migrations.
//!
//! ## Invariants and what guards each
//!
//! - A job either completes or leaves everything unchanged, whichever node crashes: guarded by
//!   `model::jobs::job::membership_change::tests::new_coordinator_completes_job_after_any_crash`,
//!   `cluster::node::cluster_becomes_fully_replicated_despite_power_cuts`.
//! - The shard map follows the shards' logs and never moves backward, and a replica dropped from the map is
//!   retired in the same write: guarded by
//!   `model::jobs::job::shard_record::tests::map_follows_the_log_and_never_regresses`.
//! - A new meta leader measures each node's silence from its own election: guarded by
//!   `cluster::node::a_new_meta_leader_counts_silence_from_its_election`.

pub mod admin;
pub mod records;
pub mod members;
pub mod shards;
pub mod security;
pub mod explain;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use nodenomad_machine::clock::Clock;
use nodenomad_model::id::NodeId;
use nodenomad_model::reports::can_stop::expedite_repairs;
use nodenomad_model::schedule::placement::Liveness;
use nodenomad_net::identity::Secrets;
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::NodeStatus;
use tokio::sync::watch;

use super::metadata::{MetaError, MetadataStore};
use super::recovery_agent::RecoveryAgent;
use super::reports::leaders::leaders;
use super::reports::{NodeReports, REPORT_INTERVAL};
use crate::metadata_view::{ClusterMetadata, ClusterView};
use members::upgrade::UpgradeTracker;
use records::backups::LocationProbes;
use records::data_jobs::JobActivities;
use shards::migration_progress::ProgressTracker;
use shards::placement_client::PlacementClient;
use shards::planning::SharedPlanner;
use shards::splits::{displaced_replicas, lost_child_replicas};
use shards::stalls::StallTracker;
use shards::tiering::UsageTracker;

/// Interval between rounds while there is work to do.
const ROUND_INTERVAL: Duration = Duration::from_millis(300);
/// Interval between rounds while the cluster is idle. It equals the interval of the nodes' status reports.
const IDLE_INTERVAL: Duration = REPORT_INTERVAL;

/// Manages the cluster and serves admin requests while this node leads the meta shard.
pub struct Controller {
    pub metadata: MetadataStore,
    pub view: ClusterView,
    pub reports: NodeReports,
    pub clock: Clock,
    pub placement_client: PlacementClient,
    pub recovery_agent: RecoveryAgent,
    pub rng: Rng,
    pub secrets: Secrets,
    /// The fingerprint of the cluster's CA, which join tokens pin. Empty on an insecure cluster.
    pub ca_fingerprint: String,
    pub state: ControllerState,
}

/// In-memory state that is kept from one round to the next. Correctness does not depend on it: a new meta
/// leader starts without this state.
#[derive(Default)]
pub struct ControllerState {
    progress: ProgressTracker,
    stalls: StallTracker,
    planner: SharedPlanner,
    usage: UsageTracker,
    upgrades: UpgradeTracker,
    location_probes: LocationProbes,
    job_activities: JobActivities,
    /// Jobs start one at a time, because concurrent starts would conflict on their counter.
    job_starts: tokio::sync::Mutex<()>,
}

/// The inputs of one round of the controller.
pub struct ControllerRound<'a> {
    /// The Raft term of the meta shard.
    pub term: u64,
    pub cluster: &'a ClusterMetadata,
    pub statuses: &'a [Arc<NodeStatus>],
    pub liveness: &'a Liveness,
}

impl ControllerRound<'_> {
    /// Returns the nodes that have reported within the last few seconds.
    pub fn alive(&self) -> BTreeSet<NodeId> {
        let is_alive = |node: &NodeId| self.liveness.is_reachable(*node);
        self.cluster.map.nodes().map(|node| node.id).filter(is_alive).collect()
    }

    /// Returns the nodes that jobs no longer wait for: those that are silent for longer than the limit, or
    /// are not members.
    pub fn gone(&self) -> BTreeSet<NodeId> {
        let (map, settings) = (&self.cluster.map, &self.cluster.settings);
        let members: BTreeSet<NodeId> = map.members().map(|node| node.id).collect();
        let gone = |node: &NodeId| self.liveness.is_lost(*node, settings) || !members.contains(node);
        map.nodes().map(|node| node.id).filter(gone).collect()
    }
}

impl Controller {
    /// Runs rounds and jobs until `stop` becomes true.
    pub async fn run(self: Arc<Controller>, stop: watch::Receiver<bool>) {
        tokio::select! {
            biased;
            () = self.run_rounds(stop) => {}
            () = self.run_jobs() => {}
        }
    }

    async fn run_rounds(&self, mut stop: watch::Receiver<bool>) {
        let mut wait = ROUND_INTERVAL;
        let mut changes = self.view.watch();
        loop {
            // A job that an operator has started does not wait for the end of the idle interval.
            let has_job = |cluster: &Arc<ClusterMetadata>| cluster.map.jobs().next().is_some();
            let job_started = async { changes.wait_for(has_job).await.is_ok() };
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => return,
                () = tokio::time::sleep(wait) => {}
                true = job_started, if wait == IDLE_INTERVAL => {}
            }
            wait = ROUND_INTERVAL;
            self.state.planner.observe(&self.view.current().map);
            if let Some(term) = self.metadata.leader_term() {
                match self.run_round(term).await {
                    Ok(next) => wait = next,
                    Err(MetaError::Conflict) => {}
                    Err(error) => tracing::debug!(%error, "a controller round failed"),
                }
            }
        }
    }

    /// Runs one round and returns the delay until the next.
    async fn run_round(&self, term: u64) -> Result<Duration, MetaError> {
        let cluster = self.view.current();
        let statuses = self.reports.statuses(term);
        let leaders = leaders(&statuses);
        self.repair_nodes(&cluster, &statuses).await?;
        self.repair_map(&cluster, &leaders).await?;
        let liveness = self.round_liveness(term, &cluster, &statuses);
        let round = ControllerRound { term, cluster: &cluster, statuses: &statuses, liveness: &liveness };
        self.set_aside_marked(&round).await;
        self.follow_versions(&round).await;
        self.register_nodes(&round).await?;
        self.record_start_labels(&round).await?;
        self.record_usage(&round).await?;
        self.advance_rotation(&round).await;
        Box::pin(self.drive_recoveries(&round)).await?;
        self.report_stalled_jobs(&round);
        self.reports.record_shard_jobs(term, &cluster.map, &self.state.progress.wait_reasons());
        self.finalize_splits(&round).await?;
        self.split_at_class_boundaries(&round).await;
        let has_plan = self.drive_plan(&round).await?;
        let is_forming = self.advance_formation(&round).await?;
        // A plan was computed for the current placement, so nothing is rebalanced during it.
        let has_started = Box::pin(self.plan_and_start(&round, !has_plan && !is_forming)).await?;
        let is_idle = !has_started && !has_plan && !is_forming && cluster.map.jobs().next().is_none();
        Ok(if is_idle { IDLE_INTERVAL } else { ROUND_INTERVAL })
    }

    /// Returns the liveness on which rounds and jobs act.
    fn round_liveness(&self, term: u64, cluster: &ClusterMetadata, statuses: &[Arc<NodeStatus>]) -> Liveness {
        let mut liveness = self.reports.liveness(term, &cluster.map, statuses);
        liveness.damaged.extend(lost_child_replicas(&cluster.map, statuses));
        liveness.damaged.extend(displaced_replicas(&cluster.map, statuses));
        if !self.reports.blocked_stops().is_empty() {
            expedite_repairs(&mut liveness, &cluster.settings);
        }
        liveness
    }

    /// Returns the cluster metadata and the liveness of the nodes. Fails unless this node leads the meta
    /// shard.
    fn cluster_and_liveness(&self) -> Result<(Arc<ClusterMetadata>, Liveness), MetaError> {
        let cluster = self.view.current();
        let term = self.metadata.leader_term().ok_or(MetaError::NoLocalReplica)?;
        let liveness = self.reports.liveness(term, &cluster.map, &self.reports.statuses(term));
        Ok((cluster, liveness))
    }
}
