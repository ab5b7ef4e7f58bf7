//! Asks the cluster how it is, once an interval.
//!
//! The leader of the meta shard answers, who has heard everybody. If it dies the client library finds the
//! next one; meanwhile nothing comes, and the monitor shows how old its picture is.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use nodenomad_client::{Client, Error};
use nodenomad_net::wire::{MonitorReply, MonitorRequest};

use super::app::Event;

pub struct Feed {
    client: Client,
    every: Duration,
    due: Instant,
    asking: Option<BoxFuture<'static, Result<MonitorReply, Error>>>,
}

impl Feed {
    /// Asks at once, then every so often.
    pub fn new(client: Client, every: Duration) -> Feed {
        Feed { client, every, due: Instant::now(), asking: None }
    }

    /// The next answer, or why there is none. `asks` is what the next question will be; one question is under
    /// way at a time. Nothing is lost if the caller turns to something else meanwhile.
    pub async fn next(&mut self, asks: MonitorRequest) -> Event {
        if self.asking.is_none() {
            tokio::time::sleep_until(self.due).await;
            self.due = Instant::now() + self.every;
            let client = self.client.clone();
            self.asking = Some(Box::pin(async move { client.monitor(asks).await }));
        }
        let told = self.asking.as_mut().expect("it was made above").await;
        self.asking = None;
        match told {
            Ok(told) => Event::Told(Box::new(told)),
            Err(error) => Event::Failed(error.to_string()),
        }
    }
}
