//! The queue of `nomad lock`.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use nodenomad_client::{Client, RangeQuery};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::requests::lock::LockKeys;
use rustix::process::{Pid, Signal, kill_process};

use crate::support::{Cluster, NOMAD};

/// Waits far less than the TTL of the commands, so no entry can have left by expiring.
async fn wait_for_queue_length(client: &Client, length: usize) {
    let queue = LockKeys::new(b"job").unwrap().queue(Timestamp::ZERO);
    let begin = Instant::now();
    while client.range(RangeQuery::new(queue.clone())).count().await != length {
        assert!(begin.elapsed() < Duration::from_secs(60), "the queue does not reach {length} entries");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn commands_run_in_the_order_of_their_arrival_and_an_interrupted_one_leaves() {
    let cluster = Cluster::single();
    let client = cluster.client().await;
    let holder = client.lock(b"job").await.unwrap();
    let mut waiters: Vec<Child> = Vec::new();
    for n in 0..4 {
        let script = format!("echo {n} >> order");
        let mut command = Command::new(NOMAD);
        command.arg("-c").arg(cluster.context()).env("XDG_CONFIG_HOME", cluster.dir());
        command.args(["lock", "job", "--ttl", "10m", "--", "sh", "-c", &script]);
        waiters.push(command.current_dir(cluster.dir()).stdin(Stdio::null()).spawn().unwrap());
        wait_for_queue_length(&client, n + 2).await;
    }
    kill_process(Pid::from_child(&waiters[1]), Signal::INT).unwrap();
    wait_for_queue_length(&client, 4).await;
    holder.release().await.unwrap();
    let codes: Vec<_> = waiters.iter_mut().map(|waiter| waiter.wait().unwrap().code()).collect();
    assert_eq!(codes, [Some(0), Some(130), Some(0), Some(0)]);
    assert_eq!(std::fs::read_to_string(cluster.dir().join("order")).unwrap(), "0\n2\n3\n");
}
