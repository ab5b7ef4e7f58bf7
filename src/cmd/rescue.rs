//! `nomad access rescue`: restores administrator access for anyone who can read a node's data directory.
//!
//! The directory holds the node's private key, and nodes are allowed every request, so this command grants
//! nothing that the caller could not already take. It leaves other users' permissions unchanged, expires
//! after one hour, and is recorded in the audit log.

use std::path::{Path, PathBuf};

use nodenomad_admin::certs;
use nodenomad_machine::disk::encrypted::WrappingKey;
use nodenomad_net::identity::certificate_expiry_ms;
use serde::Serialize;

use crate::cluster::context_file::{Context, reserve};
use crate::cluster::global::{Global, TIMEOUT_DEFAULT};
use crate::cluster::node_context;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::{format, table};

/// The name of the context, and the default name of its file.
const NAME: &str = "rescue";

#[derive(Serialize)]
struct RescueView {
    user: String,
    file: String,
    expires_at_ms: u64,
}

/// Uses the key of the node in `data` to obtain an administrator certificate, and saves it as a context in
/// `file`.
pub async fn rescue(
    global: &Global,
    data: &Path,
    file: Option<PathBuf>,
    keys: &[WrappingKey],
) -> CommandResult {
    let (ui, file) = (global.ui(), file.unwrap_or_else(|| PathBuf::from(format!("{NAME}.toml"))));
    let node = node_context::load(data, keys)?;
    if node.insecure {
        return Err(Failure::usage(format!("cannot load the identity of the node in {}", data.display()))
            .because("its cluster was started with --insecure, so every client already has full access")
            .hint("nomad -e HOST:PORT user ls, without a context"));
    }
    let client = session::connect_to(&node, global.timeout.unwrap_or(TIMEOUT_DEFAULT)).await;
    let client = client.map_err(|failure| {
        failure.hint(format!("start the node, then retry: nomad serve --data {}", data.display()))
    })?;
    reserve(&file)?;
    let issued = certs::rescue(&client).await.map_err(explain).and_then(|issued| {
        let identity = ui.report(issued);
        let context = Context { name: NAME.to_owned(), endpoints: session::members(&client), ..node };
        session::with_identity(context, &identity).write(&file)?;
        Ok(identity)
    });
    let identity = issued.inspect_err(|_| _ = std::fs::remove_file(&file))?;
    let expires_at_ms = certificate_expiry_ms(&identity.cert_der).unwrap_or_default();
    let view = RescueView { user: NAME.to_owned(), file: file.display().to_string(), expires_at_ms };
    let page = || {
        table::pairs(&[
            ("file", view.file.clone()),
            ("valid until", format::datetime(view.expires_at_ms)),
            ("use it with", format!("nomad -c {} user cert NAME", view.file)),
        ])
    };
    ui.show(&view, page, || view.file.clone())?;
    Ok(Exit::Done)
}

fn explain(error: nodenomad_admin::Error) -> Failure {
    let failure = Failure::from(error);
    match failure.exit {
        Exit::Unreachable | Exit::Unknown => failure
            .because("cluster metadata can be changed only while a majority of the meta shard's replicas is running")
            .hint("start more nodes and retry; nomad status shows which nodes are down"),
        _ => failure,
    }
}
