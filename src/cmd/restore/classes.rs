//! Tells the user how data classes affect a restore, and restores the classes that a backup has.

use crate::output::ui::Ui;
use nodenomad_backup::manifest::Manifest;
use nodenomad_backup::restore::RestoreJob;
use nodenomad_view::classes::display_prefix;
use nodenomad_view::escape;

/// Warns of classes in the cluster that would give restored keys a TTL that they did not have.
pub fn warn_of_default_ttls(ui: &Ui, job: &RestoreJob) {
    let (classes, Ok(target)) = (job.client.classes(), job.mapping.target()) else { return };
    let mut prefixes: Vec<String> = classes
        .spans_in(&target)
        .filter(|span| span.owner.class.ttl_ms.is_some())
        .map(|span| display_prefix(&span.owner.prefix))
        .collect();
    prefixes.sort();
    prefixes.dedup();
    if !prefixes.is_empty() {
        ui.warn(&format!(
            "restored keys without a TTL get the TTL of their class under {}",
            prefixes.join(", ")
        ));
    }
}

/// Restores the classes after the keys. A class that is not restored does not fail the restore, because the keys are
/// complete; the user gets the command that sets it.
pub async fn restore(ui: &Ui, job: &RestoreJob, manifest: &Manifest) {
    for (owner, outcome) in job.restore_classes(manifest).await {
        let (prefix, class) = (display_prefix(&owner.prefix), &owner.class);
        match outcome {
            Ok(()) => ui.note(&format!("restored the class of {prefix}: {class}")),
            Err(reason) => ui.warn(&format!(
                "the class of {prefix} was not restored: {}; to set it, run nomad class set {prefix} {class}",
                escape::cell(reason.as_bytes())
            )),
        }
    }
}
