//! A last step of `nomad restore`: creates the backup's materialized views again.

use crate::output::exit::Exit;
use crate::output::failure::{Failure, OrFail};
use crate::output::ui::Ui;
use nodenomad_backup::log::overlay::LogOverlay;
use nodenomad_backup::manifest::{Manifest, StoredView};
use nodenomad_backup::restore::RestoreJob;
use nodenomad_backup::views::rebuilt;
use nodenomad_view::escape;

/// Fails if the rows of a view were skipped, but the view cannot be created.
pub async fn restore(
    ui: &Ui,
    job: &RestoreJob,
    manifest: &Manifest,
    changes: &LogOverlay,
) -> Result<(), Failure> {
    if manifest.views.is_empty() {
        return Ok(());
    }
    let what = || "the keys are restored, but the views are not".to_owned();
    let (from, to) = (job.mapping.range().or_fail(what)?, job.mapping.target().or_fail(what)?);
    let existing =
        StoredView::list(&job.client, false).await.or_fail(what).map_err(Failure::after_changes)?;
    let (rebuilt, mut result) = (rebuilt(manifest, changes, (&from, &to)), Ok(()));
    for view in manifest.views.iter().filter(|view| !existing.contains(view)) {
        let [name, query, target] =
            [&view.name, &view.query, &view.target].map(|it| escape::cell(it.as_bytes()));
        if rebuilt.contains(&view) {
            match view.create(&job.client).await {
                Ok(()) => ui.note(&format!("the view {name} is being rebuilt; see nomad view ls")),
                Err(error) => {
                    let failure = Failure::new(
                        Exit::Unknown,
                        format!("the keys are restored, but the view {name} is not"),
                    );
                    result = result.and(Err(failure
                        .caused_by(&error)
                        .hint(format!("nomad view create, with: {query}"))));
                }
            }
        } else if view.is_within(&from) {
            ui.warn(&format!(
                "the rows that the view {name} had under {target} are restored as ordinary keys; to keep them \
                 current, delete them and create the view again with: {query}"
            ));
        }
    }
    result
}
