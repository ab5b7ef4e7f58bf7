//! Backups that the cluster makes by itself: what this node's surroundings give for that.

use futures_util::future::BoxFuture;

use crate::backup::opening::Key;
use nodenomad_backup::error::BackupError;
use nodenomad_backup::place::Place;
use nodenomad_backup::repository::Repository;
use nodenomad_backup::scheduled::{self, Surroundings};
use nodenomad_client::Client;
use nodenomad_gateway::within;
use nodenomad_net::chance::Chance;
use nodenomad_net::identity::Secrets;
use nodenomad_node::server::{DoorParts, Server};

struct Here(DoorParts);

impl Surroundings for Here {
    fn client(&self) -> BoxFuture<'_, Client> {
        Box::pin(async { within::connect(&self.0, "backup", &Chance::system()).await })
    }

    fn open<'a>(&'a self, place: &'a str) -> BoxFuture<'a, Result<Repository, BackupError>> {
        let key = Key::from_environment().read();
        let key = key.inspect_err(|failure| tracing::error!(error = failure.error, "no key for backups"));
        let key = key.ok().flatten();
        Box::pin(async move {
            let found =
                Repository::open(Place::open(place, self.0.exec)?, key.as_deref(), Secrets::System).await?;
            found.ok_or_else(|| BackupError::NoRepository { place: place.to_owned() })
        })
    }
}

/// Has them made as long as the node runs.
pub fn make(server: &Server) {
    let parts = server.door_parts();
    let mut stop = parts.stop.clone();
    tokio::spawn(async move {
        tokio::select! {
            biased;
            // An error means that the node is gone.
            _ = stop.wait_for(|stop| *stop) => {}
            () = scheduled::run(parts.clone(), Here(parts)) => {}
        }
    });
}
