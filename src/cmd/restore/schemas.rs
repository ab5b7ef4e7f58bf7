//! The last step of `nomad restore`: applies the backup's schemas and builds their indexes.

use crate::output::failure::Failure;
use crate::output::ui::Ui;
use crate::schema::report::{Steps, failure};
use nodenomad_backup::manifest::Manifest;
use nodenomad_backup::restore::RestoreJob;
use nodenomad_backup::schemas::RestoredSchema;
use nodenomad_client::schema::SchemaError;
use nodenomad_view::escape;

/// Fails if a schema is not enforced afterwards.
pub async fn restore(ui: &Ui, job: &RestoreJob, manifest: &Manifest) -> Result<(), Failure> {
    let steps = Steps::new(ui);
    let outcomes = job.restore_schemas(manifest, &|phase, rows| steps.report(phase, rows)).await;
    steps.finish();
    let mut result = Ok(());
    for outcome in outcomes {
        match outcome {
            RestoredSchema::Applied(stored) => {
                let (name, prefix) = (&stored.record.name, escape::cell(&stored.record.prefix));
                ui.note(&format!("{prefix} has the schema {name}"));
                if stored.schema.graph().is_some() {
                    ui.note(&format!(
                        "a restore is not atomic, so check the graph {name} with nomad graph check"
                    ));
                }
            }
            RestoredSchema::Kept(stored) => {
                ui.warn(&format!(
                    "the schema {} differs from the backup's, and stays as it is",
                    stored.record.name
                ));
            }
            RestoredSchema::Failed(name, error @ SchemaError::Rows { .. }) => {
                ui.warn(&format!("the schema {name} is applied, but {error}; see nomad schema check {name}"));
            }
            RestoredSchema::Failed(name, error) => {
                let failed = failure(&format!("the keys are restored, but the schema {name} is not"), error);
                let hint = "the same command with --overwrite, as a user with the config permission";
                result = result.and(Err(failed.after_changes().hint(hint)));
            }
        }
    }
    result
}
