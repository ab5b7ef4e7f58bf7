//! Tells the user how data classes affect a restore, and restores the classes that a backup has.

use crate::output::ui::Ui;
use nodenomad_backup::manifest::Manifest;
use nodenomad_backup::restore::{RestoreJob, RestorePlan};
use nodenomad_view::classes::display_prefix;
use nodenomad_view::escape;

/// Names the classes that are set before the keys, and warns of those that would give restored keys a TTL that they did
/// not have.
pub fn describe_plan(ui: &Ui, job: &RestoreJob, plan: &RestorePlan) {
    for owner in &plan.early_classes {
        ui.note(&format!("restoring the class of {} first: {}", display_prefix(&owner.prefix), owner.class));
    }
    let Ok(target) = job.mapping.target() else { return };
    let mut prefixes: Vec<String> = plan
        .classes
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
