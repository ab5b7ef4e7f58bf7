//! The keys that the cluster metadata has gained since [`SystemKey`] was frozen.
//!
//! Earlier releases skip these keys, but may delete or rewrite the records that they belong to. A key is therefore
//! written only from the cluster version that introduces it. A new field of a stored record becomes such a key too,
//! written in the same batch as its record, because the exported messages cannot gain fields.
//!
//! | key | value | since cluster version |
//! |---|---|---|
//! | `_/user_incarnations/<name>` | empty: its timestamp distinguishes the user from earlier users of that name | 4 |

use crate::key::Key;
use crate::system::{SystemKey, is_name};

const USER_INCARNATIONS: &str = "_/user_incarnations/";

/// A key of the cluster metadata that is not a [`SystemKey`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetaKey {
    /// Created and deleted together with the user of this name.
    UserIncarnation(String),
}

/// Either kind of key of the cluster metadata.
pub trait MetadataKey {
    /// Returns the key in the meta shard.
    fn key(&self) -> Key;
}

impl MetaKey {
    /// Returns `None` for all other keys.
    pub fn parse(key: &Key) -> Option<MetaKey> {
        let name = std::str::from_utf8(key.name()).ok().filter(|_| key.is_system())?;
        let user = name.strip_prefix(USER_INCARNATIONS).filter(|user| is_name(user))?;
        Some(MetaKey::UserIncarnation(user.to_owned()))
    }
}

impl MetadataKey for MetaKey {
    fn key(&self) -> Key {
        let MetaKey::UserIncarnation(user) = self;
        Key::from_name(format!("{USER_INCARNATIONS}{user}").as_bytes())
            .expect("a system key has a valid length")
    }
}

impl MetadataKey for SystemKey {
    fn key(&self) -> Key {
        SystemKey::key(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_key_parses_only_as_itself() {
        let added = MetaKey::UserIncarnation("ann".to_owned());
        assert_eq!(SystemKey::parse(&added.key()), None);
        assert_eq!(MetaKey::parse(&added.key()), Some(added));
        assert_eq!(MetaKey::parse(&SystemKey::User("ann".to_owned()).key()), None);
    }
}
