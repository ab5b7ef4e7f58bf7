//! `nomad shard scrub`: starts scrubs, waits for them, and turns their results into an exit code.

use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::format;
use crate::output::progress::{Progress, Unit};
use crate::output::ui::Ui;
use nodenomad_admin::scrubs::{self, ScrubResult, ScrubView};
use nodenomad_client::Client;
use nodenomad_model::id::ShardId;
use nodenomad_model::wording::counted;

pub async fn scrub(ui: &Ui, client: &Client, shards: &[ShardId]) -> CommandResult {
    let mut progress = Progress::start(ui, "scrubbing", Unit::Bytes, None);
    let outcome = scrubs::run(client, shards, |bytes| progress.set_position(bytes)).await?;
    drop(progress);
    let header = [">ID", "RESULT", ">REPLICAS", ">VERIFIED"];
    ui.list(&outcome.result, &header, row, |view| format!("{} {}", view.shard, view.result.name()))?;
    let views = ui.warned(outcome);
    let count = |result: ScrubResult| views.iter().filter(|view| view.result == result).count();
    match (count(ScrubResult::Damaged), count(ScrubResult::Unchecked)) {
        (0, 0) => Ok(Exit::Done),
        (0, unchecked) => {
            let what = format!("{} not checked completely", counted(unchecked, "shard was", "shards were"));
            Err(Failure::new(Exit::No, what).hint("nomad doctor; then repeat the scrub"))
        }
        (damaged, _) => {
            let what = format!("the scrub found damage in {}", counted(damaged, "shard", "shards"));
            Err(Failure::new(Exit::Damaged, what)
                .hint("nomad doctor shows whether the cluster can repair it"))
        }
    }
}

fn row(view: &ScrubView) -> Vec<String> {
    vec![
        view.shard.to_string(),
        view.result.name().to_owned(),
        view.replicas.len().to_string(),
        format::size(view.bytes),
    ]
}
