//! Polls the cluster for monitoring data once per interval.
//!
//! The meta leader responds, because it receives the heartbeats of all members. If it fails, the client
//! library finds its successor. Until then the monitor shows the members' own reports
//! ([`nodenomad_view::observation`]).

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout};

use nodenomad_client::Client;
use nodenomad_model::version::DATA_JOBS_SINCE;
use nodenomad_net::wire::{MapReply, MonitorRequest};
use nodenomad_view::jobs::JobView;
use nodenomad_view::observation::{self, LeaderWait, Observed};

use super::app::Event;

/// How long the list of jobs can delay the rest of a response.
const JOBS_TIMEOUT: Duration = Duration::from_secs(1);

pub struct Poller {
    client: Client,
    interval: Duration,
    due: Instant,
    in_flight: Option<BoxFuture<'static, Event>>,
    /// Whether the cluster runs data jobs. A response has the cluster version only if the shard map has changed.
    has_jobs: bool,
}

impl Poller {
    /// Creates a poller that polls immediately, and then once per `interval`.
    pub fn new(client: Client, interval: Duration) -> Poller {
        Poller { client, interval, due: Instant::now(), in_flight: None, has_jobs: false }
    }

    /// Returns the next response or error. `request` is sent unless a poll is already in progress. This
    /// method is cancel-safe.
    pub async fn next(&mut self, request: MonitorRequest) -> Event {
        if self.in_flight.is_none() {
            tokio::time::sleep_until(self.due).await;
            self.due = Instant::now() + self.interval;
            self.in_flight =
                Some(Box::pin(poll(self.client.clone(), request, LeaderWait::Brief, self.has_jobs)));
        }
        let event = self.in_flight.as_mut().expect("the request was started above").await;
        self.in_flight = None;
        if let Event::Response(response, ..) = &event {
            self.has_jobs = response.map.as_ref().map_or(self.has_jobs, runs_jobs);
        }
        event
    }
}

/// Polls once, and waits for the meta leader as long as `status` does.
pub async fn poll_once(client: Client, request: MonitorRequest) -> Event {
    poll(client, request, LeaderWait::UntilTimeout, false).await
}

async fn poll(client: Client, request: MonitorRequest, wait: LeaderWait, had_jobs: bool) -> Event {
    let leader = Box::pin(client.monitor_with_trailer(request));
    let (response, trailer) = match observation::observe(&client, wait, leader).await {
        Ok(Observed::Leader(polled)) => polled,
        Ok(Observed::Members(probe)) => {
            return match observation::from_members(&client, probe, None) {
                Ok(model) => Event::Outage(Box::new(model)),
                Err(error) => Event::Failed(error.to_string()),
            };
        }
        Err(error) => return Event::Failed(error.to_string()),
    };
    let mut jobs = Vec::new();
    // The monitor is useful without the jobs, so an error only hides them.
    if response.map.as_ref().map_or(had_jobs, runs_jobs)
        && let Ok(Ok(statuses)) = timeout(JOBS_TIMEOUT, client.jobs()).await
    {
        jobs = statuses.iter().map(JobView::from).collect();
    }
    Event::Response(Box::new(response), Box::new(trailer), jobs)
}

fn runs_jobs(map: &MapReply) -> bool {
    map.cluster_version >= DATA_JOBS_SINCE.0
}
