//! The substitute for a hard link on a file system that has none: a copy that gets its name only when it is
//! complete and durable.

use std::io;
use std::path::Path;

use super::Disk;

/// Copies `from` to a temporary file, syncs it, and calls `rename_to_new` with its name. That function must
/// rename it to `to` unless `to` exists. Calls with the same `to` must not overlap.
pub fn by_copy(
    disk: &dyn Disk,
    from: &Path,
    to: &Path,
    rename_to_new: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    if disk.exists(to)? {
        return Err(io::ErrorKind::AlreadyExists.into());
    }
    let temporary = to.with_added_extension("link.copy");
    disk.copy(from, &temporary)
        .and_then(|()| disk.open(&temporary, false)?.sync_data())
        .and_then(|()| rename_to_new(&temporary))
        // Free the space, because the copy may have failed for lack of it.
        .inspect_err(|_| _ = disk.remove(&temporary))
}
