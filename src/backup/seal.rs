//! Encryption of what lies elsewhere.
//!
//! A repository has one key, drawn when it is made. Each file is sealed by a key of its own, derived from that and the
//! file's name, which no other file ever has: so blocks are counted from 0 in each, and no counter meets a key twice. What
//! was changed, shortened within a block, or moved to another name or place does not open.
//!
//! The key lies in the repository, wrapped: sealed by what somebody keeps (a file, or a passphrase), after Argon2id has
//! made a key of it. Several may keep one, and to change a passphrase is to wrap the key anew.
//!
//! Promises: AES-256-GCM, BLAKE3 to derive. Does not: hide how much there is, or when it was written.

use argon2::{Algorithm, Argon2, Params, Version};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

use nodenomad_net::identity::Secrets;

/// What keys of files are derived for; never for anything else.
const CONTEXT: &str = "NodeNomad 2026-12-24 backup file";
/// 19 MiB, twice, one lane: as for passwords of users.
const WRAP_MEMORY_KIB: u32 = 19_456;
const WRAP_ROUNDS: u32 = 2;
const SALT_BYTES: usize = 16;

/// The key of a repository.
#[derive(Clone, PartialEq, Eq)]
pub struct RepositoryKey([u8; 32]);

/// The key of one file.
pub struct FileKey(LessSafeKey);

/// It was not sealed so: another key, or it was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it does not open with this key")]
pub struct DoesNotOpen;

/// A repository's key, sealed by something that somebody keeps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wrapped {
    pub salt: Vec<u8>,
    pub sealed: Vec<u8>,
}

impl RepositoryKey {
    pub fn draw(secrets: &Secrets) -> RepositoryKey {
        RepositoryKey(secrets.draw())
    }

    /// The key of the file of this name.
    pub fn of_file(&self, name: &str) -> FileKey {
        let mut material = self.0.to_vec();
        material.extend_from_slice(name.as_bytes());
        FileKey::new(&blake3::derive_key(CONTEXT, &material))
    }

    /// Seals it by what somebody keeps. Takes 19 MiB and tens of milliseconds.
    pub fn wrap(&self, kept: &[u8], secrets: &Secrets) -> Wrapped {
        let salt = secrets.draw::<SALT_BYTES>().to_vec();
        let sealed = wrapping_key(kept, &salt).seal(0, self.0.to_vec());
        Wrapped { salt, sealed }
    }

    /// What [`RepositoryKey::wrap`] has sealed.
    pub fn unwrap(wrapped: &Wrapped, kept: &[u8]) -> Result<RepositoryKey, DoesNotOpen> {
        if wrapped.salt.len() != SALT_BYTES {
            return Err(DoesNotOpen);
        }
        let key = wrapping_key(kept, &wrapped.salt).open(0, wrapped.sealed.clone())?;
        key.try_into().map(RepositoryKey).map_err(|_| DoesNotOpen)
    }
}

impl std::fmt::Debug for RepositoryKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RepositoryKey")
    }
}

impl FileKey {
    fn new(key: &[u8; 32]) -> FileKey {
        let key = UnboundKey::new(&AES_256_GCM, key).expect("the key has the length it needs");
        FileKey(LessSafeKey::new(key))
    }

    /// `block`: its place in the file.
    pub fn seal(&self, block: u64, mut content: Vec<u8>) -> Vec<u8> {
        let sealed = self.0.seal_in_place_append_tag(nonce(block), Aad::empty(), &mut content);
        sealed.expect("a block is far shorter than the cipher takes");
        content
    }

    pub fn open(&self, block: u64, mut sealed: Vec<u8>) -> Result<Vec<u8>, DoesNotOpen> {
        let opened = self.0.open_in_place(nonce(block), Aad::empty(), &mut sealed);
        let length = opened.map_err(|_| DoesNotOpen)?.len();
        sealed.truncate(length);
        Ok(sealed)
    }
}

fn nonce(block: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[4..].copy_from_slice(&block.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

fn wrapping_key(kept: &[u8], salt: &[u8]) -> FileKey {
    let params = Params::new(WRAP_MEMORY_KIB, WRAP_ROUNDS, 1, Some(32)).expect("these are allowed");
    let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
    let mut key = [0; 32];
    argon2.hash_password_into(kept, salt, &mut key).expect("lengths are within bounds");
    FileKey::new(&key)
}

#[cfg(test)]
mod tests {
    use super::*;

    use nodenomad_net::chance::Chance;

    #[test]
    fn what_was_sealed_opens_in_its_place_only() {
        let secrets = Secrets::Simulated(Chance::from_seed(1));
        let key = RepositoryKey::draw(&secrets);
        let file = key.of_file("tiles/a");
        let sealed = file.seal(3, b"content".to_vec());
        assert_eq!(file.open(3, sealed.clone()).unwrap(), b"content");
        assert_eq!(file.open(2, sealed.clone()), Err(DoesNotOpen));
        assert_eq!(key.of_file("tiles/b").open(3, sealed.clone()), Err(DoesNotOpen));
        assert_eq!(
            RepositoryKey::draw(&secrets).of_file("tiles/a").open(3, sealed.clone()),
            Err(DoesNotOpen)
        );
        for byte in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[byte] ^= 1;
            assert_eq!(file.open(3, changed), Err(DoesNotOpen));
        }
        assert_eq!(file.open(3, sealed[1..].to_vec()), Err(DoesNotOpen));
        assert_eq!(file.open(3, Vec::new()), Err(DoesNotOpen));
    }

    #[test]
    fn a_key_is_unwrapped_by_what_was_kept() {
        let secrets = Secrets::Simulated(Chance::from_seed(1));
        let key = RepositoryKey::draw(&secrets);
        let wrapped = key.wrap(b"correct horse", &secrets);
        assert!(RepositoryKey::unwrap(&wrapped, b"correct horse") == Ok(key));
        assert_eq!(RepositoryKey::unwrap(&wrapped, b"correct horst"), Err(DoesNotOpen));
        let short = Wrapped { salt: vec![1], ..wrapped };
        assert_eq!(RepositoryKey::unwrap(&short, b"correct horse"), Err(DoesNotOpen));
    }
}
