//! Checks that this machine meets a node's needs: the open file limit, socket buffer sizes and fsync latency.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use nodenomad_machine::process::raise_open_file_limit;
use nodenomad_tui::theme::Severity;
use nodenomad_view::humanize;
use tokio::time::Instant;

use super::{Finding, local};
use crate::output::exit::Exit;
use crate::output::failure::Failure;

/// The recommended minimum for the open file limit. Each shard and each connection uses a file descriptor.
const FILES_MIN: u64 = 4096;
/// The socket buffer size that QUIC requests, in bytes.
const BUFFER_BYTES: u64 = 4 << 20;
/// The number of syncs to time. `SYNC_SLOW` is the highest acceptable median.
const SYNCS: usize = 20;
const SYNC_SLOW: Duration = Duration::from_millis(10);
/// The bytes written before each sync, about the size of a log entry.
const SYNC_BYTES: usize = 4096;

pub async fn check(data: Option<&Path>) -> Vec<Finding> {
    let folder = data.map_or_else(std::env::temp_dir, Path::to_owned);
    let timed = tokio::task::spawn_blocking(move || disk(&folder)).await;
    let disk = timed.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
    [files(), buffers("rmem_max"), buffers("wmem_max"), Some(disk)].into_iter().flatten().collect()
}

fn files() -> Option<Finding> {
    // A node raises its soft limit in the same way, so only the result matters.
    let limit = raise_open_file_limit()?;
    Some(match limit < FILES_MIN {
        true => {
            let text = format!("the open file limit is {limit}; a node needs at least {FILES_MIN}");
            local(
                Severity::Warning,
                text,
                format!(
                    "raise the hard limit: ulimit -n {FILES_MIN} as root, or LimitNOFILE= in the systemd unit"
                ),
            )
        }
        false => local(Severity::Good, format!("the open file limit is {}", humanize::count(limit)), ""),
    })
}

/// Checks a socket buffer limit. Only Linux has these files in `/proc`.
fn buffers(name: &str) -> Option<Finding> {
    let limit: u64 = fs::read_to_string(format!("/proc/sys/net/core/{name}")).ok()?.trim().parse().ok()?;
    (limit < BUFFER_BYTES).then(|| {
        let text = format!(
            "socket buffers are limited to {}; shard migrations are faster with {}",
            humanize::size(limit),
            humanize::size(BUFFER_BYTES)
        );
        local(Severity::Busy, text, format!("sysctl -w net.core.{name}={BUFFER_BYTES}"))
    })
}

/// Measures fsync latency in `folder`. Blocks the thread.
fn disk(folder: &Path) -> Finding {
    let path = folder.join(format!(".nomad-doctor-{}", std::process::id()));
    // `create_new` does not follow a symlink that another user may have planted.
    let created = fs::OpenOptions::new().write(true).create_new(true).open(&path);
    let timed = created.and_then(|file| {
        let timed = time_syncs(file);
        fs::remove_file(&path)?;
        timed
    });
    match timed {
        Err(error) => {
            let failure = Failure::new(Exit::Unreachable, "").caused_by(&error);
            let text = format!("cannot write to {}: {}", folder.display(), failure.because.join(": "));
            local(Severity::Bad, text, "nomad doctor --data DIR, with a node's data directory")
        }
        Ok(took) => {
            let text = format!(
                "fsync takes {} ms in {}",
                humanize::short_ms(took.as_micros() as u64),
                folder.display()
            );
            match took > SYNC_SLOW {
                true => local(
                    Severity::Warning,
                    text + ": every write waits for an fsync",
                    "use a faster disk for --data",
                ),
                false => local(Severity::Good, text, ""),
            }
        }
    }
}

/// Returns the median latency of a small write followed by a sync.
fn time_syncs(mut file: fs::File) -> std::io::Result<Duration> {
    let mut took = Vec::new();
    for _ in 0..SYNCS {
        let begin = Instant::now();
        file.write_all(&[0; SYNC_BYTES])?;
        file.sync_data()?;
        took.push(begin.elapsed());
    }
    took.sort();
    Ok(took[SYNCS / 2])
}
