//! Connects scheduled backups to this node: supplies a client, and opens backup locations with the key from
//! the environment.

use futures_util::future::BoxFuture;

use crate::backup::args::KeyFileArgs;
use nodenomad_backup::error::BackupError;
use nodenomad_backup::location::{Location, LocationError};
use nodenomad_backup::repository::Repository;
use nodenomad_backup::scheduled::{self, BackupEnvironment};
use nodenomad_client::Client;
use nodenomad_gateway::local_client;
use nodenomad_net::identity::Secrets;
use nodenomad_net::rng::Rng;
use nodenomad_node::server::{NodeHandle, Server};

struct NodeBackupEnv(NodeHandle);

impl BackupEnvironment for NodeBackupEnv {
    fn client(&self) -> BoxFuture<'_, Client> {
        Box::pin(async { local_client::connect(&self.0, "backup", &Rng::system()).await.in_background() })
    }

    fn open<'a>(&'a self, url: &'a str) -> BoxFuture<'a, Result<Repository, BackupError>> {
        let key = KeyFileArgs::from_environment().read();
        Box::pin(async move {
            // Without this error, an unreadable key file would allow plaintext in an unencrypted location.
            let key = key.map_err(|failure| LocationError::Invalid(failure.error))?;
            let location = Location::open(url, self.0.exec)?;
            let found = Repository::open_for_writing(location, key.as_deref(), Secrets::System).await?;
            found.ok_or_else(|| BackupError::NoRepository { location: url.to_owned() })
        })
    }
}

/// Runs scheduled backups until the node stops.
pub fn start(server: &Server) {
    let node = server.handle();
    node.until_stopped(scheduled::run(node.clone(), NodeBackupEnv(node.clone())));
}
