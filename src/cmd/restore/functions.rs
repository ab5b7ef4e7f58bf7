//! A last step of `nomad restore`: stores the backup's Redis function libraries.

use crate::output::failure::{Failure, OrFail};
use crate::output::ui::Ui;
use nodenomad_backup::functions::RestoredFunctions;
use nodenomad_backup::manifest::Manifest;
use nodenomad_backup::restore::{KeyMapping, RestoreJob};

/// Libraries belong to no prefix, so only a restore of all keys includes them.
pub async fn restore(ui: &Ui, job: &RestoreJob, manifest: &Manifest) -> Result<(), Failure> {
    if manifest.functions.is_empty() || !matches!(job.mapping, KeyMapping::All) {
        return Ok(());
    }
    let restored = manifest.functions.restore(&job.client).await;
    let restored = restored.or_fail(|| "the keys are restored, but the Redis functions are not".to_owned());
    let hint = "the same command with --overwrite, as a user with the config permission";
    match restored.map_err(|failure| failure.after_changes().hint(hint))? {
        RestoredFunctions::Applied => ui.note("restored the Redis function libraries"),
        RestoredFunctions::Kept => ui.warn(
            "the cluster's Redis function libraries differ from the backup's, and stay as they are; to replace them, \
             run FUNCTION FLUSH and restore again with --overwrite",
        ),
    }
    Ok(())
}
