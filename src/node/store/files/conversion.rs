//! Converts a B-tree file ([`super::tree_file`]) to sorted runs, before its store opens and its log is replayed.
//!
//! The conversion writes one run for each partition, reads the runs back and compares their digest with that of the
//! B-tree. It then renames a manifest with the same log position and the same replicated state over the B-tree file.
//! The replica therefore resumes exactly where it stopped, also in the middle of a split or merge.
//!
//! ## Invariants and what guards each
//!
//! - The B-tree file is unchanged until the rename, which follows all syncs: guarded by
//!   `node::store::tests::conversion::interrupted_conversion_leaves_the_tree_or_the_runs`,
//!   `node::store::tests::conversion::conversion_without_space_keeps_the_tree`.
//! - The rows of a pending split or merge are converted, and the history of keys that the shard has given away is not:
//!   guarded by `node::store::tests::safety_rules::every_planted_bug_is_detected`.

use std::borrow::Cow;
use std::io;
use std::sync::Arc;

use nodenomad_machine::disk::{is_out_of_space, newer_format_error};
use nodenomad_machine::versions::VersionTracker;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::ShardId;
use nodenomad_model::shard::evaluate::ShardState;
use nodenomad_net::error_chain;
use nodenomad_net::fault::ExtraBug;
use nodenomad_runs::Row;

use super::tree_file::{TreeFile, is_tree_file};
use crate::backend::CorruptionFlag;
use crate::database::catch_corruption;
use crate::engine::EngineError;
use crate::error::StoreError;
use crate::handle::{FILE_NAME, check_shard, classify_error, unfinished_path, write_manifest};
use crate::lsm::builder::RunBuilder;
use crate::lsm::directory::RunDirectory;
use crate::lsm::snapshot::RunSnapshot;
use crate::query::digest::digest_versions;
use crate::query::store_snapshot::StoreSnapshot;
use crate::query::version_cursor::VersionCursor;
use crate::record;

/// The disk space that is assumed for a version besides its key and value, and for the manifest.
const VERSION_OVERHEAD_BYTES: u64 = 16;
const MANIFEST_BYTES: u64 = 4 << 20;

/// Replaces the B-tree file in `directory` with sorted runs. Blocks.
///
/// # Errors
/// `Damaged` if the B-tree is corrupt or belongs to another shard, `NoSpaceToConvert`, or `Failed`.
pub(crate) fn convert(
    directory: &Arc<RunDirectory>,
    shard: ShardId,
    versions: &VersionTracker,
) -> Result<(), StoreError> {
    let path = directory.path.join(FILE_NAME);
    let classify = |error| classify_error(&path, error);
    let (tree, state) = catch_corruption(|| {
        let tree = TreeFile::open(&*directory.disk, &path)?;
        let state = record::shard_state(tree.state.clone())?;
        check_shard(&state, shard)?;
        versions.observe(state.version).map_err(|_| newer_format_error())?;
        Ok((tree, state))
    })
    .map_err(classify)?;
    // A B-tree lists no run, so any run is the leftover of an interrupted conversion or transfer.
    directory.remove_unused(|_| false).map_err(classify)?;
    let needed_bytes = needed_bytes(&tree);
    let free_bytes = directory.disk.free_bytes().map_err(|error| classify(error.into()))?;
    let no_space = StoreError::NoSpaceToConvert {
        dir: directory.path.clone(),
        needed_bytes,
        free_bytes,
        source: io::ErrorKind::StorageFull.into(),
    };
    if free_bytes < needed_bytes {
        return Err(no_space);
    }
    let Err(error) = catch_corruption(|| replace(tree, &state, directory)) else { return Ok(()) };
    if error_chain::causes(&error).filter_map(|cause| cause.downcast_ref::<io::Error>()).any(is_out_of_space)
    {
        // The rename may have taken effect, in which case the runs are the only copy of the rows.
        if is_tree_file(&*directory.disk, &directory.path) {
            let _ = directory.disk.remove(&unfinished_path(&directory.path));
            let _ = directory.remove_unused(|_| false);
        }
        return Err(no_space);
    }
    Err(match error {
        // The B-tree is intact, so the replica must not be set aside.
        EngineError::DamagedRun(_) => StoreError::Failed(error.into()),
        error => classify(error),
    })
}

/// An upper estimate of the size of the new files. It does not count on compression.
fn needed_bytes(tree: &TreeFile) -> u64 {
    let newest = tree.header.tally.unwrap_or_default();
    let history = tree.header.runs.iter().filter(|part| part.replaced_max > tree.state.watermark);
    let tables = history.map(|part| (part.rows, part.bytes)).chain([(newest.rows, newest.bytes)]);
    let table_bytes: u64 = tables.map(|(rows, bytes)| rows * VERSION_OVERHEAD_BYTES + bytes).sum();
    table_bytes + tree.inherited.bytes() as u64 + MANIFEST_BYTES
}

/// Writes and verifies the runs, and commits their manifest.
fn replace(tree: TreeFile, state: &ShardState, directory: &Arc<RunDirectory>) -> Result<(), EngineError> {
    let watermark = state.watermark;
    // The child of a split and the takeover of a merge need the rows outside the bounds.
    let is_pending = !state.is_settled() && !ExtraBug::PendingRowsNotConverted.is_planted();
    let pending = is_pending.then(|| KeyRange::new(Key::FIRST, None));
    let mut builder = RunBuilder::for_new_replica(directory.clone(), state);
    // A shard has no bounds, and no rows, before its genesis entry.
    if let Some(range) = pending.as_ref().or(state.range.as_ref()) {
        let mut rows = unbroken_versions(&tree, range, watermark)?;
        while let Some(key) = rows.next_key()? {
            while let Some((version, _)) = rows.next_version()? {
                builder.add(Row::new(&key, &*version.load()?))?;
            }
        }
    }
    let manifest = builder.into_manifest()?;
    let runs = RunSnapshot::new(tree.header.clone(), manifest.clone(), directory.layout.policy)?;
    let converted = StoreSnapshot::of_runs(runs);
    // Within the bounds, nothing that the B-tree's own digest covers may be missing.
    if let Some(own) = &state.range {
        let original = digest_versions(own, |range| tree.cursor(range, watermark))?;
        check_equal(original, converted.digest_rows(own, watermark)?)?;
    }
    if let Some(all) = &pending {
        let original = digest_versions(all, |range| unbroken_versions(&tree, range, watermark))?;
        check_equal(original, converted.digest_rows(all, watermark)?)?;
    }
    let (header, stored_state) = (tree.header.clone(), tree.state.clone());
    drop(tree);
    write_manifest(directory, &CorruptionFlag::default(), (header, &stored_state), manifest)
}

/// The versions of each key from its newest one down to the first gap.
///
/// The history tables keep the versions of keys that a split has given away, although their successors are gone. A
/// version in a run is valid until the next one, so such a version would revive a key that the other shard has deleted.
/// It would also collide with the same version in a merge that the log repeats. The merge brings every version that a
/// read can still see.
fn unbroken_versions<'a>(
    tree: &'a TreeFile,
    range: &KeyRange,
    watermark: Timestamp,
) -> Result<VersionCursor<'a>, EngineError> {
    let mut rows = tree.cursor(range, watermark)?;
    // The current key, and the time until which its next version must have been valid.
    let mut current: Option<(Cow<'a, Key>, Timestamp)> = None;
    let mut next_row = move || loop {
        if let Some((key, newer)) = current.take()
            && let Some((version, until)) = rows.next_version()?
            && (until == newer || ExtraBug::OrphanedHistoryConverted.is_planted())
        {
            current = Some((key.clone(), version.head().stamp));
            return Ok(Some((key, version, Timestamp::MAX)));
        }
        let Some(key) = rows.next_key()? else { return Ok::<_, EngineError>(None) };
        current = Some((key, Timestamp::MAX));
    };
    VersionCursor::new(vec![Box::new(std::iter::from_fn(move || next_row().transpose()))], watermark)
}

fn check_equal(original: [u8; 32], converted: [u8; 32]) -> Result<(), EngineError> {
    match original == converted {
        true => Ok(()),
        false => Err(EngineError::DamagedRun("the converted rows differ from those of the B-tree".into())),
    }
}
