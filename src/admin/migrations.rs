//! Starts, lists and controls migrations. The cluster executes them, whether or not a caller waits.

use nodenomad_client::{self as client, Client};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::{MigrationId, NodeId, ShardId};
use nodenomad_model::jobs::job::migration::{self, MigrationRefusal, MoveRequest};
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::reports::state::MigrationState;
use nodenomad_model::schedule::placement::Liveness;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::plan_get::What;
use nodenomad_net::wire::{MigrationBegin, MigrationList, MigrationRequest, MigrationRequestKind, PlanGet};
use nodenomad_view::humanize::{format_duration, size};
use nodenomad_view::migration::MigrationView;
use nodenomad_view::{metadata, settings};

use super::error::{Error, ErrorKind};
use super::outcome::Outcome;
use super::request::{Request, only};

pub use nodenomad_view::migration::Control;

/// The setting that limits the rate of migrations.
pub const LIMIT_SETTING: &str = "migration_bytes_per_s";
const LIST: &str = "nomad migrate ls";

/// The move of one replica.
#[derive(Clone, Copy)]
pub struct Move {
    pub shard: ShardId,
    /// `None` chooses the fullest node that has a replica.
    pub from: Option<NodeId>,
    pub to: NodeId,
    /// Proceeds even if the move needlessly puts two replicas in one zone.
    pub force: bool,
}

impl Move {
    pub(crate) fn to_wire(self, keep_p99_us: u64) -> Result<MigrationBegin, Error> {
        Ok(MigrationBegin {
            shard: self.shard.0,
            from_node: node_to_wire(self.from)?,
            to_node: node_to_wire(Some(self.to))?,
            force: self.force,
            keep_p99_us,
        })
    }
}

/// On the wire, 0 lets the cluster choose.
fn node_to_wire(node: Option<NodeId>) -> Result<u64, Error> {
    match node {
        Some(NodeId(0)) => Err(Error::missing("node n0".to_owned(), "nomad node ls")),
        node => Ok(node.map_or(0, |node| node.0)),
    }
}

/// Returns the migrations that run or have ended within the last day, oldest first.
pub async fn list(client: &Client) -> Result<Vec<MigrationView>, Error> {
    let request = Request::new(Body::MigrationList(MigrationList {}), "cannot list the migrations");
    Ok(request.send(client).await?.0.migrations.iter().map(MigrationView::new).collect())
}

pub async fn find(client: &Client, id: MigrationId) -> Result<MigrationView, Error> {
    let missing = || {
        Error::missing(format!("migration {id}"), LIST).because("finished migrations are kept for one day")
    };
    list(client).await?.into_iter().find(|view| view.id == id.0).ok_or_else(missing)
}

/// Adds the progress of the verify stage. It is left out if the nodes' reports cannot be read.
pub async fn with_digests(client: &Client, view: MigrationView) -> MigrationView {
    if !view.is_verifying() {
        return view;
    }
    view.with_digests(&client.status().await.unwrap_or_default().nodes)
}

/// Proposes the node to which a replica of `shard` should move. The summary gives the reason.
pub async fn propose_target(
    client: &Client,
    shard: ShardId,
    from: Option<NodeId>,
) -> Result<Outcome<NodeId>, Error> {
    let what = format!("cannot find a node to move {shard} to");
    let hint = format!("nomad shard show {shard}; nomad node ls; or name a node with --to");
    let begin =
        MigrationBegin { shard: shard.0, from_node: node_to_wire(from)?, ..MigrationBegin::default() };
    let request = Request::new(Body::PlanGet(PlanGet { what: Some(What::Move(begin)) }), what);
    let (reply, _) = request.hint(hint).list("nomad shard ls").send(client).await?;
    let change = only(reply.plan.unwrap_or_default().changes, "target", "nomad node ls")?;
    Ok(Outcome::new(reply.sentences.join(" "), NodeId(change.to_node)))
}

/// The dry run of [`start`] for the meta shard, whose migration has no plan. It assumes that all nodes respond.
pub async fn preview_vote(client: &Client, one: Move) -> Result<Outcome, Error> {
    let Move { shard, from, to, force } = one;
    let what = format!("cannot move {shard} to {to}");
    let failed = |error| Error::cluster(&what, error);
    let mut map = ShardMap::default();
    for prefix in ["_/nodes/", "_/shards/"] {
        for row in metadata::rows(client, prefix.as_bytes()).await.map_err(failed)? {
            let Ok(key) = Key::from_internal(row.key) else { continue };
            map.set(&key, Some(&row.value), Timestamp(row.stamp))
                .map_err(|error| Error::new(ErrorKind::Internal, &what).because(error))?;
        }
    }
    let settings = settings::fetch(client).await.map_err(failed)?;
    let request = MoveRequest { shard, from, to, force, keep_p99_us: 0 };
    if let Err(refusal) = migration::check(&map, &settings, &Liveness::default(), request) {
        let is_missing = matches!(refusal, MigrationRefusal::NoNode(_));
        let kind = if is_missing { ErrorKind::Missing } else { ErrorKind::Refused };
        return Err(Error::new(kind, &what).because(refusal).hint(format!("nomad shard show {shard}")));
    }
    Ok(Outcome::new(format!("a vote of {shard} would move to {to}, which copies no data"), ()))
}

/// Starts a migration, which is throttled while p99 latency exceeds `keep_p99_us`. 0 uses the cluster's setting.
pub async fn start(client: &Client, one: Move, keep_p99_us: u64) -> Result<Outcome<MigrationView>, Error> {
    let Move { shard, to, .. } = one;
    let request =
        Request::new(Body::MigrationBegin(one.to_wire(keep_p99_us)?), format!("cannot move {shard} to {to}"));
    let request = request.hint(format!("nomad shard show {shard}; nomad node ls"));
    let sent = request.list("nomad shard ls; nomad node ls").send(client).await;
    let (reply, outcome) = sent.map_err(|error| match error.cluster_error() {
        Some(client::Error::Unknown(_) | client::Error::Conflict(_)) => error.hint(LIST),
        _ => error,
    })?;
    let view = MigrationView::new(&only(reply.migrations, "migration", LIST)?);
    Ok(outcome.with(
        format!("{} is moving {shard} from {} to {to}", MigrationId(view.id), NodeId(view.source)),
        view,
    ))
}

/// Pauses, resumes, cancels or undoes a migration, and returns its state at that time.
pub async fn control(
    client: &Client,
    id: MigrationId,
    action: Control,
) -> Result<Outcome<MigrationView>, Error> {
    let kind = match action {
        Control::Pause => MigrationRequestKind::OrderPause,
        Control::Resume => MigrationRequestKind::OrderResume,
        Control::Cancel => MigrationRequestKind::OrderCancel,
        Control::Undo => MigrationRequestKind::OrderUndo,
    };
    let body = Body::MigrationOrder(MigrationRequest { id: id.0, order: kind.into() });
    let request = Request::new(body, format!("cannot {} {id}", action.name()));
    let (reply, outcome) = request.hint(format!("nomad migrate show {id}")).list(LIST).send(client).await?;
    Ok(describe(MigrationView::new(&only(reply.migrations, "migration", LIST)?), action, false)
        .warn(outcome.warnings))
}

/// The dry run of [`control`]. The cluster has none, so this checks only the migration's state.
pub async fn preview(
    client: &Client,
    id: MigrationId,
    action: Control,
) -> Result<Outcome<MigrationView>, Error> {
    let view = find(client, id).await?;
    let because = match (action, view.state) {
        _ if Control::allowed(&view).contains(&action) => return Ok(describe(view, action, true)),
        (Control::Undo, MigrationState::Done) => "its undo window has ended".to_owned(),
        (_, state) => format!("the migration is {}", state.word().replace('_', " ")),
    };
    let error = Error::new(ErrorKind::Refused, format!("cannot {} {id}", action.name()));
    Err(error.because(because).hint(format!("nomad migrate show {id}")))
}

fn describe(view: MigrationView, action: Control, dry_run: bool) -> Outcome<MigrationView> {
    let (id, shard, source) = (MigrationId(view.id), ShardId(view.shard), NodeId(view.source));
    let is = if dry_run { "would be" } else { "is" };
    let summary = match action {
        Control::Pause => format!("{id} {is} paused"),
        Control::Resume => format!("{id} {is} resumed"),
        Control::Cancel => format!("{id} {is} canceled, so {shard} stays on {source}"),
        Control::Undo if dry_run => format!(
            "{shard} would return to {source} without copying data; this is possible for another {}",
            format_duration(view.undo_left_ms)
        ),
        Control::Undo => format!("{shard} is returning to {source}"),
    };
    let is_wasted = action == Control::Cancel && view.bytes_done > 0;
    let warning = is_wasted.then(|| format!("the {} copied so far are discarded", size(view.bytes_done)));
    Outcome::new(summary, view).warn(warning)
}
