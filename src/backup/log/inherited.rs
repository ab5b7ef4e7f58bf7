//! Rebuilds the catalog of a backup from an earlier backup and the log between the two.
//!
//! A backup has only what its user may see and its release knows, and the log has only changes. Without this module,
//! such a backup would hide definitions, users or credentials at all later times.

use bytes::Bytes;
use futures_util::TryStreamExt;

use super::point::RestorePoint;
use crate::catalog_rows::{CatalogRows, Coverage, is_in_catalog};
use crate::error::BackupError;
use crate::manifest::Manifest;
use crate::repository::Repository;
use nodenomad_net::exec::Exec;

/// Returns the catalog as of `manifest`, or `None` if no intact log leads there from a backup that may have more.
pub async fn inherited_catalog(
    repository: &Repository,
    manifest: &Manifest,
    exec: Exec,
) -> Result<Option<CatalogRows>, BackupError> {
    let coverage = |it: &Manifest| it.catalog.as_ref().map(CatalogRows::coverage);
    // The cluster's own backups have the same permissions as its log.
    let is_complete = |it: &Manifest| {
        let may_lack_hashes = it.manual && repository.is_encrypted();
        coverage(it) >= Some(if may_lack_hashes { Coverage::Credentials } else { Coverage::Users })
    };
    let mut earlier = repository.list_complete(&manifest.cluster).await?;
    earlier.retain(|entry| entry.id < manifest.id && !manifest.recovered);
    let mut points: Vec<RestorePoint> = Vec::new();
    for entry in earlier.iter().rev() {
        let later = points.last().map_or(manifest, |point| &point.manifest);
        if is_complete(later) {
            break;
        }
        let Some(older) = if_intact(repository.read_manifest(entry).await)? else { continue };
        let older = Manifest { parts: Vec::new(), ..older };
        let point = if_intact(RestorePoint::resolve(repository, older, Some(later.at)).await)?;
        let Some(point) = point.filter(|point| point.at == later.at) else { break };
        points.push(point);
    }
    // Among equals this selects the oldest, whose log has the most changes.
    let best = points.iter().enumerate().max_by_key(|(_, point)| coverage(&point.manifest));
    let Some((first, point)) = best else { return Ok(None) };
    let Some(mut catalog) = point.manifest.catalog.clone() else { return Ok(None) };
    for point in points[..=first].iter().rev() {
        let mut versions = Vec::new();
        let mut files = point.read(repository, exec);
        loop {
            let Some(file) = if_intact(files.try_next().await)? else { return Ok(None) };
            let Some(mut rows) = file else { break };
            rows.retain(|row| {
                is_in_catalog(&row.key) && row.stamp > point.manifest.at && row.stamp <= point.at
            });
            // A slice would keep its whole decompressed block in memory.
            rows.iter_mut().for_each(|row| row.value = row.value.as_deref().map(Bytes::copy_from_slice));
            versions.append(&mut rows);
        }
        versions.sort_by_key(|row| row.stamp);
        versions.iter().for_each(|row| catalog.apply(row));
    }
    Ok((Some(catalog.coverage()) > coverage(manifest)).then_some(catalog))
}

/// Damage to earlier files must not prevent the restore of a later backup.
fn if_intact<T>(result: Result<T, BackupError>) -> Result<Option<T>, BackupError> {
    match result {
        Err(error @ BackupError::Location(_)) => Err(error),
        result => Ok(result.ok()),
    }
}
