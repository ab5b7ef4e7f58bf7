//! `--watch`: an answer that is asked for again and again.
//!
//! Promises: on a terminal it stays in its place and within its size, and what fails meanwhile is told and
//! tried again; elsewhere one follows the other, until one fails. Does not: know what is asked.

use std::time::Duration;

use crossterm::cursor::MoveToPreviousLine;
use crossterm::terminal::{Clear, ClearType};
use tokio::time::MissedTickBehavior;

use crate::fail::{Answer, Failure};
use crate::spell;
use crate::ui::Ui;

/// How often, unless told.
const EVERY: &str = "2s";

/// Whether, and how often.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Watch {
    /// Show it again every 2 s, or as often as given, until ctrl-C
    #[arg(short, long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = EVERY,
          value_parser = spell::duration)]
    watch: Option<Duration>,
}

impl Watch {
    /// Asks `once`, or for ever.
    pub async fn show(self, ui: &Ui, once: impl AsyncFn(&Ui) -> Answer) -> Answer {
        let Some(every) = self.watch else { return once(ui).await };
        let mut ticks = tokio::time::interval(every);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut shown = Shown::default();
        loop {
            ticks.tick().await;
            if !ui.stdout_is_terminal() {
                once(ui).await?;
                continue;
            }
            let kept = ui.keeping();
            let text = match once(&kept).await {
                Ok(_) => kept.kept(),
                Err(failure) if shown.lines == 0 => return Err(failure),
                Err(failure) => failure.render(str::to_owned),
            };
            shown.replace(ui, &text)?;
        }
    }
}

/// What stands on the terminal.
#[derive(Default)]
struct Shown {
    lines: u16,
}

impl Shown {
    fn replace(&mut self, ui: &Ui, text: &str) -> Result<(), Failure> {
        // What is larger than the terminal would scroll away and could not be replaced.
        let (columns, rows) = crossterm::terminal::size().unwrap_or((80, 24));
        let fits = |line: &str| line.chars().take(columns.into()).collect::<String>();
        let lines: Vec<String> = text.lines().take(usize::from(rows).saturating_sub(1)).map(fits).collect();
        let back = match self.lines {
            0 => String::new(),
            lines => format!("{}{}", MoveToPreviousLine(lines), Clear(ClearType::FromCursorDown)),
        };
        self.lines = lines.len() as u16;
        ui.bytes(format!("{back}{}\n", lines.join("\n")).as_bytes())
    }
}
