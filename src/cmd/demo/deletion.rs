//! The deletion step: deletes the keys of a prefix with a job, and undoes that job.
//!
//! The verification step later reads these keys back with all others.

use nodenomad_admin::jobs::{self, Deletion, Reversal};
use nodenomad_client::Client;
use nodenomad_model::data::key::KeyRange;

use crate::job::follow::{Follower, JobArgs};
use crate::output::exit::Exit;
use crate::output::failure::Failure;
use crate::output::format;
use crate::output::ui::Ui;

/// A tenth of the loaded keys, in two shards.
pub const PREFIX: &str = "/demo/03";

/// Returns the numbers of deleted and of restored keys.
pub async fn delete_and_undo(ui: &Ui, client: &Client) -> Result<(u64, u64), Failure> {
    let range = KeyRange::with_prefix(PREFIX.as_bytes()).expect("the prefix is short enough");
    let deletion = Deletion::plan(client, range, |_| {}).await?;
    let follower = Follower::new(ui, client, JobArgs::default());
    let deleted = follower.run(async |options| deletion.run(client, options).await).await?;
    let id = deleted.job.as_ref().map(|job| job.id);
    let id = id.ok_or_else(|| Failure::new(Exit::Bug, "the deletion did not run as a job"))?;
    let keys = format::count(deleted.result);
    ui.note(&format!("  {keys} keys are gone; restoring them with: nomad job undo {id}"));
    let undone = Follower::new(ui, client, JobArgs::default())
        .run(async |options| jobs::revert(client, id, Reversal::Undo, false, options).await)
        .await?;
    Ok((deleted.result, undone.result.changed))
}
