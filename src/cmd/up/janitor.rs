//! The directory of a temporary cluster, and the process that deletes it.
//!
//! A process that is killed cannot clean up, so the directory belongs to a separate *janitor* process. The janitor
//! creates the directory, prints its path, waits for the end of its standard input, and deletes the directory. The
//! kernel closes that pipe however `nomad up` ends.
//!
//! If the janitor is killed too, a later janitor deletes the directory. Both processes hold a shared lock on it, so a
//! directory that can be locked exclusively is abandoned.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use crate::cluster::local_node::remove_nomad_env;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::ui::Ui;
use nodenomad_net::rng::Rng;

const NAME_PREFIX: &str = "nodenomad-temporary-";
/// Created after the directory is locked, so that a new directory is never mistaken for an abandoned one.
const MARKER: &str = "disposable";
/// Nodes that are being killed can still create files, so a removal is retried.
const REMOVAL_ATTEMPTS: u32 = 50;
const REMOVAL_DELAY: Duration = Duration::from_millis(100);

/// A private directory that does not outlive this process.
pub struct DisposableDir {
    path: PathBuf,
    janitor: Child,
    _lock: File,
}

impl DisposableDir {
    pub async fn create() -> Result<DisposableDir, Failure> {
        let what = || "cannot start the process that deletes the temporary directory".to_owned();
        let mut command = Command::new(crate::output::program_name::executable());
        remove_nomad_env(&mut command);
        // In its own process group, the janitor survives a signal to the group of the test program.
        command.args(["up", "--janitor"]).process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut janitor = command.spawn().or_fail(what)?;
        let mut lines = BufReader::new(janitor.stdout.take().expect("stdout is piped")).lines();
        let line = lines.next_line().await.or_fail(what)?.unwrap_or_default();
        let parent = std::path::absolute(std::env::temp_dir()).or_fail(what)?;
        if !line.starts_with(NAME_PREFIX) {
            return Err(Failure::usage(format!("cannot create a directory in {}", parent.display()))
                .because(line)
                .hint("set TMPDIR to a writable directory"));
        }
        let path = parent.join(line);
        let lock = lock_shared(&path).or_fail(|| format!("cannot lock {}", path.display()))?;
        Ok(DisposableDir { path, janitor, _lock: lock })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns once the directory is deleted.
    pub async fn remove(mut self) -> Result<(), Failure> {
        // Waiting closes the janitor's input.
        let _ = self.janitor.wait().await;
        remove(&self.path).or_fail(|| format!("cannot delete {}", self.path.display()))
    }
}

/// Runs the janitor. Its only output is the name of the new directory, or the reason why there is none.
pub fn run(ui: &Ui) -> CommandResult {
    let name = format!("{NAME_PREFIX}{:016x}", Rng::system().number());
    let parent = std::env::temp_dir();
    let path = parent.join(&name);
    if let Err(error) = fs::DirBuilder::new().mode(0o700).create(&path) {
        ui.line(&error.to_string())?;
        return Ok(Exit::Usage);
    }
    let lock = lock_shared(&path).and_then(|lock| File::create(path.join(MARKER)).map(|_| lock));
    if ui.line(&lock.as_ref().map_or_else(ToString::to_string, |_| name)).is_ok() {
        remove_abandoned(&parent);
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
    }
    for _ in 1..REMOVAL_ATTEMPTS {
        if remove(&path).is_ok() {
            return Ok(Exit::Done);
        }
        std::thread::sleep(REMOVAL_DELAY);
    }
    remove(&path).or_fail(|| format!("cannot delete {}", path.display()))?;
    Ok(Exit::Done)
}

fn lock_shared(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    file.lock_shared()?;
    Ok(file)
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Deletes this user's temporary clusters whose processes have all ended.
fn remove_abandoned(parent: &Path) {
    let user = rustix::process::geteuid().as_raw();
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let path = entry.path();
        // The metadata of an entry does not follow symbolic links.
        if entry.file_name().to_string_lossy().starts_with(NAME_PREFIX)
            && entry.metadata().is_ok_and(|metadata| metadata.is_dir() && metadata.uid() == user)
            && path.join(MARKER).exists()
            && File::open(&path).is_ok_and(|dir| dir.try_lock().is_ok())
        {
            let _ = remove(&path);
        }
    }
}
