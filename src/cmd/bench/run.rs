//! The phases of `nomad bench`: connect, load, measure, verify and report.
//!
//! The first ctrl-C stops the run and shows the partial results, and a second one exits immediately. The exit
//! code reflects whether anything was written. The operations themselves are implemented in `worker`.

use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use nodenomad_client::{BatchOperation, Client, ReadOptions};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::wording::counted;
use nodenomad_net::exec::Exec;
use nodenomad_net::rng::Rng;
use nodenomad_view::escape;

use crate::bench::available::AvailableWrites;
use crate::bench::history::{CheckResult, History};
use crate::bench::key_chooser::InsertFrontier;
use crate::bench::keys::{KeyFamily, KeySpace};
use crate::bench::ledger::Ledger;
use crate::bench::load::{LoadMarker, load};
use crate::bench::options::{Bench, Suite};
use crate::bench::pacer::Pacer;
use crate::bench::report::BenchReport;
use crate::bench::status_line::StatusLine;
use crate::bench::tally::Tally;
use crate::bench::transactions::total_balance;
use crate::bench::value::ValueGenerator;
use crate::bench::verify::verify;
use crate::bench::worker::{LiveCounters, RunState, Worker};
use crate::bench::workload::{OpKind, Workload};
use crate::bench::zipfian::ExactZipfian;
use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::signals::Signals;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::log;
use crate::output::ui::Ui;

/// Interval between updates of the progress line.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// Number of shards contacted concurrently before a run.
const PRECONNECT_CONCURRENCY: usize = 64;

/// The connections and data prepared for a run.
struct Setup {
    clients: Vec<Client>,
    keys: KeySpace,
    values: ValueGenerator,
    /// Number of keys that are known to exist.
    loaded: u64,
    /// True if this run loaded the keys.
    has_written: bool,
    run: u32,
}

impl Bench {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        log::start_for_command(&ui, global.verbose)?;
        self.validate()?;
        let mut interrupt = Signals::interrupt()?;
        if let Some(Suite::Graph(graph)) = self.suite {
            return tokio::select! {
                biased;
                _ = interrupt.next() => Ok(Exit::Interrupted),
                result = Box::pin(graph.run(global)) => result,
            };
        }
        if self.workload == Workload::Redis {
            return self.run_redis(&ui, global, &mut interrupt).await;
        }
        let setup = tokio::select! {
            biased;
            _ = interrupt.next() => return Ok(Exit::Interrupted),
            setup = self.prepare(&ui, global) => setup?,
        };
        if self.load_only {
            return Ok(Exit::Done);
        }
        let (client, loaded, has_written) = (setup.clients[0].clone(), setup.loaded, setup.has_written);
        let available = client.has_available_writes(&setup.keys.marker_key()).then(AvailableWrites::default);
        let shared =
            Arc::new(RunState { available, ..self.run_state(&setup.keys, setup.values, loaded, setup.run) });
        let rng = Rng::from_seed(self.seed);
        let workers = (0..self.clients).map(|writer| {
            let client = setup.clients[writer as usize % setup.clients.len()].clone();
            Worker::new(client, Arc::clone(&shared), rng.fork(), writer as u16).run()
        });
        let Some(tally) = measure(&ui, &shared, workers.collect(), &mut interrupt).await else {
            return Ok(Exit::Interrupted);
        };
        let after = tokio::select! {
            biased;
            _ = interrupt.next() => return Ok(Exit::Interrupted),
            after = self.finish(&ui, &client, &shared, loaded, &tally) => after,
        };
        let (report, failed) = after;
        ui.show(&report, || report.text(ui.columns()), || report.total.ops_per_s.to_string())?;
        let any_completed = shared.live.completed.load(Ordering::Relaxed) > 0;
        match failed {
            Some(failure) => Err(failure.after_changes()),
            None => exit_status(&ui, &report, &tally, &shared, has_written || any_completed),
        }
    }

    /// Connects and loads the keys that the workload needs.
    async fn prepare(&self, ui: &Ui, global: &Global) -> Result<Setup, Failure> {
        let mut keys = KeySpace::new(self.prefix.as_bytes())?;
        let mut clients = Vec::new();
        for _ in 0..self.connections {
            clients.push(session::connect(global).await?);
        }
        let rng = Rng::system();
        let (run, values) = (rng.number() as u32, self.values(&rng));
        let (loaded, has_written) = match self.check {
            // Use fresh keys, so that their entire history is known.
            true => {
                keys = keys.nested(&format!("check-{run:08x}/"))?;
                (0, false)
            }
            false => self.load(ui, &clients[0], &keys, &values, run).await?,
        };
        preconnect(&clients, &keys).await;
        ui.note(&self.describe_placement(&clients[0], &keys));
        Ok(Setup { clients, keys, values, loaded, has_written, run })
    }

    /// Describes how many shards hold the keys, which strongly affects the results.
    fn describe_placement(&self, client: &Client, keys: &KeySpace) -> String {
        let prefix = escape::short(keys.prefix(), 40);
        let all = match self.workload.has(OpKind::Transfer) {
            true => {
                KeyRange::new(keys.range(KeyFamily::Accounts).start, keys.range(KeyFamily::OtherAccounts).end)
            }
            false => keys.range(KeyFamily::Values),
        };
        let shards = split_by_shard(client, &all).len();
        if shards == 1 && self.workload.has(OpKind::Transfer) {
            let shard =
                client.map().route(&all.start).map_or_else(String::new, |route| route.shard.to_string());
            return format!(
                "all accounts are in one shard; to use two: nomad shard split {shard} --at {prefix}k"
            );
        }
        let keys = counted(self.keys, "key", "keys");
        format!("{keys} under {prefix}, in {}", counted(shards, "shard", "shards"))
    }

    /// Loads the keys if the workload needs them and they are missing. Returns the number of loaded keys, and
    /// whether this call wrote anything.
    async fn load(
        &self,
        ui: &Ui,
        client: &Client,
        keys: &KeySpace,
        values: &ValueGenerator,
        run: u32,
    ) -> Result<(u64, bool), Failure> {
        let wanted = self.marker(self.keys);
        let found = LoadMarker::read(client, keys).await?;
        let fits = |found: &LoadMarker| found.has_values_of(&wanted);
        if let Some(marker) = found.filter(|found| fits(found) && found.keys >= wanted.keys) {
            return Ok((marker.keys, false));
        }
        if self.load_only || self.workload.needs_keys() || self.workload.has(OpKind::Insert) {
            load(ui, client, keys, values, run, wanted).await?;
            return Ok((wanted.keys, true));
        }
        match found {
            // This run writes values of a different kind than the marker records.
            Some(marker) if !fits(&marker) && self.workload.has(OpKind::Put) => {
                LoadMarker::delete(client, keys).await.map(|()| (0, true))
            }
            found => Ok((found.map_or(0, |marker| marker.keys), false)),
        }
    }

    pub(super) fn run_state(
        &self,
        keys: &KeySpace,
        values: ValueGenerator,
        loaded: u64,
        run: u32,
    ) -> RunState {
        RunState {
            workload: self.workload,
            keys: keys.clone(),
            key_count: self.keys,
            values,
            inserts: InsertFrontier::new(loaded.max(self.keys)),
            loaded: loaded >= self.keys,
            pacer: Pacer::start(self.warm_up, self.seconds, self.rate),
            read_options: ReadOptions { consistency: self.consistency.into(), at: None },
            scan_length: self.scan_length,
            ledger: self.has_ledger().then(Ledger::default),
            history: self.check.then(|| History::new(run)),
            available: None,
            run,
            live: LiveCounters::default(),
            skewed: self.zipf.map(|theta| ExactZipfian::new(self.keys, theta)),
        }
    }

    /// Records inserted keys in the marker, runs the requested checks, and builds the report. The report is
    /// returned even if one of these steps fails.
    async fn finish(
        &self,
        ui: &Ui,
        client: &Client,
        shared: &Arc<RunState>,
        loaded: u64,
        tally: &Tally,
    ) -> (BenchReport, Option<Failure>) {
        let mut report = BenchReport::new(self.config(), shared.pacer.measured().as_secs_f64(), tally);
        report.cut_short = shared.pacer.stopped_early();
        report.not_begun = self.rate.map(|_| shared.pacer.not_started());
        let mut failed = None;
        let marker = self.marker(shared.inserts.existing());
        if self.workload.has(OpKind::Insert) && marker.keys > loaded {
            failed = marker.write(client, &shared.keys).await.err();
        }
        if let Some(ledger) =
            shared.ledger.as_ref().filter(|_| self.verify && !self.workload.has(OpKind::Transfer))
        {
            let incorrect = shared.live.wrong();
            let verified = verify(ui, client, &shared.keys, ledger, shared.run, loaded, incorrect).await;
            match verified {
                Ok(verified) => report.verified = Some(verified),
                Err(failure) => failed = Some(failure),
            }
        }
        if self.workload.has(OpKind::Transfer) {
            match total_balance(client, &shared.keys).await {
                Ok(balance) => report.balance = Some(balance),
                Err(failure) => failed = Some(failure),
            }
        }
        report.available = shared.available.as_ref().map(AvailableWrites::report);
        if let Some(available) = shared.available.as_ref().filter(|_| self.check) {
            match available.check(client, &shared.keys).await {
                Ok(checked) => {
                    failed = failed.or(checked.first_wrong.clone().map(|wrong| {
                        Failure::new(Exit::Damaged, "a counter does not match its increments")
                            .because(wrong)
                            .hint("nomad outbox ls; leave the cluster unchanged for investigation")
                    }));
                    report.available = Some(checked);
                }
                Err(failure) => failed = Some(failure),
            }
        }
        if shared.history.is_some() {
            let (state, checker_ui) = (Arc::clone(shared), ui.clone());
            let checked =
                Exec::Threads.blocking(move || state.history.as_ref().map(|all| all.check(&checker_ui)));
            report.checked = checked.await;
            let clean = |checked: &CheckResult| checked.wrong == 0 && checked.undecided == 0;
            if failed.is_none() && report.checked.as_ref().is_some_and(clean) {
                failed = delete_keys(client, &shared.keys, self.keys).await.err();
            }
        }
        (report, failed)
    }
}

/// Deletes the keys of a run with `--check`.
async fn delete_keys(client: &Client, keys: &KeySpace, count: u64) -> Result<(), Failure> {
    let what = || "cannot delete the keys used by --check".to_owned();
    let mut batcher = client.batcher();
    for family in [KeyFamily::Values, KeyFamily::Numbers] {
        for number in 0..count {
            let key = keys.key(family, number);
            batcher.push(BatchOperation::Delete { key }).await.or_fail(what)?;
        }
    }
    batcher.finish().await.or_fail(what)?;
    Ok(())
}

/// Runs the clients and merges their tallies. Returns `None` if interrupted twice.
pub(super) async fn measure<W: Future<Output = Tally> + Send + 'static>(
    ui: &Ui,
    shared: &Arc<RunState>,
    clients: Vec<W>,
    interrupt: &mut Signals,
) -> Option<Tally> {
    let pacing = Arc::clone(shared);
    let pacer =
        Exec::Threads.spawn(async move { Exec::Threads.blocking(move || pacing.pacer.release()).await });
    let workers: Vec<_> = clients.into_iter().map(|client| Exec::Threads.spawn(client)).collect();
    let mut finished = std::pin::pin!(join_all(workers));
    let mut line = StatusLine::start(ui, shared);
    let mut ticker = tokio::time::interval(PROGRESS_INTERVAL);
    let mut interrupted = false;
    let tallies = loop {
        tokio::select! {
            biased;
            _ = interrupt.next() => {
                if std::mem::replace(&mut interrupted, true) {
                    line.finish();
                    return None;
                }
                shared.pacer.stop();
            }
            tallies = &mut finished => break tallies,
            _ = ticker.tick() => line.update(shared),
        }
    };
    line.finish();
    // The pacer stops when the run ends.
    let _ = pacer.await;
    let mut tally = Tally::default();
    for worker_tally in tallies {
        tally.merge(worker_tally.expect("a panic in a client aborts the process"));
    }
    Some(tally)
}

/// Determines the command's result after the report is printed. `changed` is true if something was definitely
/// written, including before the measurement.
pub(super) fn exit_status(
    ui: &Ui,
    report: &BenchReport,
    tally: &Tally,
    shared: &RunState,
    changed: bool,
) -> CommandResult {
    let (errors, unknown) = (report.total.errors, report.total.unknown);
    if let Some(verified) = report.verified.as_ref().filter(|verified| verified.wrong > 0) {
        let what = format!(
            "{} not match the acknowledged writes",
            counted(verified.wrong, "key or response does", "keys or responses do")
        );
        let failure = Failure::new(Exit::Damaged, what)
            .hint("nomad status; leave the cluster unchanged for investigation");
        return Err(failure.because(verified.first_wrong.clone().unwrap_or_default()));
    }
    if let Some(balance) = report.balance.filter(|balance| *balance != 0) {
        let failure =
            Failure::new(Exit::Damaged, format!("the account balances sum to {balance} instead of 0"));
        let because = "transfers must preserve the total, unless another client writes to the accounts";
        return Err(failure
            .because(because)
            .hint("nomad status; leave the cluster unchanged for investigation"));
    }
    if let Some(checked) = report.checked.as_ref().filter(|checked| checked.wrong > 0) {
        let what = format!("{} not linearizable", counted(checked.wrong, "key is", "keys are"));
        let failure = Failure::new(Exit::Damaged, what).hint(format!(
            "nomad range --prefix {}; leave the cluster unchanged for investigation",
            escape::short(shared.keys.prefix(), 60)
        ));
        return Err(failure.because(checked.first_wrong.clone().unwrap_or_default()));
    }
    if let Some(checked) = report.checked.as_ref().filter(|checked| checked.undecided > 0) {
        let what = format!("{} could not be checked", counted(checked.undecided, "key", "keys"));
        return Err(Failure::new(Exit::No, what).hint("use a larger --keys or a smaller --seconds"));
    }
    if let Some(error) = tally.first_error() {
        let first = error.because.join(": ");
        if report.total.ops == 0 {
            let failure = Failure::new(error.exit, "no operation completed");
            let failure = Failure { because: error.because.clone(), ..failure };
            return Err(if changed || unknown > 0 { failure.after_changes() } else { failure });
        }
        let (errors, unknown) = (counted(errors, "operation", "operations"), counted(unknown, "has", "have"));
        ui.warn(&format!("{errors} failed and {unknown} an unknown outcome; for example: {first}"));
    }
    match report.cut_short {
        true if shared.is_full() => {
            ui.warn("the run stopped early: it reached the limit on recorded operations");
            Ok(Exit::Done)
        }
        true => Ok(Exit::Interrupted),
        false => Ok(Exit::Done),
    }
}

/// Opens every connection and discovers every leader before timing starts, so that handshakes are not
/// measured. Errors are ignored here, because the run reports them.
async fn preconnect(clients: &[Client], keys: &KeySpace) {
    for client in clients {
        let probe = |part: KeyRange| async move { drop(client.get(part.start.name()).await) };
        stream::iter(shard_ranges(client, keys)).for_each_concurrent(PRECONNECT_CONCURRENCY, probe).await;
    }
}

/// Splits the range of the value keys at shard boundaries.
fn shard_ranges(client: &Client, keys: &KeySpace) -> Vec<KeyRange> {
    split_by_shard(client, &keys.range(KeyFamily::Values))
}

fn split_by_shard(client: &Client, all: &KeyRange) -> Vec<KeyRange> {
    let map = client.map();
    let ranges = map.shards().map(|route| route.range.intersection(all));
    ranges.filter(|part| !part.is_empty()).collect()
}
