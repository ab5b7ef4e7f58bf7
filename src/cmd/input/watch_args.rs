//! `--watch`: repeats a command's output at an interval.
//!
//! On a terminal, the output is redrawn in place and clipped to the terminal's size, and an error after the
//! first refresh is displayed and retried. Elsewhere, each output is appended until an error occurs. This
//! module does not depend on the command that is repeated.

use std::time::Duration;

use crossterm::cursor::MoveToPreviousLine;
use crossterm::terminal::{Clear, ClearType};
use tokio::time::MissedTickBehavior;

use crate::output::failure::{CommandResult, Failure};
use crate::output::format;
use crate::output::ui::Ui;

/// The default refresh interval.
const INTERVAL_DEFAULT: &str = "2s";

/// The `--watch` option.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct WatchArgs {
    /// Refresh every 2s, or at the given interval, until Ctrl-C
    #[arg(short, long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = INTERVAL_DEFAULT,
          value_parser = format::parse_duration)]
    watch: Option<Duration>,
}

impl WatchArgs {
    /// Calls `show_once` one time, or repeatedly with `--watch`.
    pub async fn show(self, ui: &Ui, show_once: impl AsyncFn(&Ui) -> CommandResult) -> CommandResult {
        let Some(interval) = self.watch else { return show_once(ui).await };
        let mut ticks = tokio::time::interval(interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut drawn = DrawnOutput::default();
        loop {
            ticks.tick().await;
            if !ui.stdout_is_terminal() || ui.is_in_pane() {
                show_once(ui).await?;
                continue;
            }
            let capturing = ui.capturing();
            let result = show_once(&capturing).await;
            let output = capturing.take_captured();
            let text = match result {
                Ok(_) => output,
                Err(failure) if drawn.lines == 0 && output.is_empty() => return Err(failure),
                Err(failure) => format!("{output}{}", failure.render(str::to_owned)),
            };
            drawn.replace(ui, &text)?;
        }
    }
}

/// The output that is currently on the terminal.
#[derive(Default)]
struct DrawnOutput {
    lines: u16,
}

impl DrawnOutput {
    fn replace(&mut self, ui: &Ui, text: &str) -> Result<(), Failure> {
        // Output that exceeds the terminal's size would scroll and could not be redrawn.
        let (columns, rows) = crossterm::terminal::size().unwrap_or((80, 24));
        let clip = |line: &str| line.chars().take(columns.into()).collect::<String>();
        let lines: Vec<String> = text.lines().take(usize::from(rows).saturating_sub(1)).map(clip).collect();
        let erase = match self.lines {
            0 => String::new(),
            lines => format!("{}{}", MoveToPreviousLine(lines), Clear(ClearType::FromCursorDown)),
        };
        self.lines = lines.len() as u16;
        ui.bytes(format!("{erase}{}\n", lines.join("\n")).as_bytes())
    }
}
