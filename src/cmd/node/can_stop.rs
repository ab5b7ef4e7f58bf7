//! `nomad node can-stop`: prints whether nodes can stop, and otherwise which shards need them.

use crate::cluster::node_arg::NodeArg;
use crate::input::signals::Signals;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::table;
use crate::output::ui::Ui;
use nodenomad_admin::Outcome;
use nodenomad_admin::can_stop::{Verdict, check};
use nodenomad_client::Client;
use nodenomad_view::can_stop::{REPEAT_INTERVAL, causes};

#[derive(Debug, clap::Args)]
pub struct CanStop {
    /// IDs, names or addresses of the nodes that would stop together, as shown by `node ls`
    #[arg(required = true, value_name = "ID")]
    ids: Vec<NodeArg>,
    /// Repeat the check until it passes
    #[arg(long)]
    wait: bool,
}

impl CanStop {
    pub async fn run(self, ui: &Ui, client: &Client) -> CommandResult {
        let mut interrupt = Signals::interrupt()?;
        let outcome = tokio::select! {
            biased;
            _ = interrupt.next() => return Ok(Exit::Interrupted),
            outcome = Box::pin(self.decide(ui, client)) => outcome?,
        };
        let verdict = &outcome.result;
        ui.warn_all(&outcome.warnings);
        ui.show(verdict, || render(ui, &outcome), || verdict.can_stop.to_string())?;
        if verdict.can_stop {
            return Ok(Exit::Done);
        }
        if !ui.is_json() {
            ui.note("to wait for a safe moment, add --wait; to find a fault, run nomad doctor");
        }
        Ok(Exit::No)
    }

    async fn decide(&self, ui: &Ui, client: &Client) -> Result<Outcome<Verdict>, Failure> {
        let ids = NodeArg::ids(&self.ids, client).await?;
        let mut noted = String::new();
        loop {
            let outcome = check(client, &ids).await?;
            if outcome.result.can_stop || !self.wait {
                return Ok(outcome);
            }
            let text = render(ui, &outcome);
            if text != noted {
                ui.note(text.trim_end());
                noted = text;
            }
            tokio::time::sleep(REPEAT_INTERVAL).await;
        }
    }
}

fn render(ui: &Ui, outcome: &Outcome<Verdict>) -> String {
    let mut lines = vec![outcome.summary.clone()];
    lines.extend(causes(&outcome.result.shards));
    table::paragraphs(ui.columns(), &lines)
}
