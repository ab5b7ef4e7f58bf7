//! The backup log of the soak test. The base backup precedes the load, so the restore depends on the log.

use futures_util::TryStreamExt;
use nodenomad_client::{Client, StoredRow};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::data::row::RowKind;
use nodenomad_sql::views::View;
use tokio::time::timeout;

use super::{STUCK_TIMEOUT, new_cluster, queue, spawn_thread};
use crate::redis::RespConnection;
use crate::support::Cluster;
use crate::support::commands::{eventually, run};

pub struct BackupLog {
    location: String,
    /// The earliest time that could be restored when the log began.
    since_ms: u64,
}

/// The contents of a cluster, without the timestamps and the generations of collections, which a restore changes.
struct State {
    /// The keys of all databases, including the rows of the views. The queue has no value here.
    rows: Vec<StoredRow>,
    /// The entries, the group and the consumers of the queue.
    queue: String,
    schemas: Vec<String>,
    views: Vec<View>,
}

impl BackupLog {
    pub fn start(cluster: &Cluster) -> BackupLog {
        let location = cluster.dir().join("backups").display().to_string();
        cluster.nomad(&["backup", "now", &location]);
        cluster.nomad(&["backup", "log", &location]);
        eventually(|| status(cluster, "since_ms").is_some());
        BackupLog { location, since_ms: status(cluster, "since_ms").unwrap() }
    }

    /// Waits until the log covers the whole run up to `end`, and turns it off.
    pub fn stop_after(&self, cluster: &Cluster, end: Timestamp) {
        eventually(|| status(cluster, "upto_ms") > Some(end.ms()));
        let since_ms = status(cluster, "since_ms").unwrap();
        assert!(since_ms <= self.since_ms, "the log has a gap between {} and {since_ms}", self.since_ms);
        cluster.nomad(&["backup", "log", "--off"]);
    }

    /// Restores the end of the log into a new cluster, and compares that cluster with the idle `source`.
    pub async fn assert_restores(&self, source: &Client, source_port: u16) {
        let expected = spawn_thread(source, move |client| read_state(client, source_port)).join().unwrap();
        let mut target = new_cluster(1);
        let port = queue::add_gateway(&mut target.nodes[0]);
        target.start_all("");
        target.nomad(&["restore", &self.location]);
        let client = target.client().await;
        let restored = spawn_thread(&client, move |client| read_state(client, port)).join().unwrap();

        for (restored, expected) in restored.rows.iter().zip(&expected.rows) {
            assert_eq!(restored, expected);
        }
        assert_eq!(restored.rows.len(), expected.rows.len());
        assert_eq!(restored.queue, expected.queue);
        assert_eq!(restored.schemas, expected.schemas);
        assert_eq!(restored.views, expected.views);
        println!("the restored cluster has the same {} keys, queue, schema and views", restored.rows.len());
    }
}

fn status(cluster: &Cluster, field: &str) -> Option<u64> {
    run(cluster, "backup log -o json").json()[field].as_u64()
}

/// Waits until the views are current, checks the index against the rows, and reads the state.
async fn read_state(client: Client, redis_port: u16) -> State {
    let now = client.fresh_snapshot().await.unwrap().at();
    let mut views = View::list(&client).await.unwrap();
    views.sort_by(|one, other| one.name.cmp(&other.name));
    for view in &views {
        let status = timeout(STUCK_TIMEOUT, view.wait_for(&client, Some(now))).await.unwrap().unwrap();
        assert!(status.error.is_none(), "{status:?}");
    }
    let index = client.check_schema("order", &|_, _| {}).await.unwrap();
    assert!(index.is_clean() && index.entries > 0, "{index:?}");
    let schemas = client.schemas().await.unwrap().iter().map(|schema| schema.record.text.clone()).collect();

    let snapshot = client.fresh_snapshot().await.unwrap();
    let pages = snapshot.stored(KeyRange::user().without_hidden(), Timestamp::ZERO);
    let mut rows: Vec<StoredRow> = pages.try_concat().await.unwrap();
    rows.retain(|row| row.kind != RowKind::Page);
    for row in &mut rows {
        row.stamp = Timestamp::ZERO;
        if row.key.name() == queue::STREAM.as_bytes() {
            row.value = None;
        }
    }
    let describe = format!("XINFO STREAM {} FULL COUNT 0", queue::STREAM);
    let queue = RespConnection::open(redis_port).request(&describe);
    assert!(queue.starts_with('*'), "{queue}");
    State { rows, queue, schemas, views }
}
