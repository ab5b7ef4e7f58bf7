//! Password hashing with Argon2id and a random salt per password, stored in the PHC string format.
//!
//! The format is `$argon2id$v=19$m=19456,t=2,p=1$SALT$HASH`. By design, a check takes 19 MiB of memory and
//! tens of milliseconds of processor time, regardless of the values compared. This module does not limit the
//! number of concurrent checks.
//!
//! New passwords are hashed in their [`normalize`]d form. Releases before 0.3.0 hashed the raw bytes, so
//! [`PasswordHash::accepts`] tries both forms.

use argon2::{Algorithm, Argon2, Params, Version};
use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use icu_normalizer::ComposingNormalizerBorrowed;
use nodenomad_model::requests::text;

use super::secrets::Secrets;

/// Longest password, in bytes.
pub const PASSWORD_MAX_BYTES: usize = 256;
/// Longest password before normalization, in bytes.
pub const PRESENTED_MAX_BYTES: usize = 4 * PASSWORD_MAX_BYTES;

/// The memory that one check uses, in KiB.
const MEMORY_KIB: u32 = 19 * 1024;
const PASSES: u32 = 2;
const LANES: u32 = 1;
const SALT_BYTES: usize = 16;
const HASH_BYTES: usize = 32;
/// The algorithm and its parameters. All hashes use the same parameters, so all checks take the same time.
const PHC_PREFIX: &str = "$argon2id$v=19$m=19456,t=2,p=1$";

/// A salted password hash.
#[derive(Clone, PartialEq, Eq)]
pub struct PasswordHash {
    salt: [u8; SALT_BYTES],
    hash: [u8; HASH_BYTES],
}

impl PasswordHash {
    /// Hashes a new password with a random salt.
    pub fn new(password: &[u8], secrets: &Secrets) -> PasswordHash {
        let mut salt = [0; SALT_BYTES];
        secrets.fill(&mut salt);
        PasswordHash { salt, hash: hash(password, &salt) }
    }

    /// Returns a hash that matches no password. Check against it when a user has no password, so that the
    /// check takes the usual time.
    pub fn dummy() -> PasswordHash {
        PasswordHash { salt: [0; SALT_BYTES], hash: [0; HASH_BYTES] }
    }

    /// Parses the output of [`PasswordHash::to_text`].
    pub fn parse(text: &str) -> Option<PasswordHash> {
        let (salt, hash) = text.strip_prefix(PHC_PREFIX)?.split_once('$')?;
        let bytes = |text: &str| STANDARD_NO_PAD.decode(text).ok();
        Some(PasswordHash { salt: bytes(salt)?.try_into().ok()?, hash: bytes(hash)?.try_into().ok()? })
    }

    /// Formats the hash as a PHC string.
    pub fn to_text(&self) -> String {
        format!("{PHC_PREFIX}{}${}", STANDARD_NO_PAD.encode(self.salt), STANDARD_NO_PAD.encode(self.hash))
    }

    /// Returns whether `password` matches exactly. The check is slow, and its duration reveals nothing about
    /// the password or the hash.
    pub fn matches(&self, password: &[u8]) -> bool {
        // Comparing two `blake3::Hash` takes constant time.
        blake3::Hash::from(hash(password, &self.salt)) == blake3::Hash::from(self.hash)
    }

    /// Whether the password matches as presented or in its normalized form. The time of a refusal depends only on what
    /// was presented.
    pub fn accepts(&self, presented: &[u8]) -> bool {
        let normalized = normalize(presented).filter(|normalized| normalized.as_bytes() != presented);
        normalized.is_some_and(|normalized| self.matches(normalized.as_bytes())) || self.matches(presented)
    }
}

/// The form of a password or key file that does not depend on the editor or keyboard: UTF-8 with LF line ends, and
/// without a BOM or surrounding white space. Non-ASCII spaces become U+0020, and the result is in
/// Unicode normalization form C. Returns `None` if the secret is not text.
///
/// Stored hashes depend on this function, so its results must never change.
pub fn normalize(secret: &[u8]) -> Option<String> {
    // Unlike other text, a secret can contain NUL.
    let (decoded, _, false) = encoding_rs::UTF_8.decode(secret) else { return None };
    let decoded = text::with_line_feeds(&decoded);
    let trimmed = decoded.trim_matches(|c: char| c.is_whitespace() || matches!(c, text::BOM | '\u{200b}'));
    let spaced = trimmed.replace(|c: char| c.is_whitespace() && !c.is_ascii(), " ");
    Some(ComposingNormalizerBorrowed::new_nfc().normalize(&spaced).into_owned())
}

fn hash(password: &[u8], salt: &[u8]) -> [u8; HASH_BYTES] {
    let params =
        Params::new(MEMORY_KIB, PASSES, LANES, Some(HASH_BYTES)).expect("the Argon2 parameters are valid");
    let mut hash = [0; HASH_BYTES];
    let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
    argon2
        .hash_password_into(password, salt, &mut hash)
        .expect("the password, salt and hash lengths are valid");
    hash
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_matches_only_its_password() {
        let stored = PasswordHash::new("gute Nacht".as_bytes(), &Secrets::System);
        let text = stored.to_text();
        assert!(text.starts_with(PHC_PREFIX) && !text.contains("Nacht"), "{text}");
        let read = PasswordHash::parse(&text).unwrap();
        assert!(
            read == stored
                && read.matches(b"gute Nacht")
                && !read.matches(b"gute nacht")
                && !read.matches(b"")
        );
        assert!(!PasswordHash::dummy().matches(b""));
        let again = PasswordHash::new(b"gute Nacht", &Secrets::System);
        assert!(again != stored, "each hash has its own salt");
    }

    #[test]
    fn normalized_and_exact_passwords_are_accepted() {
        let saved = "\u{feff}cafe\u{301}\u{a0}noir \u{a0}".as_bytes();
        assert_eq!(normalize(saved).unwrap(), "caf\u{e9} noir");
        assert_eq!((normalize(b" a\r\nb\r\n").unwrap().as_str(), normalize(b"caf\xe9")), ("a\nb", None));
        assert_eq!([normalize(b"a\0b \n").unwrap(), normalize(b"\xff\xfea\0 \0").unwrap()], ["a\0b", "a"]);
        let new = PasswordHash::new("caf\u{e9} noir".as_bytes(), &Secrets::System);
        assert!(
            new.accepts(saved) && !new.accepts(b"cafe noir") && !new.accepts("Caf\u{e9} noir".as_bytes())
        );
        assert!(PasswordHash::new(saved, &Secrets::System).accepts(saved), "set by an earlier release");
    }

    /// The output of the reference implementation: `echo -n password | argon2 somesaltsomesalt -id -k 19456
    /// -t 2 -p 1 -e`.
    #[test]
    fn format_matches_the_reference_implementation() {
        let reference = "$argon2id$v=19$m=19456,t=2,p=1$c29tZXNhbHRzb21lc2FsdA$K13EBUiG7JV+9ZxztmHFTdb7J0WQsnj2V8bZaqyPptE";
        let stored = PasswordHash::parse(reference).unwrap();
        assert!(stored.matches(b"password") && stored.to_text() == reference);
        for wrong in
            ["", PHC_PREFIX, "$argon2id$v=19$m=8,t=1,p=1$c29tZXNhbHRzb21lc2FsdA$AAAA", "$argon2i$v=19$"]
        {
            assert!(PasswordHash::parse(wrong).is_none(), "{wrong}");
        }
    }
}
