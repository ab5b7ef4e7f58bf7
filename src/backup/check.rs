//! Whether a backup could be restored.
//!
//! Its record says which tiles it needs, so that all are there costs a look at the names. To read them shows that each is
//! what was written, opens, and has every row.

use std::collections::BTreeMap;

use futures_util::FutureExt;
use futures_util::stream::{self, StreamExt};

use super::error::{BackupError, Damage};
use super::record::{Part, Record};
use super::repository::Repository;
use super::rows::Rows;
use nodenomad_net::exec::Exec;

/// Parts that are read at once.
const SIDE_BY_SIDE: usize = 4;

/// Something that is wrong with a part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wrong {
    pub part: Part,
    pub file: String,
    pub damage: Damage,
}

/// The tiles of a backup that are not there, or shorter or longer than they were; with the parts that need them.
pub async fn missing(repository: &Repository, record: &Record) -> Result<Vec<(Part, String)>, BackupError> {
    let tiles = repository.tiles(&record.cluster).await?;
    let there: BTreeMap<&str, u64> = tiles.iter().map(|tile| (tile.name.as_str(), tile.bytes)).collect();
    let mut missing = Vec::new();
    for part in &record.parts {
        let lacking = part.tiles.iter().filter(|tile| there.get(tile.id.as_str()) != Some(&tile.bytes));
        missing.extend(lacking.map(|tile| (part.clone(), tile.id.clone())));
    }
    Ok(missing)
}

/// Reads these parts; `report` is told of each that was read.
pub async fn read(
    repository: &Repository,
    record: &Record,
    parts: Vec<Part>,
    exec: Exec,
    mut report: impl FnMut(&Part),
) -> Result<Vec<Wrong>, BackupError> {
    let mut wrong = Vec::new();
    let reads = parts.into_iter().map(|part| {
        let (repository, cluster) = (repository.clone(), record.cluster.clone());
        async move {
            let read = read_part(&repository, &cluster, &part, exec).await;
            (part, read)
        }
        .boxed()
    });
    let mut reads = stream::iter(reads).buffer_unordered(SIDE_BY_SIDE);
    while let Some((part, read)) = reads.next().await {
        report(&part);
        match read {
            Ok(()) => {}
            Err(BackupError::Damaged { file, source }) => wrong.push(Wrong { part, file, damage: source }),
            Err(error) => return Err(error),
        }
    }
    Ok(wrong)
}

/// Stores the result of [`read`] in the location, so that the next backup does not build on a damaged tile. A tile
/// that was replaced by a good copy loses its mark.
pub async fn record_damage(
    repository: &Repository,
    cluster: &str,
    read: &[Part],
    wrong: &[Wrong],
) -> Result<(), BackupError> {
    let marked = repository.damaged_tiles(cluster).await?;
    for part in read {
        let damaged_file = wrong.iter().find(|wrong| wrong.part == *part).map(|wrong| &wrong.file);
        for tile in &part.tiles {
            match (damaged_file, marked.contains(&tile.id)) {
                (Some(file), false) if file.ends_with(&tile.id) => {
                    repository.set_damaged(cluster, &tile.id, true).await?
                }
                (None, true) => repository.set_damaged(cluster, &tile.id, false).await?,
                _ => {}
            }
        }
    }
    Ok(())
}

async fn read_part(
    repository: &Repository,
    cluster: &str,
    part: &Part,
    exec: Exec,
) -> Result<(), BackupError> {
    let mut rows = Rows::open(repository, cluster, part).await?;
    let read = exec.blocking(move || rows.find_map(Result::err)).await;
    match read {
        None => Ok(()),
        Some(damage) => Err(BackupError::damaged_part(part, damage)),
    }
}
