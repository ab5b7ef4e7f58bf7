//! Client-side state of transactions that span several commands. The read set and buffered writes of each
//! transaction are stored in its own directory under `$XDG_STATE_HOME/nodenomad/transactions`.
//!
//! | stage | file contents | next step |
//! |---|---|---|
//! | open | the read set and buffered writes | more operations, commit or rollback |
//! | committing | the same, plus the ID under which the commit is sent | repeat the commit until the outcome is known |
//!
//! The committing stage is persisted before anything is sent. An interrupted commit can therefore be
//! repeated, and commits at most once. After a commit, only a file with the commit timestamp remains, so that
//! a repeated commit reports the same outcome.
//!
//! Guarantees: a file lock admits one command per transaction at a time, and others wait. Files are replaced
//! atomically, and only their owner can read them. A transaction that has been unused for a day is deleted
//! when the next one begins.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use nodenomad_client::{Client, Draft, FinalizedTxn, private_file};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_net::rng::Rng;
use serde::{Deserialize, Serialize};

use crate::cluster::poll;
use crate::input::path_arg::state_folder;
use crate::output::exit::Exit;
use crate::output::failure::{Failure, OrFail};
use crate::output::format;

/// Maximum file size in bytes, enough for the largest transaction in base64.
const FILE_MAX_BYTES: u64 = 128 << 20;
/// A transaction that has been unused for this long is deleted.
const RETENTION: Duration = Duration::from_secs(24 * 60 * 60);
/// Interval between attempts to lock a transaction that another command is using.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The format version of the files that this program writes.
const FORMAT_VERSION: u32 = 1;

const FILE: &str = "transaction.json";
const LOCK: &str = "lock";
const COMMITTED: &str = "committed";

/// The persisted state of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredTxn {
    form: u32,
    cluster_id: String,
    pub read_only: bool,
    /// Whether the commit validates the read set even if nothing was written.
    #[serde(default)]
    pub strict: bool,
    pub stage: TxnStage,
    /// The transaction as serialized by the client library, in base64.
    transaction: String,
    /// Keys whose last write failed. The transaction cannot be committed until each is written successfully.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub failed_writes: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TxnStage {
    Open,
    Committing,
}

/// The directory of all the user's transactions.
pub struct TxnStore {
    folder: PathBuf,
}

/// A stored transaction that is locked for this command's exclusive use.
pub struct LockedTxn {
    name: String,
    folder: PathBuf,
    pub stored: StoredTxn,
    _lock: File,
}

impl StoredTxn {
    pub fn open(cluster_id: String, read_only: bool, draft: &Draft) -> StoredTxn {
        let transaction = BASE64_STANDARD.encode(draft.to_bytes());
        StoredTxn {
            form: FORMAT_VERSION,
            cluster_id,
            read_only,
            strict: false,
            stage: TxnStage::Open,
            transaction,
            failed_writes: BTreeSet::new(),
        }
    }

    /// Returns the read set and buffered writes of an open transaction.
    pub fn draft(&self) -> Result<Draft, Failure> {
        let what = || "cannot continue the transaction".to_owned();
        match self.stage {
            TxnStage::Open => Draft::from_bytes(&self.bytes()?).or_fail(what),
            TxnStage::Committing => Err(Failure::usage(what())
                .because("a commit was attempted, and its outcome is unknown")
                .hint("repeat nomad txn commit; the transaction commits at most once")),
        }
    }

    /// Returns the finalized transaction whose commit is in progress.
    pub fn sealed(&self) -> Result<FinalizedTxn, Failure> {
        FinalizedTxn::from_bytes(&self.bytes()?).or_fail(|| "cannot continue the transaction".to_owned())
    }

    /// Checks that the transaction belongs to the cluster that the command is connected to.
    pub fn check_cluster(&self, client: &Client) -> Result<(), Failure> {
        match client.map().cluster_id == self.cluster_id {
            true => Ok(()),
            false => Err(Failure::usage("the transaction belongs to another cluster")
                .hint("use the same -c or -e as for `nomad txn begin`")),
        }
    }

    fn bytes(&self) -> Result<Vec<u8>, Failure> {
        BASE64_STANDARD.decode(&self.transaction).map_err(|error| {
            Failure::new(Exit::Damaged, "the transaction's state file is corrupt")
                .caused_by(&error)
                .hint(RESTART_HINT)
        })
    }
}

/// The hint for a transaction that cannot continue.
pub const RESTART_HINT: &str = "T=$(nomad txn begin), then repeat the transaction";

impl TxnStore {
    /// Returns the store of the current user.
    pub fn for_user() -> Result<TxnStore, Failure> {
        Ok(TxnStore::in_folder(state_folder()?.join("transactions")))
    }

    fn in_folder(folder: PathBuf) -> TxnStore {
        TxnStore { folder }
    }

    /// Stores a new transaction and returns its name.
    pub fn begin(&self, stored: &StoredTxn) -> Result<String, Failure> {
        let what = || format!("cannot write to {}", self.folder.display());
        private_file::make_folder(&self.folder).or_fail(what)?;
        self.remove_expired();
        let rng = Rng::system();
        loop {
            let name = format!("t{:08x}", rng.number() as u32);
            let folder = self.folder.join(&name);
            match std::fs::create_dir(&folder) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                created => {
                    created.and_then(|()| File::create(folder.join(LOCK)).map(drop)).or_fail(what)?;
                    write(&folder, stored)?;
                    return Ok(name);
                }
            }
        }
    }

    /// Locks and loads a transaction, waiting while another command uses it. Returns `None` if there is no
    /// transaction with this name.
    pub async fn find(&self, name: &str, timeout: Duration) -> Result<Option<LockedTxn>, Failure> {
        let folder = self.folder_of(name)?;
        let what = || format!("cannot read {}", folder.display());
        let lock = match File::options().append(true).open(folder.join(LOCK)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            lock => lock.or_fail(what)?,
        };
        poll::until(timeout, LOCK_POLL_INTERVAL, || async { lock.try_lock().ok() }).await.ok_or_else(
            || {
                Failure::new(Exit::Unreachable, format!("another command is still using {name}"))
                    .hint("retry after that command has finished")
            },
        )?;
        match private_file::read_up_to(&folder.join(FILE), FILE_MAX_BYTES) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            text => {
                let stored = read(&text.or_fail(what)?, name)?;
                Ok(Some(LockedTxn { name: name.to_owned(), folder, stored, _lock: lock }))
            }
        }
    }

    /// Like [`TxnStore::find`], but fails if the transaction does not exist.
    pub async fn acquire(&self, name: &str, timeout: Duration) -> Result<LockedTxn, Failure> {
        self.find(name, timeout).await?.ok_or_else(|| self.not_found(name))
    }

    /// Loads a transaction without locking it.
    pub fn peek(&self, name: &str) -> Result<StoredTxn, Failure> {
        let folder = self.folder_of(name)?;
        match private_file::read_up_to(&folder.join(FILE), FILE_MAX_BYTES) {
            Err(error) if error.kind() == ErrorKind::NotFound => Err(self.not_found(name)),
            text => read(&text.or_fail(|| format!("cannot read {}", folder.display()))?, name),
        }
    }

    /// The commit timestamp of a transaction that was committed during the last day.
    pub fn committed_at(&self, name: &str) -> Option<Timestamp> {
        let text =
            private_file::read_up_to(&self.folder_of(name).ok()?.join(COMMITTED), FILE_MAX_BYTES).ok()?;
        text.parse().ok().map(Timestamp)
    }

    fn not_found(&self, name: &str) -> Failure {
        match self.committed_at(name) {
            Some(at) => Failure::usage(format!("{name} was committed at {}", format::datetime(at.ms())))
                .hint("T=$(nomad txn begin) for further changes"),
            None => Failure::usage(format!("transaction {name} does not exist"))
                .because("it was rolled back or aborted, or it was last used more than a day ago")
                .hint("T=$(nomad txn begin) for a new transaction"),
        }
    }

    fn folder_of(&self, name: &str) -> Result<PathBuf, Failure> {
        match is_valid_name(name) {
            true => Ok(self.folder.join(name)),
            false => Err(Failure::usage(format!(
                "`{name}` is not a transaction name printed by `nomad txn begin`"
            ))
            .hint("T=$(nomad txn begin), then nomad txn get $T KEY")),
        }
    }

    /// Lists all transactions, each with its stage and the time of its last use.
    pub fn list(&self) -> Result<Vec<(String, TxnStage, SystemTime)>, Failure> {
        let mut all = Vec::new();
        for name in self.names()? {
            let folder = self.folder.join(&name);
            // Skip a transaction that ended in the meantime.
            let Ok(text) = private_file::read_up_to(&folder.join(FILE), FILE_MAX_BYTES) else { continue };
            let touched = std::fs::metadata(&folder).and_then(|metadata| metadata.modified());
            all.push((name.clone(), read(&text, &name)?.stage, touched.unwrap_or(SystemTime::UNIX_EPOCH)));
        }
        Ok(all)
    }

    fn names(&self) -> Result<Vec<String>, Failure> {
        let listed = match std::fs::read_dir(&self.folder) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            listed => listed.or_fail(|| format!("cannot list {}", self.folder.display()))?,
        };
        let names = listed.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        let mut names: Vec<String> = names.filter(|name| is_valid_name(name)).collect();
        names.sort();
        Ok(names)
    }

    /// Deletes expired transactions. This is best effort, so errors are ignored.
    fn remove_expired(&self) {
        let now = SystemTime::now();
        for name in self.names().unwrap_or_default() {
            let folder = self.folder.join(name);
            let touched = std::fs::metadata(&folder).and_then(|metadata| metadata.modified());
            let age = touched.ok().and_then(|touched| now.duration_since(touched).ok());
            if age.is_some_and(|age| age > RETENTION) {
                let _ = std::fs::remove_dir_all(&folder);
            }
        }
    }
}

impl LockedTxn {
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Saves the current state of the open transaction.
    pub fn save(&mut self, draft: &Draft) -> Result<(), Failure> {
        self.write(TxnStage::Open, draft.to_bytes())
    }

    /// Saves the finalized transaction before its commit is sent.
    pub fn save_committing(&mut self, sealed: &FinalizedTxn) -> Result<(), Failure> {
        self.write(TxnStage::Committing, sealed.to_bytes())
    }

    /// Records that a write to this key failed.
    pub fn record_failed_write(&mut self, key: String) -> Result<(), Failure> {
        self.stored.failed_writes.insert(key);
        write(&self.folder, &self.stored)
    }

    /// Replaces the transaction with its commit timestamp.
    pub fn mark_committed(self, at: Timestamp) -> Result<(), Failure> {
        private_file::write(&self.folder.join(COMMITTED), at.to_string().as_bytes())
            .and_then(|()| std::fs::remove_file(self.folder.join(FILE)))
            .or_fail(|| {
                format!("the transaction was committed, but {} cannot be updated", self.folder.display())
            })
            .map_err(Failure::after_changes)
    }

    /// Deletes the transaction's state.
    pub fn remove(self) -> Result<(), Failure> {
        let removed = std::fs::remove_dir_all(&self.folder);
        removed.or_fail(|| format!("cannot remove {}", self.folder.display()))
    }

    fn write(&mut self, stage: TxnStage, bytes: Vec<u8>) -> Result<(), Failure> {
        let stored = StoredTxn { stage, transaction: BASE64_STANDARD.encode(bytes), ..self.stored.clone() };
        write(&self.folder, &stored)?;
        self.stored = stored;
        Ok(())
    }
}

fn write(folder: &Path, stored: &StoredTxn) -> Result<(), Failure> {
    let text = serde_json::to_vec(stored).expect("the state has string keys and always serializes");
    if text.len() as u64 > FILE_MAX_BYTES {
        return Err(
            Failure::usage("the transaction is too large").hint("split the work into several transactions")
        );
    }
    let file = folder.join(FILE);
    private_file::write(&file, &text).or_fail(|| format!("cannot write {}", file.display()))
}

fn read(text: &str, name: &str) -> Result<StoredTxn, Failure> {
    let damaged =
        || Failure::new(Exit::Damaged, format!("the state file of {name} is corrupt")).hint(RESTART_HINT);
    let stored: StoredTxn = serde_json::from_str(text).map_err(|error| damaged().caused_by(&error))?;
    match stored.form {
        FORMAT_VERSION => Ok(stored),
        version => Err(damaged().because(format!(
            "the file has format version {version}, but this program supports version {FORMAT_VERSION}"
        ))),
    }
}

/// Validates a transaction name. A valid name cannot escape the directory.
fn is_valid_name(name: &str) -> bool {
    name.len() == 9 && name.starts_with('t') && name[1..].bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    const TIMEOUT: Duration = Duration::from_millis(100);

    fn stored() -> StoredTxn {
        StoredTxn::open("c1".to_owned(), false, &Draft::at(Timestamp(7)))
    }

    #[tokio::test]
    async fn transaction_is_locked_and_persists_until_removed() {
        let home = tempfile::tempdir().unwrap();
        let store = TxnStore::in_folder(home.path().join("a/b"));
        let name = store.begin(&stored()).unwrap();
        let listed = store.list().unwrap();
        assert_eq!((&listed[0].0, listed[0].1, listed.len()), (&name, TxnStage::Open, 1));
        let mode = std::fs::metadata(store.folder.join(&name).join(FILE)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let mut txn = store.acquire(&name, TIMEOUT).await.unwrap();
        assert_eq!(store.peek(&name).unwrap(), txn.stored, "peek does not wait for the lock");
        assert_eq!(store.acquire(&name, TIMEOUT).await.err().unwrap().exit, Exit::Unreachable);
        txn.save(&Draft::at(Timestamp(8))).unwrap();
        drop(txn);
        let txn = store.acquire(&name, TIMEOUT).await.unwrap();
        assert_eq!(txn.stored.draft().unwrap().snapshot(), Some(Timestamp(8)));
        txn.remove().unwrap();
        assert!(store.find(&name, TIMEOUT).await.unwrap().is_none() && store.names().unwrap().is_empty());
    }

    #[tokio::test]
    async fn names_cannot_escape_the_directory() {
        let home = tempfile::tempdir().unwrap();
        let store = TxnStore::in_folder(home.path().to_owned());
        for name in ["", "t", "../../etc", "t/../../x", "t123456789", "t00000000deadbeef-1-7-EGE"] {
            assert_eq!(store.find(name, TIMEOUT).await.err().unwrap().exit, Exit::Usage, "{name}");
        }
    }

    #[test]
    fn begin_removes_expired_transactions() {
        let home = tempfile::tempdir().unwrap();
        let store = TxnStore::in_folder(home.path().to_owned());
        let (old, young) = (store.begin(&stored()).unwrap(), store.begin(&stored()).unwrap());
        let long_ago = SystemTime::now() - 2 * RETENTION;
        File::open(store.folder.join(&old)).unwrap().set_modified(long_ago).unwrap();
        let next = store.begin(&stored()).unwrap();
        let mut left = [young, next];
        left.sort();
        assert_eq!(store.names().unwrap(), left);
    }
}
