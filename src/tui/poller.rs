//! Polls the cluster for monitoring data once per interval.
//!
//! The meta leader responds, because it receives the heartbeats of all members. If it fails, the client
//! library finds its successor. Until then the monitor shows the members' own reports
//! ([`nodenomad_view::observation`]).

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use nodenomad_client::{Client, Error};
use nodenomad_model::wire::TimelineEvent;
use nodenomad_net::exec::Exec;
use nodenomad_net::wire::{MapReply, MonitorRequest};
use nodenomad_view::activity;
use nodenomad_view::jobs::JobView;
use nodenomad_view::observation::{self, LeaderWait, Observed};

use super::app::{Event, Sample};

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
}

/// What a poll takes from the previous one. The shard map and the events arrive only if the map has changed.
#[derive(Clone, Default)]
struct Known {
    map: Arc<MapReply>,
    events: Arc<Vec<TimelineEvent>>,
}

impl Poller {
    /// Creates a poller that polls immediately, and then once per `interval`.
    pub fn new(client: Client, interval: Duration) -> Poller {
        Poller { client, interval, due: Instant::now(), in_flight: None, known: Known::default() }
    }

    /// Returns the next response or error. `request` is sent unless a poll is already in progress. This
    /// method is cancel-safe.
    pub async fn next(&mut self, request: MonitorRequest) -> Event {
        if self.in_flight.is_none() {
            tokio::time::sleep_until(self.due).await;
            self.due = Instant::now() + self.interval;
            let polled = poll(self.client.clone(), request, LeaderWait::Brief, self.known.clone());
            self.in_flight = Some(Exec::Threads.spawn(polled));
        }
        let joined = self.in_flight.as_mut().expect("the request was started above").await;
        let event = joined.expect("a poll neither panics nor is aborted");
        self.in_flight = None;
        match &event {
            Event::Response(sample) => {
                self.known = Known { map: sample.map.clone(), events: sample.events.clone() }
            }
            Event::Forbidden(_) => self.due += FORBIDDEN_BACKOFF,
            _ => {}
        }
        event
    }
}

/// Polls once, and waits for the meta leader as long as `status` does.
pub async fn poll_once(client: Client, request: MonitorRequest) -> Event {
    poll(client, request, LeaderWait::UntilTimeout, Known::default()).await
}

async fn poll(client: Client, request: MonitorRequest, wait: LeaderWait, known: Known) -> Event {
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
    let (jobs, events) = tokio::join!(list_jobs(&client), activity::recent_events(&client, &response));
    let map = response.map.take().map_or_else(|| known.map.clone(), Arc::new);
    let events = events.map_or(known.events, Arc::new);
    let build = move || {
        let sample = Sample::new(map, response, details);
        let model = sample.model.with_jobs(jobs).with_events(&events);
        Event::Response(Box::new(Sample { model, events, ..sample }))
    };
    Exec::Threads.blocking(build).await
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
