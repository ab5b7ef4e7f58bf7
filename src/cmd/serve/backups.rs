//! Backups that the cluster makes by itself: what this node's surroundings give for that.

use futures_util::future::BoxFuture;

use crate::backup::opening::Key;
use nodenomad_backup::error::BackupError;
use nodenomad_backup::place::{Place, PlaceError};
use nodenomad_backup::repository::Repository;
use nodenomad_backup::scheduled::{self, Surroundings};
use nodenomad_client::Client;
use nodenomad_gateway::within;
use nodenomad_net::chance::Chance;
use nodenomad_net::identity::Secrets;
use nodenomad_node::server::{NodeHandle, Server};

struct Here(NodeHandle);

impl Surroundings for Here {
    fn client(&self) -> BoxFuture<'_, Client> {
        Box::pin(async { within::connect(&self.0, "backup", &Chance::system()).await })
    }

    fn open<'a>(&'a self, place: &'a str) -> BoxFuture<'a, Result<Repository, BackupError>> {
        let key = Key::from_environment().read();
        Box::pin(async move {
            // Without this error, an unreadable key file would allow plaintext in an unencrypted location.
            let key = key.map_err(|failure| PlaceError::Invalid(failure.error))?;
            let location = Place::open(place, self.0.exec)?;
            let found = Repository::open_for_writing(location, key.as_deref(), Secrets::System).await?;
            found.ok_or_else(|| BackupError::NoRepository { place: place.to_owned() })
        })
    }
}

/// Has them made as long as the node runs.
pub fn make(server: &Server) {
    let node = server.handle();
    node.until_stopped(scheduled::run(node.clone(), Here(node.clone())));
}
