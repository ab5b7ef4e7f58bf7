//! Opens the locations of scheduled backups with the key from the environment.

use std::sync::Arc;

use futures_util::FutureExt;

use crate::backup::args::KeyFileArgs;
use nodenomad_backup::error::BackupError;
use nodenomad_backup::location::{Location, LocationError};
use nodenomad_backup::repository::Repository;
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::Secrets;
use nodenomad_services::OpenRepository;

pub fn opener(exec: Exec) -> OpenRepository {
    Arc::new(move |url| open(url, exec).boxed())
}

async fn open(url: String, exec: Exec) -> Result<Repository, BackupError> {
    // Without this error, an unreadable key file would allow plaintext in an unencrypted location.
    let key =
        KeyFileArgs::from_environment().read().map_err(|failure| LocationError::Invalid(failure.error))?;
    let location = Location::open(&url, exec)?;
    let found = Repository::open_for_writing(location, key.as_deref(), Secrets::System).await?;
    found.ok_or(BackupError::NoRepository { location: url })
}
