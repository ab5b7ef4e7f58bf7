//! Credentials that follow a context file, so that a running program survives their replacement.
//!
//! The client reads the file periodically, and before it opens a connection. When the certificate, the key or the CA has
//! changed, new connections present the new identity. The pooled connections are replaced too, because a member closes
//! them when their key is revoked, and a request that is not idempotent would then have an unknown outcome.
//!
//! ## Invariants and what guards each
//!
//! - No request fails when the file is replaced and the old credential is revoked, and a file that is missing or invalid
//!   changes nothing: guarded by `certificates::a_running_client_follows_its_context_file`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use nodenomad_model::id::NodeId;
use nodenomad_net::error_chain::one_line;
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::Identity;
use nodenomad_net::transport::{Address, Class, ConnectError, Connection, Transport, TransportCounts};
use tokio::time::{sleep, timeout};

use super::context::{Context, ContextError, FileError};
use super::kv::Client;
use super::request::cert_renewal::RenewingTransport;
use super::request::cluster::Options;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a new connection waits for the file, whose file system may hang.
const READ_TIMEOUT: Duration = Duration::from_millis(200);

/// Why [`Client::open_file`] failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The file cannot be read, or is not a valid context.
    #[error(transparent)]
    File(#[from] FileError),
    /// The context cannot be used, or none of its endpoints responds.
    #[error(transparent)]
    Context(#[from] ContextError),
}

/// A transport whose identity is that of a context file.
struct FileTransport(Arc<ContextFile>);

struct ContextFile {
    path: PathBuf,
    exec: Exec,
    transport: RenewingTransport,
    /// Held during a read, so that an older content never replaces a newer one.
    last_read: tokio::sync::Mutex<LastRead>,
    /// The pooled connections have an earlier identity.
    is_replaced: AtomicBool,
}

struct LastRead {
    /// The last identity from the file. The transport may have renewed its certificate since.
    identity: Identity,
    /// Why the file was not usable. Each problem is logged once.
    problem: Option<String>,
}

impl Client {
    /// Connects to the cluster of a context file, and switches to the file's certificate, key and CA within about a
    /// second whenever they change. Replace the file first, and then revoke the old credential.
    ///
    /// The client keeps its credentials, and logs a warning, while the file is missing, invalid or for another cluster.
    /// It reads the other fields only once, and never writes the file.
    ///
    /// # Errors
    ///
    /// Fails if the file is not a valid context, or if none of its endpoints responds.
    pub async fn open_file(path: impl AsRef<Path>) -> Result<Client, OpenError> {
        let path = path.as_ref();
        // The program may change its working directory. A link is not resolved, because it may be replaced.
        let path =
            std::path::absolute(path).map_err(|source| FileError::Read { path: path.into(), source })?;
        let context = Context::read(&path)?;
        if context.insecure {
            return Ok(context.connect(None).await?);
        }
        let (options, transport) = context.options_and_transport()?;
        let transport = transport.expect("a context that is not insecure has an identity");
        let exec = options.exec;
        let last_read = LastRead { identity: transport.identity(), problem: None };
        let file = Arc::new(ContextFile {
            path,
            exec,
            transport: transport.clone(),
            last_read: last_read.into(),
            is_replaced: AtomicBool::new(false),
        });
        let followed = Arc::downgrade(&file);
        let options = Options { transport: Arc::new(FileTransport(file)), ..options };
        let client = Client::connect(options).await.map_err(ContextError::Connect)?;
        let _ = client.0.renewing_transport.set(transport);
        exec.spawn(follow(followed, client.0.pool.reconnector()));
        Ok(client)
    }
}

/// Checks the file until the client is dropped.
async fn follow(file: Weak<ContextFile>, reconnect: Box<dyn Fn() + Send>) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let Some(file) = file.upgrade() else { return };
        file.reload().await;
        if file.is_replaced.swap(false, Ordering::SeqCst) {
            reconnect();
        }
    }
}

impl ContextFile {
    async fn reload(&self) {
        let mut last = self.last_read.lock().await;
        let path = self.path.clone();
        let read = self.exec.blocking(move || Context::read(&path)).await;
        let adopted =
            read.map_err(OpenError::File).and_then(|context| self.adopt(&context, &mut last.identity));
        let problem = adopted.err().map(|error| one_line(&error));
        if let Some(error) = problem.as_ref().filter(|_| problem != last.problem) {
            tracing::warn!(path = %self.path.display(), %error, "keeping the previous credentials");
        }
        last.problem = problem;
    }

    /// Switches to the identity of `context`, unless it is the `known` one.
    fn adopt(&self, context: &Context, known: &mut Identity) -> Result<(), OpenError> {
        let insecure = || ContextError::Malformed("it has no certificate".to_owned());
        let identity = context.identity()?.ok_or_else(insecure)?;
        if *known == identity {
            return Ok(());
        }
        self.transport.replace_identity(identity.clone()).map_err(ContextError::Identity)?;
        *known = identity;
        self.is_replaced.store(true, Ordering::SeqCst);
        tracing::info!(path = %self.path.display(), "switched to the new credentials of the context file");
        Ok(())
    }
}

impl Transport for FileTransport {
    fn connect(
        &self,
        to: &Address,
        class: Class,
        expect: Option<NodeId>,
    ) -> BoxFuture<'static, Result<Arc<dyn Connection>, ConnectError>> {
        let file = Arc::clone(&self.0);
        let to = to.clone();
        Box::pin(async move {
            // The old credential may have been revoked since the last periodic check.
            let _ = timeout(READ_TIMEOUT, file.reload()).await;
            file.transport.connect(&to, class, expect).await
        })
    }

    fn places(&self, address: &Address) -> BoxFuture<'static, Vec<Address>> {
        self.0.transport.places(address)
    }

    fn accept(&self) -> BoxFuture<'_, Option<Arc<dyn Connection>>> {
        self.0.transport.accept()
    }

    fn counts(&self) -> Arc<TransportCounts> {
        self.0.transport.counts()
    }

    fn local_addr(&self) -> SocketAddr {
        self.0.transport.local_addr()
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.0.transport.close()
    }
}
