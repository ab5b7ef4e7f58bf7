//! Dry runs of replica placement, and their execution.
//!
//! A computed plan is not stored. The caller sends it back to apply it, and its fingerprint guarantees that the
//! placement has not changed in between.

use serde::Deserialize;

use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, PlanId};
use nodenomad_model::wire::{PlanRecord, PlannedMove};
use nodenomad_model::wording::counted;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{PlanApply, PlanGet, PlanList, PlanStop, plan_get::What};
use nodenomad_view::migration::MigrationView;
use nodenomad_view::plan::{PlanProgress, PlanView};

use super::error::{Error, ErrorKind};
use super::migrations::{self, Move};
use super::outcome::Outcome;
use super::request::{Request, only};

const LIST: &str = "nomad migrate plans";

/// The event to plan for.
#[derive(Clone, Copy)]
pub enum Event {
    Drain(NodeId),
    Join(NodeId),
    Rebalance,
    Move(Move),
}

/// The fields of a [`PlanView`] that are needed to execute it.
#[derive(Deserialize)]
pub struct SavedPlan {
    pub made_for: String,
    pub changes: Vec<SavedChange>,
}

#[derive(Deserialize)]
pub struct SavedChange {
    pub shard: u64,
    pub source: Option<u64>,
    pub target: Option<u64>,
}

/// Shows which replicas an event would move, without changing anything.
pub async fn compute(client: &Client, event: Event) -> Result<Outcome<PlanView>, Error> {
    let what = match event {
        Event::Drain(node) => What::DrainNode(node.0),
        Event::Join(node) => What::JoinNode(node.0),
        Event::Rebalance => What::Rebalance(true),
        Event::Move(one) => What::Move(one.to_wire(0)?),
    };
    let request = Request::new(Body::PlanGet(PlanGet { what: Some(what) }), "cannot create the plan");
    let (reply, outcome) = request.hint("nomad node ls; nomad shard ls").send(client).await?;
    let plan = PlanView { sentences: reply.sentences, ..PlanView::new(&reply.plan.unwrap_or_default()) };
    Ok(outcome.warn(plan.warnings()).with(plan.summary(), plan))
}

/// Executes exactly the moves of a plan, in order, as ordinary migrations.
pub async fn apply(client: &Client, plan: SavedPlan) -> Result<Outcome<PlanProgress>, Error> {
    const WHAT: &str = "cannot apply the plan";
    const HINT: &str = "create a new plan; see also nomad migrate plans";
    let moves = plan.changes.iter().zip(1..).map(|(change, number)| match (change.source, change.target) {
        (Some(from_node), Some(to_node)) => {
            Ok(PlannedMove { shard: change.shard, from_node, to_node, ..PlannedMove::default() })
        }
        _ => Err(Error::new(ErrorKind::Invalid, WHAT).hint(HINT).because(format!(
            "change {number} of the plan is not a move; the cluster makes such changes automatically"
        ))),
    });
    let body =
        Body::PlanApply(PlanApply { moves: moves.collect::<Result<_, _>>()?, made_for: plan.made_for });
    let (reply, outcome) = Request::new(body, WHAT).hint(HINT).send(client).await?;
    let progress = PlanProgress::new(&only(reply.plans, "plan", LIST)?, &[]);
    Ok(outcome.with(format!("{} started", PlanId(progress.plan)), progress))
}

/// Returns the applied plans, oldest first, and a list that has every migration that they have started.
pub async fn records(client: &Client) -> Result<(Vec<PlanRecord>, Vec<MigrationView>), Error> {
    let (reply, _) = Request::new(Body::PlanList(PlanList {}), "cannot list the plans").send(client).await?;
    Ok((reply.plans, migrations::list(client).await?))
}

pub async fn list(client: &Client) -> Result<Vec<PlanProgress>, Error> {
    let (plans, migrations) = records(client).await?;
    Ok(plans.iter().map(|plan| PlanProgress::new(plan, &migrations)).collect())
}

/// Stops a plan from starting further moves.
pub async fn stop(client: &Client, id: PlanId) -> Result<Outcome<PlanProgress>, Error> {
    // Read first, so that an error never follows the change.
    let migrations = migrations::list(client).await?;
    let request = Request::new(Body::PlanStop(PlanStop { id: id.0 }), format!("cannot stop {id}"));
    let (reply, outcome) = request.hint(LIST).send(client).await?;
    let progress = PlanProgress::new(&only(reply.plans, "plan", LIST)?, &migrations);
    let summary = match progress.state {
        "done" => format!("{id} has already finished"),
        _ => {
            format!(
                "{id} starts no more moves; {} still running: nomad migrate ls",
                counted(progress.in_progress, "is", "are")
            )
        }
    };
    Ok(outcome.with(summary, progress))
}
