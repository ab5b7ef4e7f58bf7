//! `nomad console`: opens the web console through a reverse proxy on a loopback port.
//!
//! The proxy forwards each request to a node's HTTP port over TLS, with the context's client certificate. The user
//! therefore needs no password and sees no certificate warning. Nothing here needs a quorum: any node returns its
//! copy of the shard map, and verifies certificates locally.
//!
//! Anything that can use the proxy has the user's permissions, so `admission` lets only one browser in.

mod problem;
mod admission;
mod upstream;
mod proxy;

pub use proxy::CONNECTIONS_MAX;

use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;

use nodenomad_client::private_file::PartialFile;
use nodenomad_net::identity::Secrets;
use nodenomad_net::listener::{ConnectionLimits, Listener};
use nodenomad_net::rng::Rng;
use serde::Serialize;
use tokio::process::Command;

use crate::cluster::global::Global;
use crate::cluster::{gateways, session};
use crate::input::path_arg::path_parser;
use crate::input::signals::Signals;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::log;
use crate::output::ui::Ui;
use admission::Admission;
use upstream::Upstream;

/// Open the web console in a browser
///
/// Serves the console on a loopback port until Ctrl-C, with the permissions of the context's user. It needs no
/// password, and works while the cluster has no quorum. The printed link admits one browser.
#[derive(Debug, clap::Args)]
pub struct Console {
    /// Port to listen on, at 127.0.0.1 [default: a free port]
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    port: u16,
    /// Only print the link
    #[arg(long)]
    no_open: bool,
    /// For nodes with --tls-cert: also trust the CAs in this PEM file
    #[arg(long, value_name = "FILE", value_parser = path_parser())]
    gateway_ca: Option<PathBuf>,
}

#[derive(Serialize)]
struct ConsoleView {
    url: String,
    /// `None` in an insecure cluster.
    user: Option<String>,
}

impl Console {
    pub async fn run(self, global: &Global) -> CommandResult {
        log::start_for_command(&global.ui(), global.verbose)?;
        let mut signals = Signals::stop()?;
        tokio::select! {
            biased;
            _ = signals.next() => Ok(Exit::Done),
            failed = Box::pin(self.serve(global)) => failed,
        }
    }

    /// Returns only if the proxy cannot start.
    async fn serve(self, global: &Global) -> CommandResult {
        let (ui, context) = (global.ui(), global.target()?.context);
        let authorities = self.gateway_ca.as_deref().map(gateways::read_authorities).transpose()?;
        let (listener, address) = listen(self.port).await?;
        let client = session::connect(global).await?;
        let user = gateways::user_of(&context);
        let upstream = Arc::new(Upstream::new(client, context, authorities.unwrap_or_default()).await?);
        upstream.check().await?;

        let (admission, token) = Admission::new(address.port(), &Secrets::System);
        let view = ConsoleView { url: format!("http://{address}/?token={token}"), user };
        ui.show(&view, || view.url.clone(), || view.url.clone())?;
        let user = view.user.map(|user| format!(" as {user}")).unwrap_or_default();
        ui.note(&format!("this link opens the console{user} in one browser; Ctrl-C stops it"));
        // The page stays until the command ends, because a launcher can return before the browser has read it.
        let open = async { if self.no_open { None } else { open_browser(&ui, &view.url).await } };
        let serve = proxy::serve(listener, Arc::new(admission), Arc::clone(&upstream));
        tokio::join!(serve, upstream.follow_cluster(), open);
        Ok(Exit::Done)
    }
}

async fn listen(port: u16) -> Result<(Listener, SocketAddr), Failure> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let limits = ConnectionLimits { all: CONNECTIONS_MAX, per_address: CONNECTIONS_MAX };
    let bound = Listener::bind(address, limits).await;
    bound.and_then(|listener| listener.address().map(|address| (listener, address))).map_err(|error| {
        Failure::usage(format!("cannot listen on {address}"))
            .caused_by(&error)
            .hint("use another --port, or omit it to pick a free port")
    })
}

/// Opens a private page that redirects to `url`, because every user of the machine can read a browser's arguments.
async fn open_browser(ui: &Ui, url: &str) -> Option<PartialFile> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let program = match variable("BROWSER") {
        Some(program) => program,
        None if cfg!(target_os = "macos") => "open".into(),
        None if variable("DISPLAY").or_else(|| variable("WAYLAND_DISPLAY")).is_some() => "xdg-open".into(),
        // xdg-open would start a text browser, which would use up the link.
        None => {
            ui.note("there is no display; open the link yourself, or forward its port with ssh -L");
            return None;
        }
    };
    let path = std::env::temp_dir().join(format!("nomad-console-{:016x}.html", Rng::system().number()));
    let page = write_redirect(path.clone(), url)
        .inspect_err(|error| {
            ui.warn(&format!("cannot write {}: {error}; open the link yourself", path.display()))
        })
        .ok()?;
    let mut command = Command::new(&program);
    // A separate process group keeps Ctrl-C from closing a browser that this command has started.
    command.arg(path).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
    if !command.status().await.is_ok_and(|status| status.success()) {
        ui.warn(&format!("cannot open a browser with {}; open the link yourself", program.display()));
    }
    Some(page)
}

fn write_redirect(path: PathBuf, url: &str) -> io::Result<PartialFile> {
    let mut page = PartialFile::create(path)?;
    writeln!(page.file, r#"<!doctype html><meta http-equiv="refresh" content="0; url={url}">"#)?;
    Ok(page)
}
