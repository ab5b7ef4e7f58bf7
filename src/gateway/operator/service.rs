//! The gRPC service `nomad.v1.Cluster`. Each method parses its request, and calls the same function as REST.

use std::str::FromStr;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};

use nodenomad_admin::migrations::Control;
use nodenomad_admin::outbox::{Resolution, parse_lane};
use nodenomad_admin::plans::{Event, SavedPlan};
use nodenomad_api::grpc::unary;
use nodenomad_api::proto::{self, config_request, order_request::Order, plan_request, why_request};
use nodenomad_api::{Call, Problem};
use nodenomad_model::id::{NodeId, PlanId};

use super::admin::{ForCaller, Warned};
use super::messages::IntoProto;
use super::migrations::{self, NewMigration};
use super::nodes::{self, Node, NodeLabels, NodeOptions};
use super::plans::{self, Move, Plan, PlanProgress};
use super::shards::{self, Shard};
use super::state::OperatorState;
use super::values::{LatencyMs, NodeName, PlanName, non_zero};
use super::why::{self, Subject};
use super::{classes, config, health, monitor, outbox, shard_actions};

tokio::task_local! {
    /// A gRPC method takes no extractors, so it gets the shared state from its task.
    static STATE: Arc<OperatorState>;
}

pub fn routes() -> Router {
    let methods = [
        ("Status", unary(status)),
        ("Monitor", unary(poll)),
        ("Nodes", unary(list_nodes)),
        ("Shards", unary(list_shards)),
        ("Migrate", unary(migrate)),
        ("Order", unary(order)),
        ("Plan", unary(plan)),
        ("Why", unary(explain)),
        ("Config", unary(configure)),
        ("Label", unary(label)),
        ("Advise", unary(advise)),
        ("Outbox", unary(list_outbox)),
        ("Resolve", unary(resolve)),
        ("Function", unary(function)),
    ];
    let add = |router: Router, (name, method)| router.route(&format!("/nomad.v1.Cluster/{name}"), method);
    let state = Arc::<OperatorState>::default();
    let with_state =
        from_fn(move |request: Request, next: Next| STATE.scope(state.clone(), next.run(request)));
    methods.into_iter().fold(Router::new(), add).route_layer(with_state)
}

async fn status(call: Call, _: proto::StatusRequest) -> Result<proto::StatusResponse, Problem> {
    let state = STATE.get();
    let mut seen = state.observer.observe(&call).await?;
    Ok(health::summarize(&call, &state, &mut seen).await.into_proto())
}

async fn poll(call: Call, request: proto::MonitorRequest) -> Result<proto::MonitorResponse, Problem> {
    Ok(monitor::update(&call, &STATE.get(), &request.cursor).await?.into_proto())
}

async fn list_nodes(call: Call, request: proto::NodesRequest) -> Result<proto::NodesResponse, Problem> {
    let only = optional("node", &request.node)?;
    let seen = STATE.get().observer.observe(&call).await?;
    let nodes = match only {
        Some(id) => vec![nodes::find(&seen, id)?],
        None => seen.model.nodes.iter().map(Node::from).collect(),
    };
    Ok(proto::NodesResponse { nodes: nodes.into_proto(), quorum: seen.has_quorum() })
}

async fn list_shards(call: Call, request: proto::ShardsRequest) -> Result<proto::ShardsResponse, Problem> {
    let only = optional("shard", &request.shard)?;
    let seen = STATE.get().observer.observe(&call).await?;
    let shards = match only {
        Some(id) => vec![Shard::from(shards::find(&seen.model, id)?)],
        None => seen.model.shards.iter().map(Shard::from).collect(),
    };
    Ok(proto::ShardsResponse { shards: shards.into_proto(), quorum: seen.has_quorum() })
}

async fn migrate(call: Call, request: proto::MigrateRequest) -> Result<proto::ActionResponse, Problem> {
    let Move { shard, to, from } = one_move(&request)?;
    let keep_p99_ms = non_zero(request.keep_p99_ms.into()).map(LatencyMs);
    let new = NewMigration { shard, to, from, keep_p99_ms, force: request.force, dry_run: request.dry_run };
    Ok(migrations::start(&call, new).await?.into_proto())
}

async fn order(call: Call, request: proto::OrderRequest) -> Result<proto::ActionResponse, Problem> {
    let (call, state, dry_run) = (&call, STATE.get(), request.dry_run);
    let options = NodeOptions { dry_run, force: request.force };
    let control =
        async |id: String, action| migrations::control(call, name("migration", &id)?, action, dry_run).await;
    let action = match request.order.ok_or_else(|| Problem::invalid("`order` is not set"))? {
        Order::DrainNode(id) => nodes::drain(call, name("node", &id)?, options).await,
        Order::UndrainNode(id) => nodes::undrain(call, name("node", &id)?, dry_run).await,
        Order::RemoveNode(id) => nodes::remove(call, name("node", &id)?, options).await,
        Order::SplitShard(split) => {
            let at = Some(split.at).filter(|at| !at.is_empty());
            shard_actions::split(call, &state, name("shard", &split.shard)?, at, dry_run).await
        }
        Order::MergeShard(id) => shard_actions::merge(call, &state, name("shard", &id)?, dry_run).await,
        Order::LeadShard(lead) => {
            shard_actions::lead(call, &state, name("shard", &lead.shard)?, name("to", &lead.to)?, dry_run)
                .await
        }
        Order::PauseMigration(id) => control(id, Control::Pause).await,
        Order::ResumeMigration(id) => control(id, Control::Resume).await,
        Order::CancelMigration(id) => control(id, Control::Cancel).await,
        Order::UndoMigration(id) => control(id, Control::Undo).await,
    };
    Ok(action?.into_proto())
}

async fn plan(call: Call, request: proto::PlanRequest) -> Result<proto::PlanResponse, Problem> {
    use plan_request::Request;
    let changed =
        |outcome: nodenomad_admin::Outcome<nodenomad_view::plan::PlanProgress>| proto::PlanResponse {
            plan: None,
            applied: vec![PlanProgress::from(outcome.result).into_proto()],
            warnings: outcome.warnings,
        };
    let event = match request.request {
        None => {
            return Ok(proto::PlanResponse {
                applied: plans::list(&call).await?.into_proto(),
                ..Default::default()
            });
        }
        Some(Request::Stop(id)) => {
            let id = PlanId(name::<PlanName>("stop", &id)?.0);
            return nodenomad_admin::plans::stop(call.client(), id).await.for_caller(&call).map(changed);
        }
        Some(Request::Apply(plan)) => {
            let changes = plan.changes.iter().map(|change| {
                let (source, target) =
                    (optional("source", change.source())?, optional("target", change.target())?);
                Ok(plans::saved(name("shard", &change.shard)?, source, target))
            });
            let plan =
                SavedPlan { changes: changes.collect::<Result<_, Problem>>()?, made_for: plan.made_for };
            return nodenomad_admin::plans::apply(call.client(), plan).await.for_caller(&call).map(changed);
        }
        Some(Request::Drain(node)) => Event::Drain(NodeId(name::<NodeName>("drain", &node)?.0)),
        Some(Request::Join(node)) => Event::Join(NodeId(name::<NodeName>("join", &node)?.0)),
        Some(Request::Rebalance(true)) => Event::Rebalance,
        Some(Request::Rebalance(false)) => return Err(Problem::invalid("`rebalance` must be true")),
        Some(Request::Move(request)) => Event::Move(one_move(&request)?.with_force(true)),
    };
    let computed = nodenomad_admin::plans::compute(call.client(), event).await.for_caller(&call)?;
    let plan = Some(Plan::from(computed.result).into_proto());
    Ok(proto::PlanResponse { plan, applied: Vec::new(), warnings: computed.warnings })
}

async fn explain(call: Call, request: proto::WhyRequest) -> Result<proto::WhyResponse, Problem> {
    let subject = match request.subject.ok_or_else(|| Problem::invalid("`subject` is not set"))? {
        why_request::Subject::Shard(id) => Subject::Shard(name("shard", &id)?),
        why_request::Subject::Node(id) => Subject::Node(name("node", &id)?),
        why_request::Subject::Migration(id) => Subject::Migration(name("migration", &id)?),
        why_request::Subject::Key(key) => Subject::Key(key),
        why_request::Subject::Txn(id) => Subject::Transaction(id),
    };
    Ok(proto::WhyResponse { sentences: why::explain(&call, subject).await? })
}

async fn configure(call: Call, request: proto::ConfigRequest) -> Result<proto::ConfigResponse, Problem> {
    use config_request::Change;
    let proto::ConfigRequest { name, change, if_version } = request;
    let changed = |Warned(warnings, setting): Warned<config::Setting>| (vec![setting], warnings);
    let (settings, warnings) = match change {
        None if name.is_empty() => (config::list(&call).await?, Vec::new()),
        None => (vec![config::read(&call, &name).await?], Vec::new()),
        Some(Change::Value(value)) => changed(config::change(&call, &name, Some(value), if_version).await?),
        Some(Change::Reset(true)) => changed(config::change(&call, &name, None, if_version).await?),
        Some(Change::Reset(false)) => return Err(Problem::invalid("`reset` must be true")),
    };
    Ok(proto::ConfigResponse { settings: settings.into_proto(), warnings })
}

async fn label(call: Call, request: proto::LabelRequest) -> Result<proto::ActionResponse, Problem> {
    let proto::LabelRequest { node, set, remove, force, dry_run } = request;
    Ok(nodes::label(&call, name("node", &node)?, NodeLabels { set, remove, force, dry_run })
        .await?
        .into_proto())
}

async fn advise(call: Call, request: proto::AdviseRequest) -> Result<proto::AdviseResponse, Problem> {
    Ok(classes::advise(&call, request.idle_ms).await?.into_proto())
}

async fn list_outbox(call: Call, request: proto::OutboxRequest) -> Result<proto::OutboxResponse, Problem> {
    Ok(outbox::list(&call, request.from).await?.into_proto())
}

async fn resolve(call: Call, request: proto::ResolveRequest) -> Result<proto::ActionResponse, Problem> {
    use proto::resolve_request::Resolution as Request;
    let action = match request.resolution.ok_or_else(|| Problem::invalid("`resolution` is not set"))? {
        Request::ApplyLetter(number) => outbox::resolve(&call, number, Resolution::Apply).await,
        Request::DropLetter(number) => outbox::resolve(&call, number, Resolution::Discard).await,
        Request::DropLane(lane) => {
            outbox::drop_lane(
                &call,
                parse_lane(&lane).ok_or_else(|| Problem::invalid("invalid `drop_lane`"))?,
            )
            .await
        }
    };
    Ok(action?.into_proto())
}

async fn function(call: Call, request: proto::FunctionRequest) -> Result<proto::FunctionResponse, Problem> {
    use nodenomad_admin::outbox::{function, set_function};
    use proto::function_request::Change;
    let stored = match request.change {
        None => function(call.client(), &request.name).await,
        Some(Change::Source(source)) => {
            set_function(call.client(), &request.name, Some(source)).await.map(|it| it.result)
        }
        Some(Change::Delete(true)) => {
            set_function(call.client(), &request.name, None).await.map(|it| it.result)
        }
        Some(Change::Delete(false)) => return Err(Problem::invalid("`delete` must be true")),
    };
    stored
        .for_caller(&call)
        .map(|stored| proto::FunctionResponse { source: stored.source, version: stored.version })
}

fn one_move(request: &proto::MigrateRequest) -> Result<Move, Problem> {
    Ok(Move {
        shard: name("shard", &request.shard)?,
        to: name("to", &request.to)?,
        from: optional("from", &request.from)?,
    })
}

fn name<T: FromStr<Err = String>>(field: &str, text: &str) -> Result<T, Problem> {
    text.parse().map_err(|cause| Problem::invalid(format!("invalid `{field}`")).because(cause))
}

fn optional<T: FromStr<Err = String>>(field: &str, text: &str) -> Result<Option<T>, Problem> {
    (!text.is_empty()).then(|| name(field, text)).transpose()
}
