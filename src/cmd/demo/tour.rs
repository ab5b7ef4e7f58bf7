//! Runs the steps of the tour in order and prints a table of their results.
//!
//! If a step fails, the tour fails. The steps are implemented in the sibling modules.

use std::time::Duration;

use serde::Serialize;
use tokio::time::Instant;

use crate::demo::cluster::DemoCluster;
use crate::demo::deletion::{PREFIX, delete_and_undo};
use crate::demo::failover::fail_over;
use crate::demo::ledger::{KEYS, Ledger, VALUE_BYTES};
use crate::demo::load::load;
use crate::demo::read::{READS, read};
use crate::demo::rebalance::{self, JoinResult};
use crate::demo::rollback;
use crate::demo::verify::verify;
use crate::demo::writers::Writers;
use crate::output::failure::Failure;
use crate::output::format;
use crate::output::ui::Ui;
use nodenomad_client::Client;

/// The loaded keys next to which clients write during migrations, one in each shard.
const ANCHOR_KEYS: [u64; 3] = [16_000, 50_000, 83_000];
/// The keys that divide the loaded keys into three shards.
const SPLIT_AT: [&str; 2] = ["/demo/033334", "/demo/066667"];

/// A row of the final table.
#[derive(Serialize)]
struct StepResult {
    step: &'static str,
    result: String,
    duration_ms: u64,
}

struct Tour<'a> {
    ui: &'a Ui,
    done: Vec<StepResult>,
}

/// Starts the cluster, runs the tour, and leaves three nodes running.
pub async fn run(ui: &Ui, cluster: &mut DemoCluster) -> Result<(), Failure> {
    let mut tour = Tour { ui, done: Vec::new() };
    tour.run(cluster).await?;
    tour.show()
}

impl Tour<'_> {
    async fn run(&mut self, cluster: &mut DemoCluster) -> Result<(), Failure> {
        let ui = self.ui;
        let ledger = Ledger::default();

        let started = self.step(&format!("Starting three nodes in {}", cluster.path().display()));
        let client = cluster.start(ui, &SPLIT_AT).await?;
        let shards = cluster.wait_until_replicated(&client).await?;
        let result = format!("3 nodes, {} shards with 3 replicas each, mutual TLS", shards.len());
        self.finish("start", result, started.elapsed());

        self.step(&format!("Loading {} keys, each durable on a majority of replicas", format::count(KEYS)));
        let took = load(ui, &client).await?;
        let rate = KEYS as f64 / took.as_secs_f64().max(0.001);
        let result =
            format!("{} keys of {VALUE_BYTES} B, {} keys/s", format::count(KEYS), format::count(rate as u64));
        self.finish("load", result, took);

        self.step("Reading single keys and a range across two shards");
        let reads = read(&client).await?;
        reads
            .rows
            .iter()
            .for_each(|(key, at)| ui.note(&format!("  {key} = {VALUE_BYTES} B, after {}", ms(*at))));
        let (count, median, p99) = (format::count(READS), ms(reads.median), ms(reads.p99));
        self.finish("read", format!("{count} linearizable gets: p50 {median}, p99 {p99}"), reads.took);

        let started = self.step(&format!("Deleting keys by mistake (nomad kv del --prefix {PREFIX})"));
        let (deleted, restored) = delete_and_undo(ui, &client).await?;
        let result = format!(
            "{} keys deleted, {} restored by an undo",
            format::count(deleted),
            format::count(restored)
        );
        self.finish("delete", result, started.elapsed());

        let started = self.step("Killing the leader of a shard (SIGKILL) while clients write");
        let kill = fail_over(ui, cluster, &client, &ledger).await?;
        let (shard, killed) = (kill.shard, kill.killed);
        let result = format!("n{killed} led s{shard}; writes paused for {}", ms(kill.pause));
        self.finish("fail over", result, started.elapsed());

        let started = self.step(&format!("Restarting n{killed}"));
        let node = cluster.node(killed)?;
        node.spawn(&[], None)?;
        node.ready().await?;
        cluster.wait_until_replicated(&client).await?;
        self.finish("restart", format!("n{killed} rejoined as a follower"), started.elapsed());
        self.report_writes(&ledger, (0, 0, 0));

        let (before, writers) = (ledger.counts(), Writers::start(cluster, &ledger, &ANCHOR_KEYS).await?);
        self.run_migrations(cluster, &client).await?;
        writers.stop().await;
        self.report_writes(&ledger, before);
        let shards = cluster.wait_until_replicated(&client).await?;

        let started = self.step("Verifying every acknowledged write on every replica");
        let verified = verify(ui, &client, &shards, &ledger).await?;
        let (keys, replicas) = (format::count(verified.keys), verified.replicas);
        ui.note(&format!("  writes with an unknown outcome that were applied: {}", verified.unknown_found));
        self.finish("verify", format!("{keys} keys found, {replicas} replicas equal"), started.elapsed());
        Ok(())
    }

    /// Runs the migration steps while clients write.
    async fn run_migrations(&mut self, cluster: &mut DemoCluster, client: &Client) -> Result<(), Failure> {
        let ui = self.ui;
        let started = self.step("Adding a fourth node while clients write");
        let joined = rebalance::join(ui, cluster, client).await?;
        let JoinResult { node, moves, bytes, longest_pause } = joined;
        let (bytes, pause) = (format::size(bytes), ms(longest_pause));
        let noun = if moves == 1 { "replica" } else { "replicas" };
        self.finish(
            "join",
            format!("{moves} {noun} ({bytes}) moved to {node}; writes waited at most {pause}"),
            started.elapsed(),
        );

        let started = self.step("Cancelling a migration halfway (nomad migrate cancel)");
        let rollback = rollback::cancel(ui, client).await?;
        let copied =
            format!("{} of {}", format::size(rollback.bytes_done), format::size(rollback.bytes_total));
        let result = format!(
            "{} stayed on {}; {copied} were copied to {}",
            rollback.shard, rollback.from, rollback.to
        );
        self.finish("cancel", result, started.elapsed());

        let started = self.step("Migrating a shard, then undoing the migration (nomad migrate undo)");
        let rollback = rollback::undo(ui, client).await?;
        let (took, pause) = (ms(rollback.took), ms(rollback.longest_pause));
        let result = format!(
            "{} is back on {} after {took}; writes waited at most {pause}",
            rollback.shard, rollback.from
        );
        self.finish("undo", result, started.elapsed());

        let started = self.step(&format!("Draining and removing {node}"));
        rebalance::drain(ui, cluster, client, node).await?;
        self.finish("drain", format!("{node} was drained and removed"), started.elapsed());
        Ok(())
    }

    /// Reports the outcomes of the writes made since the ledger had the counts `before`.
    fn report_writes(&self, ledger: &Ledger, before: (u64, u64, u64)) {
        let (acknowledged, unknown, failed) = ledger.counts();
        self.ui.note(&format!(
            "  {} writes in the meantime: {} failed, {} with an unknown outcome",
            format::count(acknowledged - before.0),
            failed - before.2,
            unknown - before.1,
        ));
    }

    fn step(&self, what: &str) -> Instant {
        self.ui.note(&format!("{}. {what}", self.done.len() + 1));
        Instant::now()
    }

    fn finish(&mut self, step: &'static str, result: String, took: Duration) {
        self.ui.note(&format!("  {result}"));
        self.done.push(StepResult { step, result, duration_ms: took.as_millis() as u64 });
    }

    fn show(&self) -> Result<(), Failure> {
        self.ui.note("");
        let row = |step: &StepResult| {
            vec![step.step.to_owned(), step.result.clone(), format::format_duration(step.duration_ms)]
        };
        self.ui.list(&self.done, &["STEP", "RESULT", ">TOOK"], row, |step| {
            format!("{}\t{}", step.step, step.result)
        })?;
        self.ui.note("\nNo acknowledged write was lost.");
        Ok(())
    }
}

fn ms(duration: Duration) -> String {
    format!("{:.1} ms", duration.as_secs_f64() * 1_000.0)
}
