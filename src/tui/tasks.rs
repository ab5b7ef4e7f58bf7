//! The work that the monitor has handed to its host. Results arrive as events, so no key press waits for them.

use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, FuturesUnordered, LocalBoxStream};
use futures_util::{FutureExt, StreamExt};

use super::app::{App, Event};
use super::effect::Effect;
use super::host::{Host, Output};
use super::slot::Slot;
use super::transcript;

/// Maximum number of parts of a command's output per frame.
const OUTPUTS_PER_FRAME_MAX: usize = 256;
pub(crate) const BACKGROUND_MAX: usize = 8;
/// A background command's output is cut off after this many bytes. Its error is always kept.
const REPORT_MAX_BYTES: usize = 4096;
const READ_ONLY: &str =
    "error: this command makes changes, and the monitor is read-only\n  try: nomad top --allow-changes";

pub struct Tasks<'a> {
    host: &'a dyn Host,
    foreground: LocalBoxStream<'static, Event>,
    completion: Slot<String, Event>,
    background: FuturesUnordered<LocalBoxFuture<'static, Event>>,
}

impl<'a> Tasks<'a> {
    pub fn new(host: &'a dyn Host) -> Tasks<'a> {
        let foreground = stream::pending().boxed_local();
        Tasks { host, foreground, completion: Slot::empty(), background: FuturesUnordered::new() }
    }

    /// Starts the work for an effect. The effects on the terminal are left to the caller.
    pub fn start(&mut self, effect: Effect, app: &mut App) {
        let columns = transcript::columns(app.size);
        match effect {
            Effect::Run(line) => {
                let outputs = match !app.options.allows_changes && self.host.is_change(&line) {
                    true => stream::iter([Output::Error(READ_ONLY.to_owned())]).boxed_local(),
                    false => self.host.run(&line, columns),
                };
                let events = outputs.ready_chunks(OUTPUTS_PER_FRAME_MAX).map(Event::Output);
                self.foreground = events.chain(stream::iter([Event::Ended])).fuse().boxed_local();
            }
            Effect::Cancel => self.foreground = stream::pending().boxed_local(),
            // If each Tab started over, a repeated Tab would never get a result from a slow cluster.
            Effect::Complete(line) => self.completion.sync(Some(&line), |line| {
                self.host.complete(&line).map(move |found| Event::Completed(line, found))
            }),
            Effect::Execute(_) | Effect::Node(_) if self.background.len() >= BACKGROUND_MAX => {
                app.show_note(format!(
                    "Nothing was started, because {BACKGROUND_MAX} operations are still running."
                ));
            }
            Effect::Execute(line) => {
                let result = collect(self.host.run(&line, columns));
                self.background.push(result.map(move |result| Event::Executed(line, result)).boxed_local());
            }
            Effect::Node(control) => {
                if let Some(cluster) = self.host.local_cluster() {
                    self.background.push(cluster.control(control).map(Event::AdminResult).boxed_local());
                }
            }
            Effect::Quit | Effect::Copy(_) | Effect::Edit(_) => {}
        }
    }

    /// Waits for the next result. This method is cancel-safe.
    pub async fn next(&mut self) -> Event {
        tokio::select! {
            biased;
            event = self.completion.response() => event,
            Some(event) = self.background.next() => event,
            Some(event) = self.foreground.next() => event,
        }
    }
}

async fn collect(mut outputs: LocalBoxStream<'static, Output>) -> Result<String, String> {
    let mut report = String::new();
    while let Some(output) = outputs.next().await {
        match output {
            Output::Text(text) if report.len() < REPORT_MAX_BYTES => report.extend([text.trim_end(), "\n"]),
            Output::Text(_) => {}
            Output::Error(text) => return Err(report + &text),
            // The user has confirmed the operation, but has not seen this question.
            Output::Confirm(question, _) => {
                return Err(format!(
                    "{question}\nTo answer this question, press : and run the command there."
                ));
            }
        }
    }
    Ok(report)
}
