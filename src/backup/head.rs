//! The head file and the wrapped keys of a backup location, and the protocol that creates them.
//!
//! The head file marks a folder or bucket prefix as a backup location and records whether it is encrypted. It is
//! written last, so a location without it is either new or unavailable, for example because a mount was lost.
//!
//! Some S3 servers ignore conditional writes, so creation uses lock files for mutual exclusion:
//!
//! 1. Write `locks/RANDOM`.
//! 2. List `locks/`. If it contains another recent lock, remove this command's lock and fail with
//!    [`BackupError::Busy`]. Of two concurrent commands, at least one sees the other's lock.
//! 3. Write the key, then the head. Remove the lock.
//!
//! ## Invariants and what guards each
//!
//! - A key file is never overwritten, and one secret unwraps at most one key: guarded by
//!   `backup::head::tests::concurrent_and_interrupted_creations_agree_on_the_key`.

use bytes::Bytes;
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use serde::{Deserialize, Serialize};

use super::encryption::{RepositoryKey, WrappedKey};
use super::error::{BackupError, Damage, HEAD_FILE};
use super::location::{Location, LocationError};
use nodenomad_net::identity::{Secrets, password};

/// The format version that this program writes.
const FORMAT_VERSION: u32 = 1;
const KEYS: &str = "keys";
const LOCKS: &str = "locks";
/// An older lock was left by a command that crashed.
pub const LOCK_EXPIRY_MS: u64 = 10 * 60_000;

#[derive(Serialize, Deserialize)]
pub(crate) struct HeadFile {
    form: u32,
    pub encrypted: bool,
}

#[derive(Serialize, Deserialize)]
struct StoredKey {
    salt: String,
    sealed: String,
}

/// Reads the head file. Returns `None` if there is none.
pub(crate) async fn read(location: &Location) -> Result<Option<HeadFile>, BackupError> {
    let content = match location.get(HEAD_FILE).await {
        Err(LocationError::NotFound { .. }) => return Ok(None),
        content => content?,
    };
    let head: HeadFile = serde_json::from_slice(&content)
        .map_err(|_| BackupError::damaged(format!("{HEAD_FILE} in {}", location.name()), Damage::Content))?;
    match head.form > FORMAT_VERSION {
        true => {
            Err(BackupError::UnsupportedVersion { location: location.name().to_owned(), version: head.form })
        }
        false => Ok(Some(head)),
    }
}

pub(crate) async fn write(location: &Location, encrypted: bool) -> Result<(), BackupError> {
    Ok(location.put(HEAD_FILE, json(&HeadFile { form: FORMAT_VERSION, encrypted })).await?)
}

/// The wrapped keys of a location. Other files in their folder are ignored.
pub(crate) async fn wrapped_keys(location: &Location) -> Result<Vec<WrappedKey>, BackupError> {
    let mut keys = Vec::new();
    for file in location.list(KEYS).await?.iter().filter(|file| file.name.ends_with(".json")) {
        if let Ok(StoredKey { salt, sealed }) = serde_json::from_slice(&location.get(&file.name).await?)
            && let (Some(salt), Some(sealed)) = (unhex(&salt), unhex(&sealed))
        {
            keys.push(WrappedKey { salt, ciphertext: sealed });
        }
    }
    Ok(keys)
}

/// The key of an encrypted location, unwrapped with the content of the user's key file.
pub(crate) async fn unwrap_key(
    location: &Location,
    secret: Option<&[u8]>,
) -> Result<RepositoryKey, BackupError> {
    let (keys, location) = (wrapped_keys(location).await?, location.name().to_owned());
    match secret {
        _ if keys.is_empty() => Err(BackupError::KeyMissing { location }),
        None => Err(BackupError::NeedsKey { location }),
        Some(secret) => {
            let unwrap = |form: &Vec<u8>| keys.iter().find_map(|key| RepositoryKey::unwrap(key, form).ok());
            secret_forms(secret).iter().find_map(unwrap).ok_or(BackupError::WrongKey { location })
        }
    }
}

/// The secrets that a key file stands for: its normalized text, and its exact bytes without trailing line ends.
/// A location that was created before release 0.3.0 has only the second form. The forms are equal for a clean file.
pub fn secret_forms(file: &[u8]) -> Vec<Vec<u8>> {
    let length = file.iter().rposition(|byte| !matches!(byte, b'\n' | b'\r')).map_or(0, |last| last + 1);
    let normalized = password::normalize(file).map(String::into_bytes);
    let mut forms: Vec<_> = normalized.into_iter().chain([file[..length].to_vec()]).collect();
    forms.dedup();
    forms
}

/// Writes the key and the head of a new location, and returns the key if the location is encrypted.
pub(crate) async fn create(
    location: &Location,
    secret: Option<&[u8]>,
    secrets: &Secrets,
) -> Result<Option<RepositoryKey>, BackupError> {
    let lock = format!("{LOCKS}/{}", HEXLOWER.encode(&secrets.generate::<16>()));
    location.put(&lock, Bytes::from_static(b"nomad is creating this backup location\n")).await?;
    let created = create_locked(location, &lock, secret, secrets).await;
    let unlocked = location.remove(&lock).await;
    created.and_then(|key| Ok(unlocked.map(|()| key)?))
}

async fn create_locked(
    location: &Location,
    lock: &str,
    secret: Option<&[u8]>,
    secrets: &Secrets,
) -> Result<Option<RepositoryKey>, BackupError> {
    let locks = location.list(LOCKS).await?;
    // Both times are from the clock of the storage.
    let now_ms = locks.iter().find(|file| file.name == lock).map_or(0, |own| own.changed_at_ms);
    let is_contended =
        locks.iter().any(|file| file.name != lock && file.changed_at_ms + LOCK_EXPIRY_MS > now_ms);
    if is_contended || read(location).await?.is_some() {
        return Err(BackupError::Busy { location: location.name().to_owned() });
    }
    // An interrupted creation may have left a key. Readers take the first key that their secret unwraps.
    let key = match (unwrap_key(location, secret).await, secret) {
        (Err(BackupError::KeyMissing { .. }), None) => None,
        (Err(BackupError::KeyMissing { .. } | BackupError::WrongKey { .. }), Some(secret)) => {
            Some(add_key(location, secret, secrets).await?)
        }
        (key, _) => Some(key?),
    };
    write(location, key.is_some()).await?;
    Ok(key)
}

async fn add_key(
    location: &Location,
    secret: &[u8],
    secrets: &Secrets,
) -> Result<RepositoryKey, BackupError> {
    let key = RepositoryKey::generate(secrets);
    for form in secret_forms(secret) {
        let WrappedKey { salt, ciphertext: sealed } = key.wrap(&form, secrets);
        let name = format!("{KEYS}/{}.json", HEXLOWER.encode(&secrets.generate::<16>()));
        let stored = StoredKey { salt: HEXLOWER.encode(&salt), sealed: HEXLOWER.encode(&sealed) };
        location.put(&name, json(&stored)).await?;
    }
    Ok(key)
}

fn json(value: &impl Serialize) -> Bytes {
    let mut text = serde_json::to_vec_pretty(value).expect("all keys are strings");
    text.push(b'\n');
    text.into()
}

fn unhex(text: &str) -> Option<Vec<u8>> {
    HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;
    use nodenomad_net::exec::Exec;

    const SECRET: Option<&[u8]> = Some(b"twelve bytes or more");

    fn temp_location() -> (tempfile::TempDir, Location) {
        let folder = tempfile::tempdir().unwrap();
        let location = Location::open(folder.path().to_str().unwrap(), Exec::Threads).unwrap();
        (folder, location)
    }

    #[tokio::test]
    async fn concurrent_and_interrupted_creations_agree_on_the_key() {
        let (_folder, location) = temp_location();
        let attempt = || create(&location, SECRET, &Secrets::System);
        let (first, second) = tokio::join!(attempt(), attempt());
        let key = match (first, second) {
            (Ok(key), Err(BackupError::Busy { .. })) | (Err(BackupError::Busy { .. }), Ok(key)) => key,
            (Err(BackupError::Busy { .. }), Err(BackupError::Busy { .. })) => attempt().await.unwrap(),
            both => panic!("{both:?}"),
        };
        assert!(matches!(attempt().await, Err(BackupError::Busy { .. })), "the location exists");

        location.remove(HEAD_FILE).await.unwrap();
        assert!(matches!(create(&location, None, &Secrets::System).await, Err(BackupError::NeedsKey { .. })));
        assert_eq!(attempt().await.unwrap(), key);
        assert_eq!(wrapped_keys(&location).await.unwrap().len(), 1);
        assert_eq!(location.list(LOCKS).await.unwrap(), []);
    }

    #[tokio::test]
    async fn a_key_file_with_a_bom_works_across_releases() {
        let (exact, file) = ("\u{feff}twelve bytes or more ", "\u{feff}twelve bytes or more \r\n");
        let (_folder, new) = temp_location();
        let key = create(&new, Some(file.as_bytes()), &Secrets::System).await.unwrap().unwrap();
        assert_eq!(unwrap_key(&new, SECRET).await.unwrap(), key);
        let wrapped = wrapped_keys(&new).await.unwrap();
        let for_bytes =
            wrapped.iter().find(|wrapped| RepositoryKey::unwrap(wrapped, exact.as_bytes()).is_ok());
        let WrappedKey { salt, ciphertext: sealed } = for_bytes.expect("the exact bytes open the location");

        // An earlier release wrote only this form.
        let (_folder, old) = temp_location();
        let first = json(&StoredKey { salt: HEXLOWER.encode(salt), sealed: HEXLOWER.encode(sealed) });
        old.put("keys/first.json", first).await.unwrap();
        assert_eq!(unwrap_key(&old, Some(file.as_bytes())).await.unwrap(), key);
    }

    #[tokio::test]
    async fn the_lock_of_a_crashed_command_expires() {
        let (folder, location) = temp_location();
        location.put("locks/crashed", Bytes::new()).await.unwrap();
        assert!(matches!(create(&location, None, &Secrets::System).await, Err(BackupError::Busy { .. })));
        let lock = std::fs::File::open(folder.path().join("locks/crashed")).unwrap();
        lock.set_modified(SystemTime::now() - Duration::from_millis(LOCK_EXPIRY_MS + 1_000)).unwrap();
        assert_eq!(create(&location, None, &Secrets::System).await.unwrap(), None);
    }
}
