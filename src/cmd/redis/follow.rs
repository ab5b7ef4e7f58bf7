//! `nomad redis import --follow` and `--finish`: shows the state and the lag, and waits for the request to switch.

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nodenomad_model::wording::counted;
use nodenomad_redis::import::{FollowOptions, FollowState, FollowStatus, Import, ImportError, Server};
use nodenomad_view::escape;
use rustix::process::Signal;
use serde::Serialize;
use tokio::time::Instant;

use super::failures::describe;
use crate::input::keypress::KeypressReader;
use crate::input::signals::Signals;
use crate::output::exit::Exit;
use crate::output::failure::CommandResult;
use crate::output::format;
use crate::output::interruption::InterruptionNotice;
use crate::output::ui::{self, Format, Ui};

/// An unchanged state is shown this often as text, and (below) as a line of JSON.
const TEXT_INTERVAL: Duration = Duration::from_secs(5);
const JSON_INTERVAL: Duration = Duration::from_secs(1);

const UNKNOWN_STATE: &str = "the import has not switched; rerun it to continue";
const LOADING: &str = "the copy is incomplete; --follow loads it again";
const FOLLOWING: &str = "not switched, and no key expires; --follow resumes, --finish switches";
const STOPPED: &str = "not switched; --finish --force switches without that change and all later ones";
const SWITCHED: &str = "switched, but some keys do not expire yet; --finish completes that";

#[derive(Serialize)]
struct StatusLine {
    state: &'static str,
    keys: u64,
    commands: u64,
    lag_bytes: u64,
    lag_ms: Option<u64>,
}

impl StatusLine {
    fn new(status: &FollowStatus) -> StatusLine {
        let state = match status.state {
            FollowState::Connecting => "connecting",
            FollowState::Loading => "loading",
            FollowState::CatchingUp => "catching_up",
            FollowState::CaughtUp => "caught_up",
            FollowState::Switching => "switching",
            FollowState::Switched => "switched",
        };
        let lag_ms = status.lag.map(|lag| lag.as_millis() as u64);
        StatusLine {
            state,
            keys: status.keys,
            commands: status.commands,
            lag_bytes: status.lag_bytes,
            lag_ms,
        }
    }
}

struct Display<'a> {
    ui: &'a Ui,
    /// Describes the state of the copy.
    notice: InterruptionNotice<'a>,
    /// The last state that was shown, and when.
    shown: Option<(FollowState, Instant)>,
    /// Shown when the copy has caught up for the first time.
    instruction: Option<String>,
}

pub async fn run(ui: &Ui, import: &Import, server: &Server, options: FollowOptions) -> CommandResult {
    let mut signals = Signals::stop()?.and(&[Signal::USR1])?;
    let mut keys = KeypressReader::open();
    let is_switch_requested = AtomicBool::new(options.must_resume);
    let request =
        if keys.is_some() { "press s".to_owned() } else { format!("run: kill -USR1 {}", std::process::id()) };
    let mut display = Display {
        ui,
        notice: InterruptionNotice::new(ui, UNKNOWN_STATE),
        shown: None,
        instruction: Some(format!("it is safe to switch: stop the source's writers, then {request}")),
    };
    let result = {
        let mut show = |status: &FollowStatus| display.show(status);
        tokio::select! {
            biased;
            () = await_stop(&mut signals, &mut keys, &is_switch_requested) => return Ok(Exit::Interrupted),
            result = import.follow(server, options, &is_switch_requested, &mut show) => result,
        }
    };
    let state = display.notice.text.take().filter(|_| !import.effects.is_empty());
    let status = result.map_err(|error| {
        let failure = describe(&error, &server.address);
        // The checkpoint is no longer the one that this run wrote.
        let state =
            state.filter(|_| !matches!(error, ImportError::Superseded | ImportError::CheckpointDeleted));
        let is_stuck = matches!(
            error,
            ImportError::Command { .. } | ImportError::Key { .. } | ImportError::Write { .. }
        );
        let state = state.map(|state| if is_stuck && state == FOLLOWING { STOPPED } else { state });
        state.into_iter().fold(failure, |failure, state| failure.because(state).after_changes())
    })?;
    let finished = StatusLine { state: "finished", ..StatusLine::new(&status) };
    let text = || "finished: all expiry times are in effect".to_owned();
    ui.after_write().show(&finished, text, || finished.state.to_owned())?;
    Ok(Exit::Done)
}

/// Returns when a signal stops the command. Until then, records a request to switch.
async fn await_stop(
    signals: &mut Signals,
    keys: &mut Option<KeypressReader>,
    is_switch_requested: &AtomicBool,
) {
    loop {
        let keypress = async {
            match keys.as_mut() {
                Some(keys) => keys.next().await,
                None => pending().await,
            }
        };
        let is_request = tokio::select! {
            biased;
            signal = signals.next() => if signal == Signal::USR1 { true } else { return },
            key = keypress => key == 's',
        };
        is_switch_requested.fetch_or(is_request, Ordering::Relaxed);
    }
}

impl Display<'_> {
    fn show(&mut self, status: &FollowStatus) {
        match status.state {
            FollowState::Connecting => {}
            FollowState::Loading => self.notice.text = Some(LOADING),
            FollowState::Switched => self.notice.text = Some(SWITCHED),
            _ => self.notice.text = Some(FOLLOWING),
        }
        let is_jsonl = self.ui.format() == Some(Format::Jsonl);
        let interval = if is_jsonl { JSON_INTERVAL } else { TEXT_INTERVAL };
        if self.shown.is_some_and(|(state, at)| state == status.state && at.elapsed() < interval) {
            return;
        }
        self.shown = Some((status.state, Instant::now()));
        if let Some(why) = &status.interruption {
            self.ui.warn(&format!("connecting again: {}", escape::cell(why.as_bytes())));
        }
        // A closed pipe must not stop the import. The final result reports it.
        if is_jsonl {
            _ = self.ui.line(&ui::json(&StatusLine::new(status), false));
        } else if status.state == FollowState::Switched && !self.ui.is_json() {
            _ = self.ui.line("switched: clients can write to this cluster now");
        } else if let Some(text) = progress_text(status) {
            self.ui.note(&text);
        }
        if let Some(text) = self.instruction.take_if(|_| status.state == FollowState::CaughtUp) {
            self.ui.note(&text);
        }
    }
}

fn progress_text(status: &FollowStatus) -> Option<String> {
    let age = status.lag.map(|lag| format!(", at most {}", format::format_duration(lag.as_millis() as u64)));
    let lag = format!("lag {}{}", format::size(status.lag_bytes), age.unwrap_or_default());
    let commands = counted(status.commands, "command", "commands");
    match status.state {
        FollowState::Connecting | FollowState::Switched => None,
        FollowState::Loading => Some(format!("loading: {}", counted(status.keys, "key", "keys"))),
        FollowState::CatchingUp => Some(format!("catching up: {lag}; {commands} applied")),
        FollowState::CaughtUp => Some(format!("caught up: {lag}; {commands} applied")),
        FollowState::Switching => Some(format!("switching once the source's clients stop writing: {lag}")),
    }
}
