//! `nomad health`: queries a probe of one node, for images that contain no HTTP client.
//!
//! Guarantees: once the arguments are parsed, the exit code is 0 or 1, as container engines require. The command needs
//! no context and no credentials.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use nodenomad_client::private_file;
use nodenomad_net::exec::Exec;
use nodenomad_node::run::server::HTTP_ADDRESS_FILE;
use nodenomad_view::escape;
use serde::Serialize;
use tokio::net::TcpStream;

use crate::cluster::context_file::{invalid_endpoint_message, is_endpoint};
use crate::cluster::global::{Global, TIMEOUT_DEFAULT};
use crate::input::path_arg::expand_tilde;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::serve::options::LISTEN_DEFAULT;

/// The maximum size of a probe's response.
const RESPONSE_MAX_BYTES: usize = 1 << 20;

/// Check whether one node is ready or alive
///
/// Exits with 0 if the node is ready. Otherwise it prints the reason and exits with 1. It needs no context, so it
/// can serve as the health check of a container. To check the whole cluster, use nomad status.
///
/// Without --http or --data, the node is found through NODENOMAD_HTTP, then NODENOMAD_DATA, and otherwise at
/// 127.0.0.1:7300.
#[derive(Debug, clap::Args)]
pub struct Health {
    /// Check only that the process responds (/healthz instead of /readyz)
    #[arg(long)]
    live: bool,

    /// Also check that the node reaches a quorum (/servingz instead of /readyz)
    #[arg(long, conflicts_with = "live")]
    serving: bool,

    /// Data directory of a node on this machine
    #[arg(long, value_name = "DIR", conflicts_with = "http")]
    data: Option<PathBuf>,

    /// HTTP address of the node
    #[arg(long, value_name = "HOST:PORT")]
    http: Option<String>,
}

#[derive(Serialize)]
struct HealthView {
    ok: bool,
    http: String,
    /// Why the node is not ready.
    reason: Option<String>,
}

impl Health {
    pub async fn run(self, global: &Global) -> CommandResult {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let http = variable("NODENOMAD_HTTP").map(|address| address.to_string_lossy().into_owned());
        let http = self.address(http, variable("NODENOMAD_DATA").map(PathBuf::from))?;
        let (path, state) = match (self.live, self.serving) {
            (true, _) => ("/healthz", "alive"),
            (_, true) => ("/servingz", "serving"),
            _ => ("/readyz", "ready"),
        };
        let response =
            tokio::time::timeout(global.timeout.unwrap_or(TIMEOUT_DEFAULT), get(&http, path)).await;
        let (status, body) = response.unwrap_or_else(|timeout| Err(timeout.into())).map_err(|error| {
            Failure::new(Exit::No, format!("no node responds at {http}"))
                .caused_by(&error)
                .hint("check that the node is running, or select it with --data DIR or --http HOST:PORT")
        })?;
        let ok = status == StatusCode::OK;
        let reason = (!ok).then(|| match status {
            StatusCode::SERVICE_UNAVAILABLE => String::from_utf8_lossy(&body).trim().replace('\n', "; "),
            _ => format!("{path} responded with status {status}"),
        });
        let view = HealthView { ok, http, reason };
        let text = || match &view.reason {
            None => state.to_owned(),
            Some(reason) => format!("not {state}: {}", escape::cell(reason.as_bytes())),
        };
        // Fails only if the output is closed, which must not change the result.
        let _ = global.ui().show(&view, text, || ok.to_string());
        Ok(if ok { Exit::Done } else { Exit::No })
    }

    /// Chooses the address to query. The arguments are the values of the environment variables. Clap cannot read
    /// those, because either flag overrides both of them.
    fn address(&self, http: Option<String>, data: Option<PathBuf>) -> Result<String, Failure> {
        // Only the node knows which port it chose for port 0.
        let http = http.filter(|address| !address.ends_with(":0"));
        let address = match (&self.http, &self.data, http, data) {
            (Some(address), ..) => address.clone(),
            (None, Some(dir), ..) => recorded_address(dir)?,
            (None, None, Some(address), _) => address,
            (None, None, None, Some(dir)) => recorded_address(&dir)?,
            (None, None, None, None) => LISTEN_DEFAULT.to_string(),
        };
        match address.parse::<SocketAddr>() {
            // A listener on `[::]` also accepts IPv4, and a container may lack `::1`.
            Ok(wildcard) if wildcard.ip().is_unspecified() => Ok(format!("127.0.0.1:{}", wildcard.port())),
            _ if is_endpoint(&address) => Ok(address),
            _ => Err(Failure::new(Exit::No, invalid_endpoint_message(&address)).hint("--http HOST:PORT")),
        }
    }
}

fn recorded_address(dir: &Path) -> Result<String, Failure> {
    let file = expand_tilde(dir).join(HTTP_ADDRESS_FILE);
    private_file::read(&file).map(|address| address.trim().to_owned()).map_err(|error| {
        Failure::new(Exit::No, format!("cannot read the node's address from {}", file.display()))
            .caused_by(&error)
            .hint("start the node, run this command as the node's user, or pass --http HOST:PORT")
    })
}

async fn get(address: &str, path: &str) -> io::Result<(StatusCode, Bytes)> {
    let stream = TokioIo::new(TcpStream::connect(address).await?);
    let (mut sender, connection) = http1::handshake(stream).await.map_err(io::Error::other)?;
    // The connection's errors also reach the response.
    Exec::Threads.spawn(async move { drop(connection.await) });
    let request = Request::get(path).header(HOST, address).body(Empty::<Bytes>::new());
    let response = sender.send_request(request.map_err(io::Error::other)?).await.map_err(io::Error::other)?;
    let status = response.status();
    let body = Limited::new(response.into_body(), RESPONSE_MAX_BYTES).collect().await;
    Ok((status, body.map_err(io::Error::other)?.to_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_override_both_variables_and_wildcards_mean_loopback() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join(HTTP_ADDRESS_FILE), "[::]:2\n").unwrap();
        let (dir, text) = (|| Some(folder.path().to_owned()), |text: &str| Some(text.to_owned()));
        let address = |http, data, http_variable, data_variable| {
            Health { live: false, serving: false, data, http }.address(http_variable, data_variable)
        };
        assert_eq!(address(text("db:1"), None, text("0.0.0.0:3"), dir()).unwrap(), "db:1");
        assert_eq!(address(None, dir(), text("0.0.0.0:3"), None).unwrap(), "127.0.0.1:2");
        assert_eq!(address(None, None, text("0.0.0.0:3"), dir()).unwrap(), "127.0.0.1:3");
        assert_eq!(address(None, None, text("0.0.0.0:0"), dir()).unwrap(), "127.0.0.1:2");
        assert_eq!(address(None, None, None, None).unwrap(), "127.0.0.1:7300");
        assert_eq!(address(text("db"), None, None, None).unwrap_err().exit, Exit::No);
        assert_eq!(address(None, Some(folder.path().join("none")), None, None).unwrap_err().exit, Exit::No);
    }
}
