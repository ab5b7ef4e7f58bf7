//! Progress reporting for long commands: a bar on a terminal, and periodic plain lines otherwise.
//!
//! Guarantees: all output goes to stderr, and nothing is shown in the first 250 ms or with `--quiet`. Without
//! a terminal, one line is printed every 10 s. Reporting does not slow down the operation.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};
use tokio::time::Instant;

use crate::output::format;
use crate::output::ui::Ui;

/// The delay before progress is first shown.
const INITIAL_DELAY: Duration = Duration::from_millis(250);
/// The age at which a bar first shows a rate. Operations often finish in bursts, which inflate an earlier estimate.
const RATE_DELAY: Duration = Duration::from_secs(1);
/// The interval between plain lines.
const LINE_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of redraws per second.
const REDRAWS_HZ: u8 = 20;

/// The unit in which progress is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    Bytes,
    Keys,
}

impl Unit {
    fn format(self, count: u64) -> String {
        match self {
            Unit::Bytes => format::size(count),
            Unit::Keys => format::count(count),
        }
    }
}

/// The progress of one operation. Dropping it clears the bar.
pub struct Progress {
    ui: Ui,
    label: String,
    unit: Unit,
    total: Option<u64>,
    done: u64,
    started: Instant,
    line_due: Instant,
    rate_due: Instant,
    bar: Option<ProgressBar>,
}

impl Progress {
    /// Starts reporting. Without a total, only a count and a rate are shown.
    pub fn start(ui: &Ui, label: &str, unit: Unit, total: Option<u64>) -> Progress {
        let now = Instant::now();
        Progress {
            ui: ui.clone(),
            label: label.to_owned(),
            unit,
            total: total.filter(|total| *total > 0),
            done: 0,
            started: now,
            line_due: now + LINE_INTERVAL,
            rate_due: now,
            bar: None,
        }
    }

    /// Sets the total amount completed so far.
    pub fn set_position(&mut self, done: u64) {
        self.done = done;
        if self.ui.is_quiet() {
            return;
        }
        if !self.ui.stderr_is_terminal() {
            if Instant::now() >= self.line_due {
                self.line_due = Instant::now() + LINE_INTERVAL;
                self.ui.note(&self.text());
            }
            return;
        }
        if self.bar.is_none() && self.started.elapsed() >= INITIAL_DELAY {
            self.bar = Some(self.draw());
            self.rate_due = Instant::now() + RATE_DELAY;
        }
        if let Some(bar) = &self.bar {
            bar.set_position(done);
            let format = |count| self.unit.format(count);
            let left = self.total.map(|_| bar.eta());
            let total = self.total.map(format);
            bar.set_message(match Instant::now() < self.rate_due {
                true => amount(&format(done), total.as_deref()),
                false => message(&format(done), total.as_deref(), &format(bar.per_sec() as u64), left),
            });
        }
    }

    /// Clears the bar and returns the elapsed time. The caller prints the result.
    pub fn finish(self) -> Duration {
        self.started.elapsed()
    }

    /// Formats a plain line with the label, the amount completed and the rate.
    fn text(&self) -> String {
        let per_s = self.done as f64 / self.started.elapsed().as_secs_f64().max(0.001);
        let share = self.total.map_or(String::new(), |total| format!(" ({}%)", self.done * 100 / total));
        let (done, rate) = (self.unit.format(self.done), self.unit.format(per_s as u64));
        let what = if self.unit == Unit::Keys { " keys" } else { "" };
        format!("{}: {done}{what}{share}, {rate}/s", self.label)
    }

    fn draw(&self) -> ProgressBar {
        let target = ProgressDrawTarget::stderr_with_hz(REDRAWS_HZ);
        let label = if self.total.is_some() { LabelPosition::Beside } else { LabelPosition::Alone };
        let bar = ProgressBar::with_draw_target(self.total, target).with_style(style(label));
        let bar = bar.with_finish(ProgressFinish::AndClear);
        let bar =
            bar.with_prefix(self.label.clone()).with_position(self.done).with_elapsed(self.started.elapsed());
        // Otherwise the rate would count the progress so far as if it had taken no time.
        bar.tick();
        bar.reset_eta();
        bar
    }
}

/// The position of a progress bar's label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LabelPosition {
    /// Before the bar, on the same line.
    Beside,
    /// On a line of its own.
    Above,
    /// The total is unknown, so there is a spinner instead of a bar.
    Alone,
}

/// The progress bar style that all commands share: a label (the bar's prefix), the bar, and text from
/// [`message`].
pub fn style(label: LabelPosition) -> ProgressStyle {
    let template = match label {
        LabelPosition::Beside => "{prefix} {wide_bar} {msg}",
        LabelPosition::Above => "{prefix}\n{wide_bar} {msg}",
        LabelPosition::Alone => "{prefix} {spinner} {msg}",
    };
    ProgressStyle::with_template(template).expect("the template is well-formed")
}

/// Formats the amount completed, the rate and the estimated time remaining.
pub fn message(done: &str, total: Option<&str>, per_s: &str, left: Option<Duration>) -> String {
    let left = left
        .map_or(String::new(), |left| format!("  {} left", format::format_duration(left.as_secs() * 1000)));
    format!("{}  {per_s}/s{left}", amount(done, total))
}

fn amount(done: &str, total: Option<&str>) -> String {
    total.map_or_else(|| done.to_owned(), |total| format!("{done} of {total}"))
}
