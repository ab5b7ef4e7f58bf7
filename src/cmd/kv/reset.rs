//! `nomad kv reset`: resets a counter without losing concurrent increments.

use std::ffi::OsString;

use nodenomad_view::escape;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::key_args::KeyArgs;
use crate::kv::write_state::{ResultKind, SeenArg, report};
use crate::output::failure::{CommandResult, OrFail};

/// Reset a counter and print what remains
///
/// Subtracts the value that was observed. With writes=available, increments that the reset has not
/// seen are kept. On other keys, the result is always 0.
#[derive(Debug, clap::Args)]
pub struct Reset {
    /// Key of the counter
    key: OsString,

    #[command(flatten)]
    naming: KeyArgs,

    #[command(flatten)]
    seen: SeenArg,
}

impl Reset {
    pub async fn run(self, global: &Global) -> CommandResult {
        let key = self.naming.key(&self.key)?;
        let client = session::connect(global).await?;
        let state = client.counter(&key).seen(self.seen.for_key(&client, &key)?).reset().await;
        let state = state.or_fail(|| format!("cannot reset {}", escape::short(&key, 60)))?;
        report(&global.ui(), &key, state, ResultKind::Number)
    }
}
