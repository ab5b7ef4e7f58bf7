//! Key wrapping with AES-256-GCM: an unlock key wraps the node keys, and a node key wraps the file keys.

use std::fmt;

use data_encoding::{BASE64, HEXLOWER_PERMISSIVE};
use parking_lot::RwLock;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use zeroize::Zeroizing;

use nodenomad_net::identity::Secrets;

/// The size of a wrapping key, in bytes.
const KEY_BYTES: usize = 32;
/// The number of bytes that wrapping adds to a secret: the nonce and the authentication tag.
pub const WRAPPING_BYTES: usize = NONCE_LEN + 16;

/// The public name of a key. It is derived from the key, and reveals nothing about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyId(pub [u8; 8]);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", u64::from_be_bytes(self.0))
    }
}

/// A 256-bit key that encrypts other keys. It is erased on drop, and `Debug` shows only its ID.
#[derive(Clone)]
pub struct WrappingKey(Zeroizing<[u8; KEY_BYTES]>);

impl WrappingKey {
    pub fn generate(secrets: &Secrets) -> WrappingKey {
        WrappingKey(Zeroizing::new(secrets.generate()))
    }

    /// Parses 32 bytes in hexadecimal or base64.
    pub fn parse(text: &str) -> Option<WrappingKey> {
        let decoded = [HEXLOWER_PERMISSIVE, BASE64].map(|encoding| encoding.decode(text.as_bytes()));
        decoded.into_iter().flatten().find_map(|bytes| WrappingKey::from_bytes(&Zeroizing::new(bytes)))
    }

    /// The secret key in hexadecimal.
    pub fn to_text(&self) -> Zeroizing<String> {
        Zeroizing::new(HEXLOWER_PERMISSIVE.encode(&self.0[..]))
    }

    pub fn id(&self) -> KeyId {
        let hash = blake3::derive_key("NodeNomad encryption at rest: key ID", &self.0[..]);
        KeyId(*hash.first_chunk().expect("a hash is longer than an ID"))
    }

    /// Encrypts and authenticates another wrapping key.
    pub fn wrap_key(&self, key: &WrappingKey, secrets: &Secrets) -> Vec<u8> {
        self.wrap(&key.0[..], secrets)
    }

    /// Returns `None` if `wrapped` is corrupt or was wrapped by another key.
    pub fn unwrap_key(&self, wrapped: &[u8]) -> Option<WrappingKey> {
        WrappingKey::from_bytes(&self.unwrap_secret(wrapped)?)
    }

    /// Returns a random nonce, the ciphertext and the tag.
    pub(super) fn wrap(&self, secret: &[u8], secrets: &Secrets) -> Vec<u8> {
        let nonce: [u8; NONCE_LEN] = secrets.generate();
        let mut text = secret.to_vec();
        let tag = self
            .cipher()
            .seal_in_place_separate_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut text)
            .expect("a key is shorter than the limit of AES-GCM");
        [&nonce[..], &text, tag.as_ref()].concat()
    }

    pub(super) fn unwrap_secret(&self, wrapped: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let (nonce, text) = wrapped.split_first_chunk::<NONCE_LEN>()?;
        let (nonce, mut text) = (Nonce::assume_unique_for_key(*nonce), Zeroizing::new(text.to_vec()));
        let len = self.cipher().open_in_place(nonce, Aad::empty(), &mut text).ok()?.len();
        text.truncate(len);
        Some(text)
    }

    fn from_bytes(bytes: &[u8]) -> Option<WrappingKey> {
        Some(WrappingKey(Zeroizing::new(bytes.try_into().ok()?)))
    }

    fn cipher(&self) -> LessSafeKey {
        let key = Zeroizing::new(blake3::derive_key("NodeNomad encryption at rest: wrapping", &self.0[..]));
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key[..]).expect("the key has 256 bits"))
    }
}

impl fmt::Debug for WrappingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "key {}", self.id())
    }
}

/// The node keys. The first one wraps the keys of new files. Others exist only during a rotation.
pub struct Keyring(RwLock<Vec<WrappingKey>>);

impl Keyring {
    pub fn new(keys: Vec<WrappingKey>) -> Keyring {
        assert!(!keys.is_empty(), "a keyring has a current key");
        Keyring(RwLock::new(keys))
    }

    /// Replaces the keys, which must already be stored durably.
    pub fn replace(&self, keys: Vec<WrappingKey>) {
        assert!(!keys.is_empty(), "a keyring has a current key");
        *self.0.write() = keys;
    }

    pub fn all(&self) -> Vec<WrappingKey> {
        self.0.read().clone()
    }

    pub fn current(&self) -> WrappingKey {
        self.0.read()[0].clone()
    }

    pub(super) fn find(&self, id: KeyId) -> Option<WrappingKey> {
        self.0.read().iter().find(|key| key.id() == id).cloned()
    }
}
