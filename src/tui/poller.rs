//! Polls the cluster for monitoring data once per interval.
//!
//! The meta leader responds, because it receives the heartbeats of all members. If it fails, the client
//! library finds its successor. Until then no data arrives, and the monitor shows the age of its data.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use nodenomad_client::{Client, Error};
use nodenomad_net::trailer::WorkerStatus;
use nodenomad_net::wire::{MonitorReply, MonitorRequest};

use super::app::Event;

type Polled = (MonitorReply, Vec<WorkerStatus>);

pub struct Poller {
    client: Client,
    interval: Duration,
    due: Instant,
    in_flight: Option<BoxFuture<'static, Result<Polled, Error>>>,
}

impl Poller {
    /// Creates a poller that polls immediately, and then once per `interval`.
    pub fn new(client: Client, interval: Duration) -> Poller {
        Poller { client, interval, due: Instant::now(), in_flight: None }
    }

    /// Returns the next response or error. `request` is sent unless a poll is already in progress. This
    /// method is cancel-safe.
    pub async fn next(&mut self, request: MonitorRequest) -> Event {
        if self.in_flight.is_none() {
            tokio::time::sleep_until(self.due).await;
            self.due = Instant::now() + self.interval;
            let client = self.client.clone();
            self.in_flight = Some(Box::pin(async move { client.monitor_with_workers(request).await }));
        }
        let response = self.in_flight.as_mut().expect("the request was started above").await;
        self.in_flight = None;
        match response {
            Ok((response, workers)) => Event::Response(Box::new(response), workers),
            Err(error) => Event::Failed(error.to_string()),
        }
    }
}
