//! `nomad kv incr`: atomically increments a counter.

use std::ffi::OsString;

use nodenomad_view::escape::{self, AsText, JsonKey};
use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::bound_args::BoundArgs;
use crate::input::key_args::KeyArgs;
use crate::kv::write_state::{ResultKind, report};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, OrFail};
use crate::output::ui::Ui;

/// Increment a counter and print its new value
///
/// An absent key counts as 0. A value that is not a 64-bit decimal integer is left unchanged.
/// If the sum would be outside --min or --max, nothing changes, and the exit code is 1.
/// With writes=available, an increment that is not committed in time prints `accepted` instead.
#[derive(Debug, clap::Args)]
pub struct Incr {
    /// Key to increment
    key: OsString,

    #[command(flatten)]
    naming: KeyArgs,

    /// Amount to add; negative to subtract
    #[arg(default_value_t = 1, value_name = "N", allow_negative_numbers = true)]
    by: i64,

    #[command(flatten)]
    bounds: BoundArgs,
}

#[derive(Serialize)]
struct IncrOutput {
    #[serde(flatten)]
    key: JsonKey,
    number: i64,
    number_text: AsText<i64>,
}

impl Incr {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let (key, bounds) = (self.naming.key(&self.key)?, self.bounds.range()?);
        let client = session::connect(global).await?;
        if client.has_available_writes(&key) && self.bounds.min.or(self.bounds.max).is_none() {
            let state = client.counter(&key).add(self.by).await;
            let state = state.or_fail(|| format!("cannot increment {}", escape::short(&key, 60)))?;
            return report(&ui, &key, state, ResultKind::Number);
        }
        let result = client.incr_within(&key, self.by, bounds, None).await;
        let number = result.or_fail(|| format!("cannot increment {}", escape::short(&key, 60)))?;
        show(&ui, &key, number)
    }
}

/// Prints a counter's new value.
pub(crate) fn show(ui: &Ui, key: &[u8], number: i64) -> CommandResult {
    let text = || number.to_string();
    ui.after_write().show(
        &IncrOutput { key: JsonKey::new(key), number, number_text: AsText(number) },
        text,
        text,
    )?;
    Ok(Exit::Done)
}
