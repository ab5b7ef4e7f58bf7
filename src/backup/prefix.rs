//! The key prefix that a partial backup is limited to.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use nodenomad_model::data::key::{Key, KeyError, KeyRange};
use serde::{Deserialize, Serialize};

/// A non-empty prefix of the user keys in database 0. It is stored in base64.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct KeyPrefix {
    start: Key,
    end: Key,
}

impl KeyPrefix {
    pub fn new(name: &[u8]) -> Result<KeyPrefix, KeyError> {
        match KeyRange::with_prefix(name)? {
            KeyRange { start, end: Some(end) } if !name.is_empty() && !start.is_system() => {
                Ok(KeyPrefix { start, end })
            }
            _ => Err(KeyError::Keyspace),
        }
    }

    /// The prefix as the user wrote it.
    pub fn name(&self) -> &[u8] {
        self.start.name()
    }

    /// The first key with this prefix, and the first key after all of them.
    pub fn bounds(&self) -> (Key, Key) {
        (self.start.clone(), self.end.clone())
    }
}

impl TryFrom<String> for KeyPrefix {
    type Error = String;

    fn try_from(text: String) -> Result<KeyPrefix, String> {
        let name = BASE64_STANDARD.decode(text).map_err(|error| error.to_string())?;
        KeyPrefix::new(&name).map_err(|error| error.to_string())
    }
}

impl From<KeyPrefix> for String {
    fn from(prefix: KeyPrefix) -> String {
        BASE64_STANDARD.encode(prefix.name())
    }
}
