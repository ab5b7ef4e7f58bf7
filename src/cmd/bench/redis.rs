//! `nomad bench redis`: a benchmark over the Redis protocol, with one connection per client, as applications
//! use it.
//!
//! It measures a node's Redis gateway, or a Redis server for comparison, with the same keys, values and
//! timing as the other workloads. Every value read is validated. A SET without a reply counts as an unknown
//! outcome. Commands are never retried.

use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use nodenomad_client::private_file;
use nodenomad_model::wording;
use nodenomad_net::identity::pem;
use nodenomad_net::rng::Rng;
use nodenomad_net::tls;
use nodenomad_redis::import::resp_client::{RespClient, RespClientError, RespValue, encode_command};
use rustls::ClientConfig;

use crate::bench::key_chooser::KeyChooser;
use crate::bench::keys::{KeyFamily, KeySpace};
use crate::bench::load::LoadMarker;
use crate::bench::options::Bench;
use crate::bench::report::BenchReport;
use crate::bench::run::{exit_status, measure};
use crate::bench::tally::{OpOutcome, OperationError, Tally};
use crate::bench::value::{self, LOADER, ValueGenerator, WriteId};
use crate::bench::worker::RunState;
use crate::bench::workload::OpKind;
use crate::cluster::global::Global;
use crate::input::secret_input::SecretReader;
use crate::input::signals::Signals;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::format;
use crate::output::progress::{Progress, Unit};
use crate::output::ui::Ui;

/// Number of connections that load keys. Each pipelines `LOAD_PIPELINE_DEPTH` commands.
const LOADERS: usize = 16;
const LOAD_PIPELINE_DEPTH: u64 = 64;
/// Maximum number of connections opened concurrently.
const CONNECT_CONCURRENCY: usize = 64;
/// Delay after a failed operation, to avoid flooding an unavailable server.
const FAILURE_BACKOFF: Duration = Duration::from_millis(10);

/// The server's address and the credentials for it.
struct RedisTarget {
    address: String,
    tls: Option<Arc<ClientConfig>>,
    /// User and password.
    user: Option<(String, String)>,
}

/// One benchmark client.
struct RedisWorker {
    target: Arc<RedisTarget>,
    shared: Arc<RunState>,
    connection: Option<RespClient>,
    rng: Rng,
    chooser: KeyChooser,
    origin: WriteId,
    pipeline: u64,
    reads: u64,
}

impl RedisTarget {
    async fn connect(&self) -> Result<RespClient, RespClientError> {
        let mut connection = RespClient::connect(&self.address, self.tls.clone()).await?;
        if let Some((user, password)) = &self.user {
            connection.authenticate(user, password).await?;
        }
        Ok(connection)
    }
}

impl Bench {
    pub(super) async fn run_redis(self, ui: &Ui, global: &Global, interrupt: &mut Signals) -> CommandResult {
        let target = Arc::new(self.redis_target(global).await?);
        let (keys, rng) = (KeySpace::new(self.prefix.as_bytes())?, Rng::system());
        let (run, values) = (rng.number() as u32, self.values(&rng));
        let has_loaded = tokio::select! {
            biased;
            _ = interrupt.next() => return Ok(Exit::Interrupted),
            loaded = self.load_redis(ui, &target, &keys, &values, run) => {
                loaded.map_err(|error| to_failure(&target, &error))?
            }
        };
        if self.load_only {
            return Ok(Exit::Done);
        }
        let opened = stream::iter(0..self.clients).map(|_| target.connect()).buffered(CONNECT_CONCURRENCY);
        let opened: Vec<RespClient> = tokio::select! {
            biased;
            _ = interrupt.next() => return Ok(Exit::Interrupted),
            opened = opened.try_collect() => opened.map_err(|error| to_failure(&target, &error))?,
        };
        let shared = Arc::new(self.run_state(&keys, values, self.keys, run));
        let rng = Rng::from_seed(self.seed);
        let workers = opened.into_iter().enumerate().map(|(writer, connection)| {
            let worker = RedisWorker {
                target: Arc::clone(&target),
                shared: Arc::clone(&shared),
                connection: Some(connection),
                rng: rng.fork(),
                chooser: match &shared.skewed {
                    Some(skewed) => KeyChooser::Skewed(skewed.clone()),
                    None => KeyChooser::new(self.workload.distribution(), self.keys),
                },
                origin: WriteId { run, writer: writer as u16, sequence: 0 },
                pipeline: self.redis.pipeline,
                reads: self.redis.reads,
            };
            worker.run()
        });
        let Some(tally) = measure(ui, &shared, workers.collect(), interrupt).await else {
            return Ok(Exit::Interrupted);
        };
        let mut report = BenchReport::new(self.config(), shared.pacer.measured().as_secs_f64(), &tally);
        report.cut_short = shared.pacer.stopped_early();
        report.not_begun = self.rate.map(|_| shared.pacer.not_started());
        ui.show(&report, || report.text(ui.columns()), || report.total.ops_per_s.to_string())?;
        let any_completed = shared.live.completed.load(Ordering::Relaxed) > 0;
        exit_status(ui, &report, &tally, &shared, has_loaded || any_completed)
    }

    async fn redis_target(&self, global: &Global) -> Result<RedisTarget, Failure> {
        let options = &self.redis;
        let unusable = |error: rustls::Error| {
            Failure::usage("cannot use the CA certificate").caused_by(&error).hint("nomad cert ca")
        };
        let tls = match &options.ca {
            Some(file) => {
                let what = || format!("cannot read {}", file.display());
                let text = private_file::read(file).or_fail(what)?;
                let authorities = pem::certificates(&text)
                    .map_err(|error| Failure::usage(what()).caused_by(&error).hint("nomad cert ca"))?;
                Some(tls::client(&authorities, None).map_err(unusable)?)
            }
            None if options.tls => {
                let identity = global.target()?.context.identity().ok().flatten().ok_or_else(|| {
                    Failure::usage("the context has no certificate").hint("nomad context ls, or --ca FILE")
                })?;
                Some(tls::client(std::slice::from_ref(&identity.ca_der), Some(&identity)).map_err(unusable)?)
            }
            None => None,
        };
        let user = match &options.user {
            Some(user) => {
                let password = SecretReader::from_stdin()
                    .line(&format!("password for {user} at {}", options.at))
                    .await?;
                Some((user.clone(), password))
            }
            None => None,
        };
        Ok(RedisTarget { address: options.at.clone(), tls: tls.map(Arc::new), user })
    }

    /// Loads the keys unless they are already loaded. Returns true if it loaded them.
    async fn load_redis(
        &self,
        ui: &Ui,
        target: &RedisTarget,
        keys: &KeySpace,
        values: &ValueGenerator,
        run: u32,
    ) -> Result<bool, RespClientError> {
        let wanted = self.marker(self.keys);
        let mut first = target.connect().await?;
        let found = first.request(&[Bytes::from_static(b"GET"), keys.marker_key()]).await?;
        let found: Option<LoadMarker> = match found {
            RespValue::Text(text) => serde_json::from_slice(&text).ok(),
            _ => None,
        };
        let is_sufficient = |found: &LoadMarker| found.has_values_of(&wanted) && found.keys >= wanted.keys;
        if found.as_ref().is_some_and(is_sufficient) {
            return Ok(false);
        }
        let mut progress = Progress::start(ui, "loading", Unit::Keys, Some(wanted.keys));
        let share = wanted.keys.div_ceil(LOADERS as u64);
        let shares = (0..LOADERS as u64).map(|n| n * share..((n + 1) * share).min(wanted.keys));
        let counted = AtomicU64::new(0);
        let loading = shares.map(|share| load(target, keys, values, run, share, &counted));
        let mut loading = std::pin::pin!(futures_util::future::try_join_all(loading));
        let mut ticker = tokio::time::interval(Duration::from_millis(100));
        loop {
            tokio::select! {
                biased;
                loaded = &mut loading => break loaded.map(drop)?,
                _ = ticker.tick() => progress.set_position(counted.load(Ordering::Relaxed)),
            }
        }
        let took = progress.finish();
        let text = serde_json::to_vec(&wanted).expect("a struct of integers always serializes");
        first.request(&[Bytes::from_static(b"SET"), keys.marker_key(), text.into()]).await?;
        let rate = (wanted.keys as f64 / took.as_secs_f64().max(0.001)) as u64;
        let (count, rate) = (wording::counted(wanted.keys, "key", "keys"), format::count(rate));
        ui.note(&format!("loaded {count} of {} B at {rate} keys/s", wanted.value_bytes));
        Ok(true)
    }
}

/// Loads the keys in the range `numbers`.
async fn load(
    target: &RedisTarget,
    keys: &KeySpace,
    values: &ValueGenerator,
    run: u32,
    numbers: Range<u64>,
    counted: &AtomicU64,
) -> Result<(), RespClientError> {
    let (mut connection, mut next) = (target.connect().await?, numbers.start);
    while next < numbers.end {
        let (mut commands, until) = (Vec::new(), (next + LOAD_PIPELINE_DEPTH).min(numbers.end));
        for number in next..until {
            let value = values.generate(number, WriteId { run, writer: LOADER, sequence: number });
            encode_command(
                &mut commands,
                &[Bytes::from_static(b"SET"), keys.key(KeyFamily::Values, number), value],
            );
        }
        connection.send(&commands).await?;
        for _ in next..until {
            if let RespValue::Error(error) = connection.reply().await? {
                return Err(RespClientError::Refused(error));
            }
        }
        counted.fetch_add(until - next, Ordering::Relaxed);
        next = until;
    }
    Ok(())
}

fn to_failure(target: &RedisTarget, error: &RespClientError) -> Failure {
    let exit = if matches!(error, RespClientError::Refused(_)) { Exit::Forbidden } else { Exit::Unreachable };
    Failure::new(exit, format!("cannot run the benchmark against {}", target.address))
        .caused_by(error)
        .hint("set --at HOST:PORT to a Redis endpoint; add --tls if it is remote, or --user NAME")
}

impl RedisWorker {
    /// Executes commands until the run ends.
    async fn run(mut self) -> Tally {
        let (mut tally, shared) = (Tally::default(), Arc::clone(&self.shared));
        while let Some(started) = shared.pacer.next().await {
            let commands: Vec<(OpKind, u64)> = (0..self.pipeline).map(|_| self.next_command()).collect();
            let mut has_failed = false;
            for (kind, outcome) in self.execute_pipeline(&commands).await {
                let live = if outcome.is_completed() { &shared.live.completed } else { &shared.live.failed };
                live.fetch_add(1, Ordering::Relaxed);
                has_failed |= !outcome.is_completed();
                if let Some(after) = shared.pacer.measured_after(started) {
                    tally.record(kind, outcome, after, started.elapsed());
                }
            }
            if has_failed && !shared.pacer.is_open_loop() {
                tokio::time::sleep(FAILURE_BACKOFF).await;
            }
        }
        tally
    }

    fn next_command(&mut self) -> (OpKind, u64) {
        let kind = if self.rng.between(0, 100) < self.reads { OpKind::Get } else { OpKind::Put };
        (kind, self.chooser.key(&self.shared.inserts, &self.rng))
    }

    /// Sends all commands, then reads all replies.
    async fn execute_pipeline(&mut self, commands: &[(OpKind, u64)]) -> Vec<(OpKind, OpOutcome)> {
        let mut outcomes = Vec::with_capacity(commands.len());
        if let Err(error) = self.send_and_receive(commands, &mut outcomes).await {
            // The outcome of the commands without a reply is unknown.
            self.connection = None;
            let error = OperationError { exit: Exit::Unreachable, because: vec![error.to_string()] };
            for (kind, _) in &commands[outcomes.len()..] {
                let error = error.clone();
                outcomes.push((
                    *kind,
                    if *kind == OpKind::Put { OpOutcome::Unknown(error) } else { OpOutcome::Failed(error) },
                ));
            }
        }
        outcomes
    }

    async fn send_and_receive(
        &mut self,
        commands: &[(OpKind, u64)],
        outcomes: &mut Vec<(OpKind, OpOutcome)>,
    ) -> Result<(), RespClientError> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.target.connect().await?,
        };
        let mut bytes = Vec::new();
        for (kind, number) in commands {
            let key = self.shared.keys.key(KeyFamily::Values, *number);
            match kind {
                OpKind::Get => encode_command(&mut bytes, &[Bytes::from_static(b"GET"), key]),
                _ => {
                    self.origin.sequence += 1;
                    let value = self.shared.values.generate(*number, self.origin);
                    encode_command(&mut bytes, &[Bytes::from_static(b"SET"), key, value]);
                }
            }
        }
        connection.send(&bytes).await?;
        for (kind, number) in commands {
            outcomes.push((*kind, classify_reply(*kind, *number, connection.reply().await?)));
        }
        self.connection = Some(connection);
        Ok(())
    }
}

/// Converts a reply to an operation outcome.
fn classify_reply(kind: OpKind, number: u64, reply: RespValue) -> OpOutcome {
    let error = |exit, what: String| OperationError { exit, because: vec![what] };
    match (kind, reply) {
        (_, RespValue::Error(text)) if text.starts_with("UNCERTAIN") || text.starts_with("ACCEPTED") => {
            OpOutcome::Unknown(error(Exit::Unknown, text))
        }
        (_, RespValue::Error(text)) => OpOutcome::Failed(error(Exit::Unreachable, text)),
        (OpKind::Get, RespValue::Text(value)) => match value::check(&value, number) {
            Ok(_) => OpOutcome::Done,
            Err(damage) => OpOutcome::incorrect(format!("invalid value in k{number}: {damage}")),
        },
        (OpKind::Get, _) => OpOutcome::incorrect(format!("k{number} is absent, although it was loaded")),
        _ => OpOutcome::Done,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_classified() {
        let text = |text: &str| RespValue::Text(Bytes::from(text.to_owned()));
        assert!(classify_reply(OpKind::Put, 1, text("OK")).is_completed());
        assert!(!classify_reply(OpKind::Get, 1, text("a foreign value")).is_completed());
        assert!(!classify_reply(OpKind::Get, 1, RespValue::Nil).is_completed());
        let value = ValueGenerator::new(64, &Rng::from_seed(1))
            .generate(7, WriteId { run: 1, writer: 0, sequence: 1 });
        assert!(classify_reply(OpKind::Get, 7, RespValue::Text(value)).is_completed());
        let uncertain = RespValue::Error("UNCERTAIN the write may have been done".to_owned());
        assert!(matches!(classify_reply(OpKind::Put, 1, uncertain), OpOutcome::Unknown(_)));
    }
}
