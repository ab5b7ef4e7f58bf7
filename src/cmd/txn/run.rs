//! `nomad txn run`: executes a script as one transaction.

use std::path::PathBuf;

use nodenomad_model::requests::script::SCRIPT_MAX_BYTES;
use nodenomad_model::requests::text;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::path_arg::path_parser;
use crate::input::source;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::txn::begin::SnapshotOptions;
use crate::txn::steps::Source;
use crate::txn::{report, steps};

/// Run a script as one transaction
///
///   echo 'incr /from -5; incr /to 5' | nomad txn run -
///
///   nomad txn run - <<'END'
///     if /order/7 == paid and absent /parcel/7 then
///         put /parcel/7 "to be sent"
///         incr /parcels
///     else
///         get /order/7
///     end
///   END
///
/// Commands are separated by newlines or `;`:
///
///   get KEY                  print a value
///   put KEY VALUE            write a value
///   del KEY                  delete a key
///   incr KEY [BY]            increment a counter and print its new value
///   add KEY BY [min N] [max N]
///                            add at the commit, without a read that could conflict
///   range [START [END]]      print keys and values from START to END (exclusive)
///   if CONDITION [and CONDITION]... then ... [else ...] end
///
/// Conditions: KEY == VALUE, absent KEY, exists KEY, version KEY == TS (as `ts_text` shows it).
/// Arguments are quoted as in a shell, and # begins a comment. Keywords are case-insensitive.
/// Only the variables of `nomad lock` are expanded, such as $NODENOMAD_LOCK_KEY.
///
/// The script is atomic: all of its writes take effect, or none does. If another
/// client changes data that the script has read, the script is retried.
///
/// The exit code is 1 if the condition of an `if` without `else` was false, or if
/// a sum would be outside its bounds, in which case nothing is written. It is 5 if
/// every attempt failed with a conflict, and 6 if the outcome is unknown.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
#[allow(rustdoc::broken_intra_doc_links, reason = "this is help text for a terminal")]
pub struct Run {
    /// Script file; `-` reads from stdin
    #[arg(value_parser = path_parser())]
    file: PathBuf,

    #[command(flatten)]
    snapshot: SnapshotOptions,
}

impl Run {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let what = || format!("cannot read {}", self.file.display());
        // Read one byte more than the limit, so that the parser reports a script that is too long.
        let saved =
            source::read(&self.file, SCRIPT_MAX_BYTES as u64 + 1).or_fail(what).map_err(|failure| {
                // An argument with a space is probably the script itself.
                match self.file.to_string_lossy().contains(' ') && !self.file.exists() {
                    true => failure.hint("name a script file, or use: echo 'SCRIPT' | nomad txn run -"),
                    false => failure,
                }
            })?;
        // Decoding could shrink a truncated UTF-16 script below the limit.
        let decoded = (saved.len() <= SCRIPT_MAX_BYTES).then(|| text::decode(&saved)).transpose();
        let decoded = decoded
            .map_err(|error| Failure::usage(what()).caused_by(&error).hint("save the script as UTF-8"))?;
        let text = decoded.as_deref().map_or(&saved[..], str::as_bytes);
        let steps = steps::parse(Source { text, lines_before: 0 }, self.snapshot.is_read_only())?;
        if steps.is_empty() {
            ui.warn("the script has no commands");
        }
        let client = session::connect(global).await?;
        let result = match self.snapshot.at(&client).await? {
            Some(at) => steps::read_at(&client, &steps, at).await?,
            None => steps::transact(&ui, &client, &steps, self.snapshot.strict).await?,
        };
        report::show(&ui, &client, &result).await?;
        Ok(if result.condition_failed() { Exit::No } else { Exit::Done })
    }
}
