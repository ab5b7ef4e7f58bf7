//! `nomad bench redis`: clients that speak Redis' protocol, each on a connection of its own, as programs do.
//!
//! They measure a node's door, or a Redis beside it, by the same keys, values and clock as the other workloads.
//! Promises: a value that was read is checked; a SET whose reply never came is of unknown outcome. Does not: send
//! anything again.

use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use rustls::ClientConfig;
use tokio::signal::unix::Signal;

use crate::bench::choice::Choice;
use crate::bench::keys::{Family, Keys};
use crate::bench::load::Loaded;
use crate::bench::operate::Shared;
use crate::bench::options::Bench;
use crate::bench::report::Report;
use crate::bench::run::{measure, verdict};
use crate::bench::tally::{Ended, OperationError, Tally};
use crate::bench::value::{self, LOADER, Origin, Values};
use crate::bench::workload::Kind;
use crate::exit::Exit;
use crate::fail::{Answer, Failure, OrFail};
use crate::global::Global;
use crate::progress::{Progress, Unit};
use crate::secret::Said;
use crate::ui::Ui;
use crate::{private_file, spell};
use nodenomad_net::chance::Chance;
use nodenomad_net::identity::pem;
use nodenomad_net::tls;
use nodenomad_redis::elsewhere::{Elsewhere, ElsewhereError, Value, write};

/// Connections that load keys, and commands that each sends at once.
const LOADERS: usize = 16;
const LOADED_AT_ONCE: u64 = 64;
/// Connections opened at once.
const OPENED_AT_ONCE: usize = 64;
/// Pause of a client after a failure, so that what is down is not hammered.
const AFTER_FAILURE: Duration = Duration::from_millis(10);

/// Where it is, and as whom.
struct Place {
    address: String,
    tls: Option<Arc<ClientConfig>>,
    /// User and password.
    user: Option<(String, String)>,
}

/// One client.
struct Caller {
    place: Arc<Place>,
    shared: Arc<Shared>,
    connection: Option<Elsewhere>,
    chance: Chance,
    choice: Choice,
    origin: Origin,
    pipeline: u64,
    reads: u64,
}

impl Place {
    async fn connect(&self) -> Result<Elsewhere, ElsewhereError> {
        let mut connection = Elsewhere::connect(&self.address, self.tls.clone()).await?;
        if let Some((user, password)) = &self.user {
            connection.sign_in(user, password).await?;
        }
        Ok(connection)
    }
}

impl Bench {
    pub(super) async fn run_redis(self, ui: &Ui, global: &Global, interrupt: &mut Signal) -> Answer {
        let place = Arc::new(self.place(global).await?);
        let (keys, chance) = (Keys::new(self.prefix.as_bytes())?, Chance::system());
        let (run, values) = (chance.number() as u32, Values::new(self.value_bytes as usize, &chance));
        let has_loaded = tokio::select! {
            biased;
            _ = interrupt.recv() => return Ok(Exit::Interrupted),
            loaded = self.load_redis(ui, &place, &keys, &values, run) => {
                loaded.map_err(|error| failed(&place, &error))?
            }
        };
        if self.load_only {
            return Ok(Exit::Done);
        }
        let opened = stream::iter(0..self.clients).map(|_| place.connect()).buffered(OPENED_AT_ONCE);
        let opened: Vec<Elsewhere> = tokio::select! {
            biased;
            _ = interrupt.recv() => return Ok(Exit::Interrupted),
            opened = opened.try_collect() => opened.map_err(|error| failed(&place, &error))?,
        };
        let shared = Arc::new(self.shared(&keys, values, self.keys, run));
        let chance = Chance::from_seed(self.seed);
        let working = opened.into_iter().enumerate().map(|(writer, connection)| {
            let caller = Caller {
                place: Arc::clone(&place),
                shared: Arc::clone(&shared),
                connection: Some(connection),
                chance: chance.fork(),
                choice: match &shared.skewed {
                    Some(skewed) => Choice::Skewed(skewed.clone()),
                    None => Choice::new(self.workload.distribution(), self.keys),
                },
                origin: Origin { run, writer: writer as u16, sequence: 0 },
                pipeline: self.redis.pipeline,
                reads: self.redis.reads,
            };
            caller.work()
        });
        let Some(tally) = measure(ui, &shared, working.collect(), interrupt).await else {
            return Ok(Exit::Interrupted);
        };
        let mut report = Report::new(self.setting(), shared.pace.measured().as_secs_f64(), &tally);
        report.cut_short = shared.pace.was_cut_short();
        report.not_begun = self.rate.map(|_| shared.pace.not_begun());
        ui.show(&report, || report.text(ui.columns()), || report.total.ops_per_s.to_string())?;
        let answered = shared.live.answered.load(Ordering::Relaxed) > 0;
        verdict(ui, &report, &tally, &shared, has_loaded || answered)
    }

    async fn place(&self, global: &Global) -> Result<Place, Failure> {
        let options = &self.redis;
        let unusable = |error: rustls::Error| {
            Failure::usage("that authority cannot be believed").caused_by(&error).cure("nomad cert ca")
        };
        let tls = match &options.ca {
            Some(file) => {
                let what = || format!("cannot read {}", file.display());
                let text = private_file::read(file).or_fail(what)?;
                let authorities = pem::certificates(&text)
                    .map_err(|error| Failure::usage(what()).caused_by(&error).cure("nomad cert ca"))?;
                Some(tls::client(&authorities, None).map_err(unusable)?)
            }
            None if options.tls => {
                let identity = global.target()?.context.identity().ok().flatten().ok_or_else(|| {
                    Failure::usage("the context has no certificate").cure("nomad context ls, or --ca FILE")
                })?;
                Some(tls::client(std::slice::from_ref(&identity.ca_der), Some(&identity)).map_err(unusable)?)
            }
            None => None,
        };
        let user = match &options.user {
            Some(user) => {
                let password = Said::listen().line(&format!("password of {user} at {}", options.at)).await?;
                Some((user.clone(), password))
            }
            None => None,
        };
        Ok(Place { address: options.at.clone(), tls: tls.map(Arc::new), user })
    }

    /// Writes the keys if they are not there. Returns whether it did.
    async fn load_redis(
        &self,
        ui: &Ui,
        place: &Place,
        keys: &Keys,
        values: &Values,
        run: u32,
    ) -> Result<bool, ElsewhereError> {
        let wanted = Loaded { keys: self.keys, value_bytes: self.value_bytes as usize };
        let mut first = place.connect().await?;
        let found = first.ask(&[Bytes::from_static(b"GET"), keys.marker()]).await?;
        let found: Option<Loaded> = match found {
            Value::Text(text) => serde_json::from_slice(&text).ok(),
            _ => None,
        };
        let is_there = |found: &Loaded| found.value_bytes == wanted.value_bytes && found.keys >= wanted.keys;
        if found.as_ref().is_some_and(is_there) {
            return Ok(false);
        }
        let mut progress = Progress::start(ui, "loading", Unit::Keys, Some(wanted.keys));
        let share = wanted.keys.div_ceil(LOADERS as u64);
        let shares = (0..LOADERS as u64).map(|n| n * share..((n + 1) * share).min(wanted.keys));
        let counted = AtomicU64::new(0);
        let loading = shares.map(|share| load(place, keys, values, run, share, &counted));
        let mut loading = std::pin::pin!(futures_util::future::try_join_all(loading));
        let mut look = tokio::time::interval(Duration::from_millis(100));
        loop {
            tokio::select! {
                biased;
                loaded = &mut loading => break loaded.map(drop)?,
                _ = look.tick() => progress.at(counted.load(Ordering::Relaxed)),
            }
        }
        let took = progress.finish();
        let text = serde_json::to_vec(&wanted).expect("numbers have a text");
        first.ask(&[Bytes::from_static(b"SET"), keys.marker(), text.into()]).await?;
        let rate = (wanted.keys as f64 / took.as_secs_f64().max(0.001)) as u64;
        let (count, rate) = (spell::count(wanted.keys), spell::count(rate));
        ui.note(&format!("loaded {count} keys of {} B, {rate} a second", wanted.value_bytes));
        Ok(true)
    }
}

/// Writes some of the keys.
async fn load(
    place: &Place,
    keys: &Keys,
    values: &Values,
    run: u32,
    numbers: Range<u64>,
    counted: &AtomicU64,
) -> Result<(), ElsewhereError> {
    let (mut connection, mut next) = (place.connect().await?, numbers.start);
    while next < numbers.end {
        let (mut commands, until) = (Vec::new(), (next + LOADED_AT_ONCE).min(numbers.end));
        for number in next..until {
            let value = values.make(number, Origin { run, writer: LOADER, sequence: number });
            write(&mut commands, &[Bytes::from_static(b"SET"), keys.key(Family::Values, number), value]);
        }
        connection.send(&commands).await?;
        for _ in next..until {
            if let Value::Error(error) = connection.reply().await? {
                return Err(ElsewhereError::Refused(error));
            }
        }
        counted.fetch_add(until - next, Ordering::Relaxed);
        next = until;
    }
    Ok(())
}

fn failed(place: &Place, error: &ElsewhereError) -> Failure {
    let exit = if matches!(error, ElsewhereError::Refused(_)) { Exit::Forbidden } else { Exit::Unreachable };
    Failure::new(exit, format!("cannot work at {}", place.address))
        .caused_by(error)
        .cure("--at HOST:PORT where somebody speaks Redis' protocol; --tls from another machine; --user NAME")
}

impl Caller {
    /// Works until the run is over.
    async fn work(mut self) -> Tally {
        let (mut tally, shared) = (Tally::default(), Arc::clone(&self.shared));
        while let Some(begun) = shared.pace.next().await {
            let commands: Vec<(Kind, u64)> = (0..self.pipeline).map(|_| self.draw()).collect();
            let mut has_failed = false;
            for (kind, ended) in self.carry_out(&commands).await {
                let live = if ended.is_answered() { &shared.live.answered } else { &shared.live.failed };
                live.fetch_add(1, Ordering::Relaxed);
                has_failed |= !ended.is_answered();
                if let Some(after) = shared.pace.measured_after(begun) {
                    tally.record(kind, ended, after, begun.elapsed());
                }
            }
            if has_failed && !shared.pace.is_open_loop() {
                tokio::time::sleep(AFTER_FAILURE).await;
            }
        }
        tally
    }

    fn draw(&mut self) -> (Kind, u64) {
        let kind = if self.chance.between(0, 100) < self.reads { Kind::Get } else { Kind::Put };
        (kind, self.choice.key(&self.shared.growth, &self.chance))
    }

    /// Sends all, then takes all replies.
    async fn carry_out(&mut self, commands: &[(Kind, u64)]) -> Vec<(Kind, Ended)> {
        let mut ended = Vec::with_capacity(commands.len());
        if let Err(error) = self.call(commands, &mut ended).await {
            // Nobody knows what became of the others.
            self.connection = None;
            let error = OperationError { exit: Exit::Unreachable, because: vec![error.to_string()] };
            for (kind, _) in &commands[ended.len()..] {
                let error = error.clone();
                ended.push((
                    *kind,
                    if *kind == Kind::Put { Ended::Unknown(error) } else { Ended::Failed(error) },
                ));
            }
        }
        ended
    }

    async fn call(
        &mut self,
        commands: &[(Kind, u64)],
        ended: &mut Vec<(Kind, Ended)>,
    ) -> Result<(), ElsewhereError> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.place.connect().await?,
        };
        let mut bytes = Vec::new();
        for (kind, number) in commands {
            let key = self.shared.keys.key(Family::Values, *number);
            match kind {
                Kind::Get => write(&mut bytes, &[Bytes::from_static(b"GET"), key]),
                _ => {
                    self.origin.sequence += 1;
                    let value = self.shared.values.make(*number, self.origin);
                    write(&mut bytes, &[Bytes::from_static(b"SET"), key, value]);
                }
            }
        }
        connection.send(&bytes).await?;
        for (kind, number) in commands {
            ended.push((*kind, judge(*kind, *number, connection.reply().await?)));
        }
        self.connection = Some(connection);
        Ok(())
    }
}

/// What a reply means.
fn judge(kind: Kind, number: u64, reply: Value) -> Ended {
    let error = |exit, what: String| OperationError { exit, because: vec![what] };
    match (kind, reply) {
        (_, Value::Error(text)) if text.starts_with("UNCERTAIN") => {
            Ended::Unknown(error(Exit::Unknown, text))
        }
        (_, Value::Error(text)) => Ended::Failed(error(Exit::Unreachable, text)),
        (Kind::Get, Value::Text(value)) => match value::check(&value, number) {
            Ok(_) => Ended::Done,
            Err(damage) => Ended::wrong(format!("the value of k{number}: {damage}")),
        },
        (Kind::Get, _) => Ended::wrong(format!("k{number} is absent, although it was loaded")),
        _ => Ended::Done,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_judged() {
        let text = |text: &str| Value::Text(Bytes::from(text.to_owned()));
        assert!(judge(Kind::Put, 1, text("OK")).is_answered());
        assert!(!judge(Kind::Get, 1, text("somebody else's")).is_answered());
        assert!(!judge(Kind::Get, 1, Value::Nothing).is_answered());
        let value = Values::new(64, &Chance::from_seed(1)).make(7, Origin { run: 1, writer: 0, sequence: 1 });
        assert!(judge(Kind::Get, 7, Value::Text(value)).is_answered());
        let uncertain = Value::Error("UNCERTAIN the write may have been done".to_owned());
        assert!(matches!(judge(Kind::Put, 1, uncertain), Ended::Unknown(_)));
    }
}
