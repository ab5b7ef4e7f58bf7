//! `nomad token secret`: generates the shared secret of `nomad serve --peers`, and rotates it.
//!
//! Guarantees: only the secret's public key is sent to the cluster.

use std::path::PathBuf;

use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::path_arg::path_parser;
use crate::input::secret_file;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use nodenomad_machine::wall_clock::{SystemWallClock, WallClock};
use nodenomad_net::identity::Secrets;
use nodenomad_net::identity::cluster_secret::ClusterSecret;

/// How long a new secret file authorizes its nodes to found a cluster, in milliseconds.
const FOUNDING_WINDOW_MS: u64 = 24 * 3600 * 1000;

#[derive(Debug, clap::Args)]
pub struct Secret {
    /// Make the secret the cluster's secret; the previous one stays valid for a day
    #[arg(long)]
    rotate: bool,

    /// With --rotate: register the secret in this file instead of generating one
    #[arg(long, value_name = "FILE", env = "NODENOMAD_SECRET_FILE", hide_env_values = true, value_parser = path_parser())]
    secret_file: Option<PathBuf>,
}

#[derive(Serialize)]
struct NewSecret {
    secret: String,
    found_until: Option<String>,
}

impl Secret {
    pub async fn run(&self, global: &Global) -> CommandResult {
        let ui = global.ui();
        if let Some(path) = self.secret_file.as_ref().filter(|_| self.rotate) {
            register(global, &secret_file::read(path)?.secret).await?;
            ui.note(&format!("the secret in {} is now the cluster's secret", path.display()));
            return Ok(Exit::Done);
        }
        let secret = ClusterSecret::generate_text(&Secrets::System);
        if self.rotate {
            register(global, &secret.parse::<ClusterSecret>().expect("a generated secret is long enough"))
                .await?;
            ui.note("copy this secret to the secret file of every node within a day; no restart is needed");
        }
        // The secret of an existing cluster must not authorize a second one.
        let found_until = (!self.rotate)
            .then(|| secret_file::format_deadline(SystemWallClock.now_ms() + FOUNDING_WINDOW_MS));
        let file = secret_file::format(&secret, found_until.as_deref());
        ui.show(&NewSecret { secret, found_until }, || file.clone(), || file.clone())?;
        Ok(Exit::Done)
    }
}

async fn register(global: &Global, secret: &ClusterSecret) -> Result<(), Failure> {
    let client = session::connect(global).await?;
    global.ui().warned(nodenomad_admin::tokens::rotate_secret(&client, secret).await?);
    Ok(())
}
