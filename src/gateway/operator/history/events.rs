//! `GET /v1/events`: the merged events of all nodes, with keyset pagination.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use nodenomad_admin::events::{self, EventList};
use nodenomad_api::{Call, Json, Problem, Query};
use nodenomad_gateway::RequiredPermission;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::reports::timeline::PAGE_EVENTS_MAX;
use nodenomad_model::wire::TimelineEvent;
use nodenomad_net::wire::EventQuery;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::members::{MissingNode, Scope, count_within, member_timeout, missing_nodes};
use crate::admin::{ForCaller, Warned};
use crate::values::{MigrationName, NodeName, Quantity, ShardName};

const LIMIT_DEFAULT: u32 = 100;
/// Maximum number of kinds in one query. Each is compared with every stored event.
const KINDS_MAX: usize = 32;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct EventParameters {
    /// Returns only events that involve this node, which need not be a member any more.
    #[param(inline, nullable = false)]
    node: Option<NodeName>,
    /// Returns only events that involve this shard, which need not exist any more.
    #[param(inline, nullable = false)]
    shard: Option<ShardName>,
    /// Up to 32 comma-separated kinds, each complete or up to its dot. The default is all kinds except `audit.login`
    /// and `audit.refused`.
    #[param(example = "migration,alert", nullable = false)]
    kind: Option<String>,
    /// Returns only events that this user has caused.
    #[param(example = "ann", nullable = false)]
    user: Option<String>,
    /// Omits events before this time, and alerts that ended before it, in milliseconds since 1970.
    #[param(inline, nullable = false)]
    from_ms: Option<Quantity>,
    /// Omits events after this time, in milliseconds since 1970.
    #[param(inline, nullable = false)]
    to_ms: Option<Quantity>,
    /// The maximum number of events. The default is 100.
    #[param(minimum = 1, maximum = 1000, nullable = false)]
    limit: Option<u32>,
    /// The value of `next` in the previous response.
    #[param(nullable = false)]
    page: Option<String>,
}

/// One page of a timeline.
#[derive(Serialize, ToSchema)]
pub(super) struct EventPage {
    /// Newest first.
    events: Vec<TimelineEntry>,
    /// The parameter `page` for older events. Null on the last page.
    next: Option<String>,
    missing: Vec<MissingNode>,
}

/// An event or an alert.
#[derive(Serialize, ToSchema)]
struct TimelineEntry {
    at_ms: u64,
    /// `shard.split`, `shard.merged`, `shard.leader`, `shard.replicas`, `migration.started`, `migration.paused`,
    /// `migration.resumed`, `migration.finished`, `migration.canceled`, `migration.failed`, `migration.undone`,
    /// `node.joined`, `node.state`, `node.removed`, `node.started`, `node.upgraded`, `cluster.upgraded`,
    /// `shard.repaired`, `setting.changed`, `job.started`, `job.ended`, `audit.change`, `audit.login`,
    /// `audit.refused` or `alert`. Later releases can add kinds.
    kind: String,
    text: String,
    shards: Vec<ShardName>,
    nodes: Vec<NodeName>,
    migration: Option<MigrationName>,
    /// The user who requested the change, if known.
    user: Option<String>,
    reason: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    alert: Option<AlertPeriod>,
}

/// The severity and duration of a problem.
#[derive(Serialize, ToSchema)]
struct AlertPeriod {
    /// `warning` or `failure`.
    severity: &'static str,
    start_ms: u64,
    /// Null while the problem lasts.
    end_ms: Option<u64>,
}

/// List events and alerts
///
/// Returns the timeline of the cluster, of one node or of one shard. Needs the `monitor` permission, and no quorum.
/// Entries of the audit log are included if the caller also has `access`.
#[utoipa::path(get, path = "/v1/events", operation_id = "listEvents", tag = "History", params(EventParameters),
    responses((status = 200, description = "The newest matching events", body = EventPage)))]
pub(super) async fn list_events(
    call: Call,
    Query(parameters): Query<EventParameters>,
) -> Result<Warned<Json<EventPage>>, Problem> {
    let scope = Scope::new(parameters.node, parameters.shard)?;
    let limit = count_within("limit", parameters.limit.unwrap_or(LIMIT_DEFAULT), PAGE_EVENTS_MAX as u32)?;
    let kinds: Vec<String> =
        parameters.kind.iter().flat_map(|kinds| kinds.split(',')).map(str::to_owned).collect();
    if kinds.len() > KINDS_MAX {
        return Err(Problem::invalid(format!("the parameter `kind` can list at most {KINDS_MAX} kinds")));
    }
    let page = parameters.page.as_deref().map(parse_page).transpose()?;
    let to = parameters.to_ms.map(|to_ms| (to_ms.0 + 1, String::new()));
    let (before_ms, before_text) = page.into_iter().chain(to).min().unzip();
    let query = EventQuery {
        shard: scope.shard().map(|shard| shard.0),
        node: scope.node().map(|node| node.0),
        kinds,
        from_ms: parameters.from_ms.map_or(0, |from_ms| from_ms.0),
        before_ms,
        before_text: before_text.unwrap_or_default(),
        limit,
        user: parameters.user.unwrap_or_default(),
        omits_leaders: false,
        includes_audit: call.caller().is_allowed(RequiredPermission::Cluster(Verb::Access)),
    };
    let outcome = events::list(call.client(), query, member_timeout(&call)).await.for_caller(&call)?;
    let EventList { events, has_more, missing } = outcome.result;
    let next = events.last().filter(|_| has_more).map(format_page);
    let events = events.into_iter().map(TimelineEntry::from).collect();
    Ok(Warned(outcome.warnings, Json(EventPage { events, next, missing: missing_nodes(&missing) })))
}

fn format_page(last: &TimelineEvent) -> String {
    BASE64_URL_SAFE_NO_PAD.encode([&last.at_ms.to_be_bytes(), last.text.as_bytes()].concat())
}

fn parse_page(page: &str) -> Result<(u64, String), Problem> {
    let position = BASE64_URL_SAFE_NO_PAD.decode(page).ok().and_then(|bytes| {
        let (at_ms, text) = bytes.split_first_chunk()?;
        Some((u64::from_be_bytes(*at_ms), String::from_utf8(text.to_vec()).ok()?))
    });
    position.ok_or_else(|| {
        Problem::invalid("invalid parameter `page`").hint("pass `next` from the previous response")
    })
}

impl From<TimelineEvent> for TimelineEntry {
    fn from(event: TimelineEvent) -> TimelineEntry {
        let known = |text: String| Some(text).filter(|text| !text.is_empty());
        TimelineEntry {
            at_ms: event.at_ms,
            kind: event.kind,
            text: event.text,
            shards: event.shards.into_iter().map(ShardName).collect(),
            nodes: event.nodes.into_iter().map(NodeName).collect(),
            migration: (event.migration != 0).then_some(MigrationName(event.migration)),
            user: known(event.user),
            reason: known(event.reason),
            alert: event.alert.map(|alert| AlertPeriod {
                severity: if alert.is_failure { "failure" } else { "warning" },
                start_ms: event.at_ms,
                end_ms: (!alert.is_open).then_some(alert.until_ms),
            }),
        }
    }
}
