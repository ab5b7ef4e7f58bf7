//! `nomad kv del`: deletes a key.

use std::ffi::OsString;

use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::key_args::KeyArgs;
use crate::kv::write_state::{ResultKind, SeenArg, report};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, OrFail};
use nodenomad_tui::escape::{self, JsonKey};

/// Delete a key
///
/// The exit code is 0 whether or not the key existed. With -o json, the output says whether the key existed.
#[derive(Debug, clap::Args)]
pub struct Del {
    /// Key to delete
    key: OsString,

    #[command(flatten)]
    naming: KeyArgs,

    #[command(flatten)]
    seen: SeenArg,
}

#[derive(Serialize)]
struct DelOutput {
    #[serde(flatten)]
    key: JsonKey,
    existed: bool,
}

impl Del {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let key = self.naming.key(&self.key)?;
        let client = session::connect(global).await?;
        let seen = self.seen.for_key(&client, &key)?;
        if client.has_available_writes(&key) {
            let state = client.register(&key).seen(seen).delete().await;
            let state = state.or_fail(|| format!("cannot delete {}", escape::short(&key, 60)))?;
            return report(&ui, &key, state, ResultKind::Existed);
        }
        let existed =
            client.delete(&key).await.or_fail(|| format!("cannot delete {}", escape::short(&key, 60)))?;
        ui.after_write().show_json(&DelOutput { key: JsonKey::new(&key), existed })?;
        if !existed && !ui.is_json() {
            ui.note(&format!("{} was already absent", escape::short(&key, 60)));
        }
        Ok(Exit::Done)
    }
}
