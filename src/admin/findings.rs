//! Completes the one list of findings that `status`, `doctor`, `top`, `why` and REST filter.
//!
//! A view model starts with the findings of one poll. [`Inspector::inspect`] adds those that need further requests.
//! These requests are best effort: a node that does not respond in time only hides its findings.

use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_client::{Client, Error};
use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, format_nodes};
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::class::Writes;
use nodenomad_model::wording::counted;
use nodenomad_net::wire::outbox_request::Body;
use nodenomad_view::capacity::{self, Trends};
use nodenomad_view::observation::{self, LeaderWait};
use nodenomad_view::severity::Severity;
use nodenomad_view::view_model::{HealthMessage, Topic, ViewModel};
use nodenomad_view::{advice, findings, probe};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{access, classes, clients};

/// How long the nodes' trends, and the results of [`survey`], are reused.
const TRENDS_TTL: Duration = Duration::from_secs(60);
const SURVEY_TTL: Duration = Duration::from_secs(10);
/// How long each request can delay the list.
const TIMEOUT: Duration = Duration::from_millis(1500);
/// A client with a smaller share of the work is no likely cause of a high latency.
const BLAMED_SHARE_MIN: f64 = 0.4;

/// What earlier inspections have read. An inspector serves one user, because the results depend on permissions.
#[derive(Default)]
pub struct Inspector(Mutex<(Cached<Trends>, Cached<Vec<HealthMessage>>)>);

#[derive(Default)]
struct Cached<T> {
    value: T,
    read_at: Option<Instant>,
}

impl<T> Cached<T> {
    async fn refresh(&mut self, ttl: Duration, read: impl Future<Output = T>) {
        if self.read_at.is_none_or(|at| at.elapsed() >= ttl) {
            *self = Cached { value: read.await, read_at: Some(Instant::now()) };
        }
    }
}

impl Inspector {
    /// Returns the view model with all findings, and with the nodes that do not respond to this client. Without a quorum,
    /// it has the members' own reports.
    pub async fn collect(&self, client: &Client, wait: LeaderWait) -> Result<ViewModel, Error> {
        let mut model = observation::model(client, wait).await?;
        // A model with a problem has given its warning, which must not wait.
        let is_sound = model.health.healthy && model.nodes.iter().all(|it| it.view.is_responsive());
        let silence = async { if is_sound { silent_nodes(client).await } else { None } };
        let ((), silence) = tokio::join!(biased; self.inspect(client, &mut model, |_| true), silence);
        model.add_messages(Vec::from_iter(silence));
        Ok(model)
    }

    /// Completes `model.messages`. They name only keys for which `is_readable` holds. A gateway connects as a node, so
    /// it must check its caller's permission there.
    pub async fn inspect(
        &self,
        client: &Client,
        model: &mut ViewModel,
        is_readable: impl Fn(&Key) -> bool + Send + Sync,
    ) {
        if model.health.is_from_leader() {
            let more = Box::pin(self.find(&client.with_timeout(TIMEOUT), model, &is_readable)).await;
            model.add_messages(more);
        }
    }

    async fn find(
        &self,
        client: &Client,
        model: &ViewModel,
        is_readable: &(dyn Fn(&Key) -> bool + Send + Sync),
    ) -> Vec<HealthMessage> {
        let mut cache = self.0.lock().await;
        let (trends, surveyed) = &mut *cache;
        let ((), (), hot_spots, culprit) = tokio::join!(
            biased;
            trends.refresh(TRENDS_TTL, capacity::trends(client, model)),
            surveyed.refresh(SURVEY_TTL, survey(client, model, is_readable)),
            capacity::hot_spots(client, model, is_readable),
            blame_client(client, model)
        );
        let mut all =
            [capacity::forecasts(model, &trends.value), capacity::balancing(model), hot_spots].concat();
        let is_current = |it: &&HealthMessage| it.topic != Topic::ShardQuorum || model.health.leaderless > 0;
        all.extend(surveyed.value.iter().filter(is_current).cloned().chain(culprit));
        all.extend(advice::precautions(model));
        all
    }
}

/// Names the members that do not respond to this client. The cluster notices a failed node only after some seconds, and
/// a fault between a client and a node never.
async fn silent_nodes(client: &Client) -> Option<HealthMessage> {
    // The cached map can list a node that has been removed.
    client.with_timeout(TIMEOUT).newest_map().await.ok()?;
    // The probe waits longer than `TIMEOUT`, most of which one lost packet of a handshake uses up.
    let silent = Vec::from_iter(probe::members(client).await.missing);
    let text = format!("this machine gets no response from {}", format_nodes(&silent));
    (!silent.is_empty()).then(|| HealthMessage::new(Topic::Local, Severity::Warning, text, "nomad doctor"))
}

/// Reads what the meta leader's poll does not include.
async fn survey(
    client: &Client,
    model: &ViewModel,
    is_readable: &(dyn Fn(&Key) -> bool + Send + Sync),
) -> Vec<HealthMessage> {
    let up: Vec<NodeId> =
        model.nodes.iter().filter(|it| it.view.is_responsive()).map(|it| NodeId(it.view.id)).collect();
    let (reports, placement, quorum, letters, permissions) = tokio::join!(
        biased;
        join_all(up.into_iter().map(|node| client.node_status_with_details(node))),
        classes::placement(client, 0),
        lost_quorum(client, model),
        dead_letters(client, model),
        permissions(client)
    );
    let mut all: Vec<HealthMessage> = [quorum, letters, permissions].into_iter().flatten().collect();
    for status in reports.into_iter().flatten().flat_map(|(reply, _)| reply.nodes) {
        let reported = status.transactions.unwrap_or_default();
        all.extend(findings::transactions(NodeId(status.node), &reported, is_readable));
    }
    for (n, warning) in placement.unwrap_or_default().warnings.into_iter().enumerate() {
        all.push(HealthMessage::new(Topic::Placement(n), Severity::Warning, warning.text, warning.hint));
    }
    all
}

/// Tells the user shards that have lost their quorum from those that are electing a leader.
async fn lost_quorum(client: &Client, model: &ViewModel) -> Option<HealthMessage> {
    if model.health.leaderless == 0 {
        return None;
    }
    let (reports, _) = tokio::join!(biased; probe::members_within(client, TIMEOUT), client.newest_map());
    let message = advice::quorum_message(client, &reports.ask_peers(client).await).await?;
    (message.topic == Topic::ShardQuorum).then_some(message)
}

/// Counts the dead letters that the user can read. The read is a transaction, which other clusters are spared.
async fn dead_letters(client: &Client, model: &ViewModel) -> Option<HealthMessage> {
    model.health.classes.iter().find(|class| class.definition.writes == Writes::Available)?;
    let page =
        client.outbox(None, Body::DeadLetters(0)).await.ok().filter(|it| !it.dead_letters.is_empty())?;
    let letters = counted(page.dead_letters.len(), "dead letter", "dead letters");
    let at_least = if page.number == 0 { "" } else { "at least " };
    let text = format!("{at_least}{letters}: acknowledged writes have not taken effect");
    Some(HealthMessage::new(Topic::DeadLetters, Severity::Warning, text, "nomad outbox ls"))
}

async fn permissions(client: &Client) -> Option<HealthMessage> {
    // Every user can ask about itself. A caller that is not a user has all permissions.
    let is_enforced = match access::why(client, String::new(), Verb::Monitor, Default::default()).await {
        Err(error) if matches!(error.cluster_error(), Some(Error::Invalid(_))) => {
            access::directory(client).await.ok()?.enforced
        }
        decision => decision.ok()?.enforced,
    };
    let text = "permissions are not enforced: every certificate has full access".to_owned();
    let hint = "nomad access enforce --dry-run";
    (!is_enforced).then(|| HealthMessage::new(Topic::Permissions, Severity::Busy, text, hint))
}

/// Adds the likely cause to the finding about latency: the client that causes the most work.
async fn blame_client(client: &Client, model: &ViewModel) -> Option<HealthMessage> {
    let spike = model.messages.iter().find(|message| message.topic == Topic::Latency)?;
    let all = clients::list(client).await.ok()?.result.clients;
    let heaviest = all.first().filter(|it| it.share >= BLAMED_SHARE_MIN)?;
    let text =
        format!("{}; {} causes {:.0}% of the work", spike.text, heaviest.label(), heaviest.share * 100.0);
    Some(HealthMessage { text, ..spike.clone() })
}
