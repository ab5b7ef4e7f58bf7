//! Reads either kind of source while its batches are consumed, with a short queue between the two.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use futures_util::future::join;
use tokio::sync::mpsc::{self, Sender};

use super::error::ImportError;
use super::piece::{Batch, Found, Tally};
use super::scan::Scanner;
use super::server::Server;
use super::snapshot;
use super::target::Import;

const QUEUED_BATCHES: usize = 2;

/// Opens a file, which only the command line is allowed to do.
pub type OpenFile = fn(&Path) -> io::Result<Box<dyn Read>>;

pub enum Source {
    Server(Server),
    /// RDB files, such as one from each primary of a Redis Cluster.
    Files(Vec<PathBuf>, OpenFile),
}

impl Source {
    /// Whether any primary shows a sign of a write since its start. A file cannot show that.
    pub(super) async fn has_been_written(&self) -> Result<bool, ImportError> {
        let Source::Server(server) = self else { return Ok(false) };
        for mut primary in server.primaries().await? {
            if primary.has_been_written().await? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Import {
    /// Passes all batches of the source to `consume`. A failure of the source does not interrupt `consume`.
    pub(super) async fn read(
        &self,
        source: &Source,
        mut consume: impl AsyncFnMut(Vec<Found>) -> Result<(), ImportError>,
    ) -> Result<(), ImportError> {
        let (sender, mut receiver) = mpsc::channel(QUEUED_BATCHES);
        let consuming = async move {
            while let Some(batch) = receiver.recv().await {
                consume(batch).await?;
            }
            Ok::<_, ImportError>(())
        };
        let (produced, consumed) = join(self.produce(source, sender), consuming).await;
        consumed.and(produced)
    }

    /// Fails if the import would lack data of the source, unless the user has chosen that.
    pub(super) fn check_complete(&self, tally: &Tally) -> Result<(), ImportError> {
        if tally.has_log_base && !self.options.accepts_log_base {
            return Err(ImportError::LogBase);
        }
        if self.options.accepts_unselected || tally.unselected.is_empty() && tally.libraries.is_empty() {
            return Ok(());
        }
        Err(ImportError::Unselected { keys: tally.unselected.clone(), libraries: tally.libraries.len() })
    }

    async fn produce(&self, source: &Source, output: Sender<Vec<Found>>) -> Result<(), ImportError> {
        let scope = self.scope;
        match source {
            Source::Server(server) => {
                let mut scanner =
                    Scanner { scope, clock: self.clock, output: &output, batch: Batch::default() };
                for mut primary in server.primaries().await? {
                    scanner.read(&mut primary).await?;
                }
                Ok(())
            }
            Source::Files(paths, open) => {
                let (paths, open) = (paths.clone(), *open);
                let read = move |path: &PathBuf| {
                    let name = path.display().to_string();
                    let unreadable = |error: io::Error| ImportError::Snapshot {
                        name: name.clone(),
                        why: error.to_string(),
                    };
                    let mut send = |batch| output.blocking_send(batch).map_err(|_| ImportError::Stopped);
                    snapshot::read(&name, open(path).map_err(unreadable)?, scope, &mut send).map(drop)
                };
                self.exec.blocking(move || paths.iter().try_for_each(read)).await
            }
        }
    }
}
