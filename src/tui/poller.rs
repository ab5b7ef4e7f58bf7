//! Polls the cluster for monitoring data once per interval.
//!
//! The meta leader responds, because it receives the heartbeats of all members. If it fails, the client
//! library finds its successor. Until then the monitor shows the members' own reports
//! ([`nodenomad_view::observation`]). The clients and the events come from all members. They are separate requests, so that
//! a silent member does not delay the rest.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};

use nodenomad_admin::findings::Inspector;
use nodenomad_client::{Client, Error};
use nodenomad_net::exec::Exec;
use nodenomad_net::wire::{MapReply, MonitorRequest};
use nodenomad_view::history::MetricsHistory;
use nodenomad_view::jobs::JobView;
use nodenomad_view::observation::{self, LeaderWait, Observed};

use super::app::{App, Event, Sample};
use super::slot::Slot;
use super::timeline;

/// How long the list of jobs can delay the rest of a response.
const JOBS_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay after a refused poll. Permissions rarely change.
const FORBIDDEN_BACKOFF: Duration = Duration::from_secs(30);

pub struct Poller {
    client: Client,
    interval: Duration,
    due: Instant,
    in_flight: Option<JoinHandle<Event>>,
    known: Known,
    clients: Slot<(), Event>,
    clients_due: Instant,
    timeline: timeline::Loader,
}

/// What a poll takes from the previous ones. The shard map arrives only if it has changed.
#[derive(Clone, Default)]
struct Known {
    map: Arc<MapReply>,
    inspector: Arc<Inspector>,
}

impl Poller {
    /// Creates a poller that polls immediately, and then once per `interval`.
    pub fn new(client: Client, interval: Duration) -> Poller {
        Poller {
            timeline: timeline::Loader::new(client.clone()),
            client,
            interval,
            due: Instant::now(),
            in_flight: None,
            known: Known::default(),
            clients: Slot::empty(),
            clients_due: Instant::now(),
        }
    }

    /// Returns the next response or error. This method is cancel-safe.
    pub async fn next(&mut self, app: &App) -> Event {
        let (client, due) = (self.client.clone(), self.clients_due);
        self.clients.sync(app.wants_clients().then_some(&()), |()| async move {
            sleep_until(due).await;
            list_clients(&client).await
        });
        let status = async {
            if self.in_flight.is_none() {
                sleep_until(self.due).await;
                self.due = Instant::now() + self.interval;
                let (client, known) = (self.client.clone(), self.known.clone());
                let polled = poll(client, app.next_request(), app.history.clone(), LeaderWait::Brief, known);
                self.in_flight = Some(Exec::Threads.spawn(polled));
            }
            let joined = self.in_flight.as_mut().expect("the request was started above").await;
            self.in_flight = None;
            joined.expect("a poll neither panics nor is aborted")
        };
        let event = tokio::select! {
            biased;
            event = status => event,
            event = self.clients.response() => event,
            update = self.timeline.next(&app.timeline), if app.view_model().is_some() => Event::Timeline(Box::new(update)),
        };
        match &event {
            Event::Response(sample) => self.known.map = sample.map.clone(),
            Event::Forbidden(_) => self.due += FORBIDDEN_BACKOFF,
            Event::Clients(_) => self.clients_due = Instant::now() + self.interval,
            _ => {}
        }
        event
    }
}

/// Polls once, and waits for the meta leader as long as `status` does.
pub async fn poll_once(client: Client, request: MonitorRequest) -> Event {
    poll(client, request, MetricsHistory::default(), LeaderWait::UntilTimeout, Known::default()).await
}

/// Adds the events and the clients to the result of [`poll_once`].
pub async fn complete_once(client: &Client, app: &mut App) {
    if app.view_model().is_none() {
        return;
    }
    // The wait for a silent member must not make the poll look stale.
    let polled_at = Instant::now();
    let clients = async { if app.wants_clients() { list_clients(client).await } else { Event::Tick } };
    let (update, clients) = tokio::join!(timeline::load_once(client, &app.timeline), clients);
    app.update(Event::Timeline(Box::new(update)), polled_at);
    app.update(clients, polled_at);
}

async fn list_clients(client: &Client) -> Event {
    let listed = nodenomad_admin::clients::list(client).await;
    Event::Clients(listed.map(|outcome| outcome.result).map_err(|error| error.to_string()))
}

async fn poll(
    client: Client,
    request: MonitorRequest,
    mut history: MetricsHistory,
    wait: LeaderWait,
    known: Known,
) -> Event {
    let leader = Box::pin(client.monitor_with_details(request));
    let (mut response, details) = match observation::observe(&client, wait, leader).await {
        Ok(Observed::Leader(polled)) => polled,
        Ok(Observed::Members(probe)) => {
            let client = client.clone();
            let build = move || match observation::from_members(&client, probe, None) {
                Ok(model) => Event::Outage(Box::new(model)),
                Err(error) => failure(&error),
            };
            return Exec::Threads.blocking(build).await;
        }
        Err(error) => return failure(&error),
    };
    let map = response.map.take().map_or(known.map, Arc::new);
    let build = move || {
        history.record(&response);
        let sample = Sample::new(map, response, details);
        Sample { model: sample.model.with_latency(&history), ..sample }
    };
    let mut sample = Exec::Threads.blocking(build).await;
    let (jobs, _) =
        tokio::join!(list_jobs(&client), known.inspector.inspect(&client, &mut sample.model, |_| true));
    Event::Response(Box::new(Sample { model: sample.model.with_jobs(jobs), ..sample }))
}

/// The monitor is useful without the jobs, so an error only hides them.
async fn list_jobs(client: &Client) -> Vec<JobView> {
    let Ok(Ok(statuses)) = timeout(JOBS_TIMEOUT, client.jobs()).await else { return Vec::new() };
    statuses.iter().map(JobView::from).collect()
}

fn failure(error: &Error) -> Event {
    match error {
        Error::Forbidden(_) => Event::Forbidden(error.to_string()),
        _ => Event::Failed(error.to_string()),
    }
}
