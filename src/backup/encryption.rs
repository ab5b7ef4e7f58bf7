//! Envelope encryption of backup files, with AES-256-GCM and BLAKE3 key derivation.
//!
//! A repository has one random key, which is generated when the repository is created. Each file is encrypted
//! with its own key, derived from the repository key and the file's unique name. The nonce is the block
//! number, starting at 0 in each file, so no nonce is used twice with one key. Decryption fails if a block
//! was modified, truncated, or moved to another file or position.
//!
//! The repository key is stored in the repository, wrapped with a key that Argon2id derives from the user's
//! secret (a key file or a passphrase). There can be several wrapped copies, and changing a passphrase only
//! wraps the key again.
//!
//! Encryption does not hide the amount of data or the time at which it was written.

use argon2::{Algorithm, Argon2, Params, Version};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

use nodenomad_net::identity::Secrets;

/// The key derivation context for file keys. It must not be used for anything else.
const CONTEXT: &str = "NodeNomad 2026-12-24 backup file";
/// The key derivation context for the folder names of partial backups.
const PREFIX_CONTEXT: &str = "NodeNomad 2026-12-26 backup prefix";
/// The Argon2id parameters: 19 MiB, two passes and one lane, as for user passwords.
const WRAP_MEMORY_KIB: u32 = 19_456;
const WRAP_ROUNDS: u32 = 2;
const SALT_BYTES: usize = 16;

/// The key of a repository.
#[derive(Clone, PartialEq, Eq)]
pub struct RepositoryKey([u8; 32]);

/// The key of one file.
pub struct FileKey(LessSafeKey);

/// Decryption failed, because the key is wrong or the data was modified.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the data cannot be decrypted with this key")]
pub struct DecryptError;

/// A repository key that is encrypted with a user's secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WrappedKey {
    pub salt: Vec<u8>,
    pub ciphertext: Vec<u8>,
}

impl RepositoryKey {
    pub fn generate(secrets: &Secrets) -> RepositoryKey {
        RepositoryKey(secrets.generate())
    }

    /// Derives the key of the file with this name.
    pub fn derive_file_key(&self, name: &str) -> FileKey {
        let mut material = self.0.to_vec();
        material.extend_from_slice(name.as_bytes());
        FileKey::new(&blake3::derive_key(CONTEXT, &material))
    }

    /// Hashes the prefix of a partial backup, so that the result reveals nothing without this key.
    pub fn hash_prefix(&self, prefix: &[u8]) -> [u8; 32] {
        blake3::derive_key(PREFIX_CONTEXT, &[&self.0[..], prefix].concat())
    }

    /// Encrypts this key with a user's secret. Takes 19 MiB of memory and tens of milliseconds.
    pub fn wrap(&self, secret: &[u8], secrets: &Secrets) -> WrappedKey {
        let salt = secrets.generate::<SALT_BYTES>().to_vec();
        let ciphertext = wrapping_key(secret, &salt).encrypt(0, self.0.to_vec());
        WrappedKey { salt, ciphertext }
    }

    /// Decrypts the result of [`RepositoryKey::wrap`].
    pub fn unwrap(wrapped: &WrappedKey, secret: &[u8]) -> Result<RepositoryKey, DecryptError> {
        if wrapped.salt.len() != SALT_BYTES {
            return Err(DecryptError);
        }
        let key = wrapping_key(secret, &wrapped.salt).decrypt(0, wrapped.ciphertext.clone())?;
        key.try_into().map(RepositoryKey).map_err(|_| DecryptError)
    }
}

impl std::fmt::Debug for RepositoryKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RepositoryKey")
    }
}

impl FileKey {
    fn new(key: &[u8; 32]) -> FileKey {
        let key = UnboundKey::new(&AES_256_GCM, key).expect("the key has the length that AES-256 requires");
        FileKey(LessSafeKey::new(key))
    }

    /// Encrypts a block. `block` is its position in the file.
    pub fn encrypt(&self, block: u64, mut content: Vec<u8>) -> Vec<u8> {
        let ciphertext = self.0.seal_in_place_append_tag(nonce(block), Aad::empty(), &mut content);
        ciphertext.expect("a block is far below the cipher's size limit");
        content
    }

    pub fn decrypt(&self, block: u64, mut ciphertext: Vec<u8>) -> Result<Vec<u8>, DecryptError> {
        let plaintext = self.0.open_in_place(nonce(block), Aad::empty(), &mut ciphertext);
        let length = plaintext.map_err(|_| DecryptError)?.len();
        ciphertext.truncate(length);
        Ok(ciphertext)
    }
}

fn nonce(block: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[4..].copy_from_slice(&block.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

fn wrapping_key(secret: &[u8], salt: &[u8]) -> FileKey {
    let params =
        Params::new(WRAP_MEMORY_KIB, WRAP_ROUNDS, 1, Some(32)).expect("the Argon2 parameters are valid");
    let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
    let mut key = [0; 32];
    argon2.hash_password_into(secret, salt, &mut key).expect("lengths are within bounds");
    FileKey::new(&key)
}

#[cfg(test)]
mod tests {
    use super::*;

    use nodenomad_net::rng::Rng;

    #[test]
    fn decryption_requires_same_key_file_and_block() {
        let secrets = Secrets::Simulated(Rng::from_seed(1));
        let key = RepositoryKey::generate(&secrets);
        let file = key.derive_file_key("tiles/a");
        let ciphertext = file.encrypt(3, b"content".to_vec());
        assert_eq!(file.decrypt(3, ciphertext.clone()).unwrap(), b"content");
        assert_eq!(file.decrypt(2, ciphertext.clone()), Err(DecryptError));
        assert_eq!(key.derive_file_key("tiles/b").decrypt(3, ciphertext.clone()), Err(DecryptError));
        assert_eq!(
            RepositoryKey::generate(&secrets).derive_file_key("tiles/a").decrypt(3, ciphertext.clone()),
            Err(DecryptError)
        );
        for byte in 0..ciphertext.len() {
            let mut changed = ciphertext.clone();
            changed[byte] ^= 1;
            assert_eq!(file.decrypt(3, changed), Err(DecryptError));
        }
        assert_eq!(file.decrypt(3, ciphertext[1..].to_vec()), Err(DecryptError));
        assert_eq!(file.decrypt(3, Vec::new()), Err(DecryptError));
    }

    #[test]
    fn unwrapping_requires_the_same_secret() {
        let secrets = Secrets::Simulated(Rng::from_seed(1));
        let key = RepositoryKey::generate(&secrets);
        let wrapped = key.wrap(b"correct horse", &secrets);
        assert!(RepositoryKey::unwrap(&wrapped, b"correct horse") == Ok(key));
        assert_eq!(RepositoryKey::unwrap(&wrapped, b"correct horst"), Err(DecryptError));
        let short = WrappedKey { salt: vec![1], ..wrapped };
        assert_eq!(RepositoryKey::unwrap(&short, b"correct horse"), Err(DecryptError));
    }
}
