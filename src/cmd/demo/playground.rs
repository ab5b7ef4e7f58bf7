//! Opens `top` on the demo's cluster, with the sample shop and with keys that add, kill and restart nodes.
//!
//! The keys send their requests through a queue, so they run in order, and finish even if the monitor stops waiting.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use nodenomad_admin::shards::{self, SplitOptions};
use nodenomad_client::Client;
use nodenomad_model::data::key::Key;
use nodenomad_tui::host::{LocalCluster, NodeControl};
use tokio::sync::{mpsc, oneshot};

use crate::cluster::global::Global;
use crate::cluster::poll;
use crate::demo::cluster::{DemoCluster, set_config};
use crate::demo::shop;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};

/// The user moves the shards, and has time to watch and undo each migration. A drain can wait for the undo window.
const SETTINGS: [(&str, &str); 3] =
    [("rebalance", "0"), ("migration_bytes_per_s", "1MiB"), ("undo_window_ms", "2m")];
const QUEUED_REQUESTS_MAX: usize = 4;
const SPLIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// An operation, and the sender for the message that reports its result.
type Request = (NodeControl, oneshot::Sender<String>);

struct Controls(mpsc::Sender<Request>);

impl LocalCluster for Controls {
    fn control(&self, control: NodeControl) -> LocalBoxFuture<'static, String> {
        let (reply, message) = oneshot::channel();
        // A full queue drops the request with its sender.
        let _ = self.0.try_send((control, reply));
        Box::pin(async {
            message.await.unwrap_or_else(|_| "other nodes are still starting; try again".to_owned())
        })
    }
}

/// Loads the sample data into a running cluster, and returns when the user quits the monitor.
pub async fn open(global: &Global, tree: clap::Command, cluster: &mut DemoCluster) -> CommandResult {
    global.ui().note("Loading the sample data of a small shop");
    let client = cluster.connect().await?;
    for (name, value) in SETTINGS {
        set_config(&client, name, value).await?;
    }
    for at in shop::SPLIT_AT {
        ensure_split(&client, at).await?;
    }
    shop::load(&client).await.or_fail(|| "cannot load the sample data".to_owned())?;
    let context = cluster.write_context()?;
    let global = Global { output: None, ..global.clone() };
    let (sender, requests) = mpsc::channel(QUEUED_REQUESTS_MAX);
    tokio::select! {
        biased;
        result = crate::top::open(&global, tree, &context, Box::new(Controls(sender))) => result,
        never = serve(cluster, requests) => match never {},
        never = shop::send_requests(&client) => match never {},
    }
}

/// Returns once a shard starts at the key.
async fn ensure_split(client: &Client, at: &str) -> Result<(), Failure> {
    let key = Key::from_name(at.as_bytes()).expect("the shop's split keys are valid");
    let is_split = || async {
        let map = client.newest_map().await.ok()?;
        let route = map.route(&key)?;
        if route.range.start == key {
            return Some(());
        }
        // The request is refused while the shard's previous split or migration is finishing.
        let options = SplitOptions { at: Some(key.clone()), scan_timeout: None, on_scan: None };
        let _ = shards::split(client, route.shard, options).await;
        None
    };
    poll::until(SPLIT_TIMEOUT, POLL_INTERVAL, is_split)
        .await
        .ok_or_else(|| Failure::new(Exit::Unreachable, format!("the shard of {at} was not split in time")))
}

async fn serve(cluster: &mut DemoCluster, mut requests: mpsc::Receiver<Request>) -> Infallible {
    while let Some((control, reply)) = requests.recv().await {
        let _ = reply.send(execute(cluster, control).await.unwrap_or_else(|failure| failure.one_line()));
    }
    std::future::pending().await
}

async fn execute(cluster: &mut DemoCluster, control: NodeControl) -> Result<String, Failure> {
    match control {
        NodeControl::Add => {
            let id = cluster.add_node().await?;
            Ok(format!("n{id} joined; to move a shard to it, press m on screen 7"))
        }
        NodeControl::Kill(id) => {
            cluster.node(id.0)?.kill().await;
            Ok(format!("killed {id}; R restarts it"))
        }
        NodeControl::Restart(id) => {
            let node = cluster.node(id.0)?;
            // Another program may have killed the process.
            if node.is_running() && node.exited().now_or_never().is_none() {
                return Ok(format!("{id} is already running"));
            }
            node.mark_exited();
            // The node is not awaited, because it may need the next restart in the queue for a quorum.
            node.spawn(&[], None)?;
            Ok(format!("{id} is restarting"))
        }
    }
}
