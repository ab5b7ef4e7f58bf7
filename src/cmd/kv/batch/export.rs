//! Imports the output of `nomad range --complete` with [`nodenomad_backup::export`].

use tokio::io::AsyncBufRead;
use tokio::task::coop::consume_budget;

use super::{Batch, Summary};
use crate::input::lines::Lines;
use crate::input::source::reopen;
use crate::output::failure::Failure;
use crate::output::progress::{Progress, Unit};
use crate::output::ui::Ui;
use nodenomad_backup::export::{FormatError, Import, ImportError, ImportOptions, LINE_MAX_BYTES, is_header};
use nodenomad_client::Client;
use nodenomad_model::wording::counted;
use nodenomad_net::rng::Rng;

const WHAT: &str = "cannot import the export";

type InputLines = Lines<Box<dyn AsyncBufRead + Unpin>>;

/// Whether the input begins with the header of an export. Consumes no line.
pub async fn is_export(lines: &mut InputLines) -> Result<bool, Failure> {
    let Some(first) = lines.next().await? else { return Ok(false) };
    let is_export = is_header(&first);
    lines.put_back(first);
    Ok(is_export)
}

/// Imports `lines`, which come from the file of `batch`. A regular file has a `size`, and is checked completely first.
pub(super) async fn import(
    ui: &Ui,
    client: &Client,
    mut lines: InputLines,
    batch: &Batch,
    size: Option<u64>,
) -> Result<Summary, Failure> {
    let start = |dry_run, overwrite| {
        let skips_definitions = batch.skip_definitions;
        Import::new(client, ImportOptions { dry_run, overwrite, skips_definitions, rng: Rng::system() })
    };
    let mut seen = Vec::new();
    if size.is_some() {
        let mut check = start(true, batch.overwrite);
        let mut progress = Progress::start(ui, "checking", Unit::Bytes, size);
        feed(&mut check, lines, &mut progress).await?;
        progress.finish();
        seen = check.report().warnings;
        seen.iter().for_each(|warning| ui.warn(warning));
        lines = Lines::with_encoding(reopen(&batch.file)?, batch.encoding);
    }
    // The check has compared the keys of a file already.
    let mut import = start(false, batch.overwrite || size.is_some());
    let mut progress = Progress::start(ui, "writing", Unit::Bytes, size);
    let fed = feed(&mut import, lines, &mut progress).await;
    let duration_ms = progress.finish().as_millis() as u64;
    let report = import.report();
    report.warnings.iter().filter(|warning| !seen.contains(*warning)).for_each(|warning| ui.warn(warning));
    match fed {
        Ok(()) => Ok(Summary { operations: report.keys, expired: report.expired, duration_ms }),
        Err(failure) if import.has_changes() => Err(failure
            .after_changes()
            .because(format!(
                "the import is incomplete; {} written",
                counted(report.keys, "key was", "keys were")
            ))
            .hint("correct the cause, and import the whole export again; that finishes the import")),
        Err(failure) => Err(failure),
    }
}

async fn feed(import: &mut Import, mut lines: InputLines, progress: &mut Progress) -> Result<(), Failure> {
    lines.set_max_bytes(LINE_MAX_BYTES);
    while let Some(line) = lines.next().await? {
        import.push(&line).await.map_err(failure)?;
        progress.set_position(lines.bytes());
        // Reading a file never yields, so Ctrl-C would have to wait for its end.
        consume_budget().await;
    }
    import.finish().await.map_err(failure)
}

fn failure(error: ImportError) -> Failure {
    match error {
        ImportError::Cluster(error) => Failure::from_client(WHAT, &error),
        ImportError::Format(error) => Failure::usage(WHAT).caused_by(&error).hint(match error {
            FormatError::UnsupportedVersion(_) => "import it with the release that exported it",
            _ => "copy the file again, or repeat nomad range --complete -o jsonl",
        }),
    }
}
