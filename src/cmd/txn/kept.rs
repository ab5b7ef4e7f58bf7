//! Transactions between two commands of a shell script: what each has read and wants to write, in a folder of
//! its own below `$XDG_STATE_HOME/nodenomad/transactions`.
//!
//! | stage | in the file | what follows |
//! |---|---|---|
//! | open | what was read and is to be written | more of it, commit or rollback |
//! | committing | the same with the name under which it is sent | the same commit again, until it is heard how it came out |
//!
//! The second is on disk before anything is sent, so whoever is interrupted can commit again, and it is
//! committed once. After a commit, only a file with its timestamp stays, so that a repeated commit reports the
//! same outcome.
//!
//! Promises: one command at a time works on a transaction, others wait; a reader finds the old file or the
//! new one; only their owner can read them. Does not: keep them for ever. What nobody has touched for a day
//! goes when the next one begins.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use etcetera::BaseStrategy;
use serde::{Deserialize, Serialize};

use crate::exit::Exit;
use crate::fail::{Failure, OrFail};
use crate::{private_file, spell};
use nodenomad_client::{Client, Draft, Sealed};
use nodenomad_model::time::Timestamp;
use nodenomad_net::chance::Chance;

/// The largest file, bytes: the largest transaction in base64.
const FILE_MAX_BYTES: u64 = 128 << 20;
/// What was not touched for so long goes.
const KEPT_FOR: Duration = Duration::from_secs(24 * 60 * 60);
/// How often a command looks whether another one is done with the transaction.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// The form of the file that this program writes.
const FORM: u32 = 1;

const FILE: &str = "transaction.json";
const LOCK: &str = "lock";
const COMMITTED: &str = "committed";

/// What is stored of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stored {
    form: u32,
    cluster_id: String,
    pub read_only: bool,
    pub stage: Stage,
    /// Base64 of what the client library makes of it.
    transaction: String,
    /// Keys whose last write failed. The transaction cannot be committed until each is written successfully.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub failed_writes: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    Open,
    Committing,
}

/// All transactions of the user's.
pub struct Transactions {
    folder: PathBuf,
}

/// One of them, which no other command works on.
pub struct Kept {
    name: String,
    folder: PathBuf,
    pub stored: Stored,
    _lock: File,
}

impl Stored {
    pub fn open(cluster_id: String, read_only: bool, draft: &Draft) -> Stored {
        let transaction = BASE64_STANDARD.encode(draft.to_bytes());
        Stored {
            form: FORM,
            cluster_id,
            read_only,
            stage: Stage::Open,
            transaction,
            failed_writes: BTreeSet::new(),
        }
    }

    /// What was read and is to be written.
    pub fn draft(&self) -> Result<Draft, Failure> {
        let what = || "cannot go on with the transaction".to_owned();
        match self.stage {
            Stage::Open => Draft::from_bytes(&self.bytes()?).or_fail(what),
            Stage::Committing => Err(Failure::usage(what())
                .because("it was to be committed, and nobody has heard how that came out")
                .cure("nomad txn commit, again: it is committed once")),
        }
    }

    /// What is being committed.
    pub fn sealed(&self) -> Result<Sealed, Failure> {
        Sealed::from_bytes(&self.bytes()?).or_fail(|| "cannot go on with the transaction".to_owned())
    }

    /// The stored transaction belongs to the cluster that the command has reached.
    pub fn check_cluster(&self, client: &Client) -> Result<(), Failure> {
        match client.map().cluster_id == self.cluster_id {
            true => Ok(()),
            false => Err(Failure::usage("the transaction was begun in another cluster")
                .cure("the same with the -c or -e that `nomad txn begin` had")),
        }
    }

    fn bytes(&self) -> Result<Vec<u8>, Failure> {
        BASE64_STANDARD.decode(&self.transaction).map_err(|error| {
            Failure::new(Exit::Damaged, "the file of the transaction is damaged").caused_by(&error).cure(ANEW)
        })
    }
}

/// What helps if there is nothing left of a transaction.
pub const ANEW: &str = "T=$(nomad txn begin), and all of it again";

impl Transactions {
    /// Those of this user.
    pub fn of_user() -> Result<Transactions, Failure> {
        Ok(Transactions::in_folder(state_folder()?.join("transactions")))
    }

    fn in_folder(folder: PathBuf) -> Transactions {
        Transactions { folder }
    }

    /// Keeps a new one; returns its name.
    pub fn begin(&self, stored: &Stored) -> Result<String, Failure> {
        let what = || format!("cannot write to {}", self.folder.display());
        private_file::make_folder(&self.folder).or_fail(what)?;
        self.sweep();
        let chance = Chance::system();
        loop {
            let name = format!("t{:08x}", chance.number() as u32);
            let folder = self.folder.join(&name);
            match std::fs::create_dir(&folder) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                made => {
                    made.and_then(|()| File::create(folder.join(LOCK)).map(drop)).or_fail(what)?;
                    write(&folder, stored)?;
                    return Ok(name);
                }
            }
        }
    }

    /// Takes one; waits while another command works on it. `None`: there is none of this name (any more).
    pub async fn find(&self, name: &str, limit: Duration) -> Result<Option<Kept>, Failure> {
        let folder = self.folder_of(name)?;
        let what = || format!("cannot read {}", folder.display());
        let lock = match File::options().append(true).open(folder.join(LOCK)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            lock => lock.or_fail(what)?,
        };
        let waited = tokio::time::timeout(limit, async {
            while lock.try_lock().is_err() {
                tokio::time::sleep(LOOK_EVERY).await;
            }
        });
        waited.await.map_err(|_| {
            Failure::new(Exit::Unreachable, format!("another command is still at work on {name}"))
                .cure("the same again once that has ended")
        })?;
        match private_file::read_up_to(&folder.join(FILE), FILE_MAX_BYTES) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            text => {
                let stored = read(&text.or_fail(what)?, name)?;
                Ok(Some(Kept { name: name.to_owned(), folder, stored, _lock: lock }))
            }
        }
    }

    /// As [`Transactions::find`]; it must be there.
    pub async fn take(&self, name: &str, limit: Duration) -> Result<Kept, Failure> {
        self.find(name, limit).await?.ok_or_else(|| self.absent(name))
    }

    /// What is stored of one, whoever works on it just now.
    pub fn look(&self, name: &str) -> Result<Stored, Failure> {
        let folder = self.folder_of(name)?;
        match private_file::read_up_to(&folder.join(FILE), FILE_MAX_BYTES) {
            Err(error) if error.kind() == ErrorKind::NotFound => Err(self.absent(name)),
            text => read(&text.or_fail(|| format!("cannot read {}", folder.display()))?, name),
        }
    }

    /// The commit timestamp of a transaction that was committed during the last day.
    pub fn committed_at(&self, name: &str) -> Option<Timestamp> {
        let text =
            private_file::read_up_to(&self.folder_of(name).ok()?.join(COMMITTED), FILE_MAX_BYTES).ok()?;
        text.parse().ok().map(Timestamp)
    }

    fn absent(&self, name: &str) -> Failure {
        match self.committed_at(name) {
            Some(at) => Failure::usage(format!("{name} was committed at {}", spell::moment(at.ms())))
                .cure("T=$(nomad txn begin) for further changes"),
            None => Failure::usage(format!("there is no transaction {name}"))
                .because("it was rolled back or aborted, or it was last used more than a day ago")
                .cure("T=$(nomad txn begin) for a new transaction"),
        }
    }

    fn folder_of(&self, name: &str) -> Result<PathBuf, Failure> {
        match is_name(name) {
            true => Ok(self.folder.join(name)),
            false => {
                Err(Failure::usage(format!("`{name}` is no transaction that `nomad txn begin` has begun"))
                    .cure("T=$(nomad txn begin), then nomad txn get $T KEY"))
            }
        }
    }

    /// All of them: each with its stage, and when a command has worked on it last.
    pub fn all(&self) -> Result<Vec<(String, Stage, SystemTime)>, Failure> {
        let mut all = Vec::new();
        for name in self.names()? {
            let folder = self.folder.join(&name);
            // One that ends meanwhile is none any more.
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
        let mut names: Vec<String> = names.filter(|name| is_name(name)).collect();
        names.sort();
        Ok(names)
    }

    /// Removes what nobody will come back for. What goes wrong here is nobody's trouble.
    fn sweep(&self) {
        let now = SystemTime::now();
        for name in self.names().unwrap_or_default() {
            let folder = self.folder.join(name);
            let touched = std::fs::metadata(&folder).and_then(|metadata| metadata.modified());
            let age = touched.ok().and_then(|touched| now.duration_since(touched).ok());
            if age.is_some_and(|age| age > KEPT_FOR) {
                let _ = std::fs::remove_dir_all(&folder);
            }
        }
    }
}

impl Kept {
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Keeps what has become of it.
    pub fn keep(&mut self, draft: &Draft) -> Result<(), Failure> {
        self.write(Stage::Open, draft.to_bytes())
    }

    /// Keeps what is about to be sent.
    pub fn commits(&mut self, sealed: &Sealed) -> Result<(), Failure> {
        self.write(Stage::Committing, sealed.to_bytes())
    }

    /// Records that a write to this key failed.
    pub fn fail_write(&mut self, key: String) -> Result<(), Failure> {
        self.stored.failed_writes.insert(key);
        write(&self.folder, &self.stored)
    }

    /// Replaces the transaction with its commit timestamp.
    pub fn committed(self, at: Timestamp) -> Result<(), Failure> {
        private_file::write(&self.folder.join(COMMITTED), at.to_string().as_bytes())
            .and_then(|()| std::fs::remove_file(self.folder.join(FILE)))
            .or_fail(|| {
                format!("the transaction was committed, but {} cannot be updated", self.folder.display())
            })
            .map_err(Failure::after_changes)
    }

    /// Forgets it.
    pub fn end(self) -> Result<(), Failure> {
        let removed = std::fs::remove_dir_all(&self.folder);
        removed.or_fail(|| format!("cannot remove {}", self.folder.display()))
    }

    fn write(&mut self, stage: Stage, bytes: Vec<u8>) -> Result<(), Failure> {
        let stored = Stored { stage, transaction: BASE64_STANDARD.encode(bytes), ..self.stored.clone() };
        write(&self.folder, &stored)?;
        self.stored = stored;
        Ok(())
    }
}

/// Where this program keeps what is worth keeping between two runs, and no more than that.
pub fn state_folder() -> Result<PathBuf, Failure> {
    let places = etcetera::base_strategy::Xdg::new().map_err(|error| {
        Failure::usage("cannot find your home directory").caused_by(&error).cure("the same with HOME set")
    })?;
    Ok(places.state_dir().unwrap_or_else(|| places.data_dir()).join("nodenomad"))
}

fn write(folder: &Path, stored: &Stored) -> Result<(), Failure> {
    let text = serde_json::to_vec(stored).expect("it has string keys and no failing parts");
    if text.len() as u64 > FILE_MAX_BYTES {
        return Err(Failure::usage("that is more than a transaction may be")
            .cure("several transactions, each with a part of it"));
    }
    let file = folder.join(FILE);
    private_file::write(&file, &text).or_fail(|| format!("cannot write {}", file.display()))
}

fn read(text: &str, name: &str) -> Result<Stored, Failure> {
    let damaged = || Failure::new(Exit::Damaged, format!("the file of {name} is damaged")).cure(ANEW);
    let stored: Stored = serde_json::from_str(text).map_err(|error| damaged().caused_by(&error))?;
    match stored.form {
        FORM => Ok(stored),
        form => Err(damaged().because(format!("its form is {form}, and this program knows {FORM}"))),
    }
}

/// A name leads nowhere but into the folder.
fn is_name(name: &str) -> bool {
    name.len() == 9 && name.starts_with('t') && name[1..].bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    const LIMIT: Duration = Duration::from_millis(100);

    fn stored() -> Stored {
        Stored::open("c1".to_owned(), false, &Draft::at(Timestamp(7)))
    }

    #[tokio::test]
    async fn it_is_kept_until_its_end_and_one_works_on_it_at_a_time() {
        let home = tempfile::tempdir().unwrap();
        let all = Transactions::in_folder(home.path().join("a/b"));
        let name = all.begin(&stored()).unwrap();
        let listed = all.all().unwrap();
        assert_eq!((&listed[0].0, listed[0].1, listed.len()), (&name, Stage::Open, 1));
        let mode = std::fs::metadata(all.folder.join(&name).join(FILE)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let mut kept = all.take(&name, LIMIT).await.unwrap();
        assert_eq!(all.look(&name).unwrap(), kept.stored, "who only looks does not wait");
        assert_eq!(all.take(&name, LIMIT).await.err().unwrap().exit, Exit::Unreachable);
        kept.keep(&Draft::at(Timestamp(8))).unwrap();
        drop(kept);
        let kept = all.take(&name, LIMIT).await.unwrap();
        assert_eq!(kept.stored.draft().unwrap().snapshot(), Some(Timestamp(8)));
        kept.end().unwrap();
        assert!(all.find(&name, LIMIT).await.unwrap().is_none() && all.names().unwrap().is_empty());
    }

    #[tokio::test]
    async fn a_name_leads_nowhere_else() {
        let home = tempfile::tempdir().unwrap();
        let all = Transactions::in_folder(home.path().to_owned());
        for name in ["", "t", "../../etc", "t/../../x", "t123456789", "t00000000deadbeef-1-7-EGE"] {
            assert_eq!(all.find(name, LIMIT).await.err().unwrap().exit, Exit::Usage, "{name}");
        }
    }

    #[test]
    fn what_is_old_goes_when_the_next_one_begins() {
        let home = tempfile::tempdir().unwrap();
        let all = Transactions::in_folder(home.path().to_owned());
        let (old, young) = (all.begin(&stored()).unwrap(), all.begin(&stored()).unwrap());
        let long_ago = SystemTime::now() - 2 * KEPT_FOR;
        File::open(all.folder.join(&old)).unwrap().set_modified(long_ago).unwrap();
        let next = all.begin(&stored()).unwrap();
        let mut left = [young, next];
        left.sort();
        assert_eq!(all.names().unwrap(), left);
    }
}
