//! How keys are typed, where a command names some.
//!
//! Promises: what tables and errors show of a key can be typed back. Does not: judge a key.

use std::borrow::Cow;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;

use crate::fail::Failure;
use crate::spell;
use nodenomad_model::key::KeyRange;
use nodenomad_tui::escape;

/// How to read the keys on the command line.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Naming {
    /// Keys are typed as they are shown: \x00 is a zero byte, \n a new line, \\ a backslash
    #[arg(long)]
    escaped: bool,
}

impl Naming {
    /// The bytes meant.
    pub fn bytes<'a>(&self, typed: &'a OsStr) -> Result<Cow<'a, [u8]>, Failure> {
        if !self.escaped {
            return Ok(Cow::Borrowed(typed.as_bytes()));
        }
        let text = typed.to_str().ok_or("it is not UTF-8".to_owned());
        let bytes = text.and_then(escape::unescaped);
        bytes.map(Cow::Owned).map_err(|reason| {
            Failure::usage(format!("cannot read the key {}", typed.to_string_lossy()))
                .because(reason)
                .cure(r"the same with escapes such as \x00, \n and \\, or without --escaped")
        })
    }

    /// The range from one key up to before another; what is not given is the first or the last key there is.
    pub fn range(&self, start: Option<&OsString>, end: Option<&OsString>) -> Result<KeyRange, Failure> {
        let start = start.map(|typed| self.bytes(typed)).transpose()?;
        let end = end.map(|typed| self.bytes(typed)).transpose()?;
        spell::user_range(start.as_deref(), end.as_deref())
    }

    /// All keys that start so; what is empty is where all of them start.
    pub fn prefix(&self, typed: &OsStr) -> Result<KeyRange, Failure> {
        if typed.is_empty() {
            return Ok(KeyRange::user());
        }
        let range = KeyRange::with_prefix(&self.key(typed)?);
        range.map_err(|error| Failure::usage("that is not a prefix").caused_by(&error))
    }

    /// The user's key meant.
    pub fn key(&self, typed: &OsStr) -> Result<Bytes, Failure> {
        spell::user_key_bytes(&self.bytes(typed)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_taken_as_it_is_unless_told() {
        let typed = OsStr::new(r"/a\x00b");
        assert_eq!(Naming::default().key(typed).unwrap(), br"/a\x00b"[..]);
        assert_eq!(Naming { escaped: true }.key(typed).unwrap(), b"/a\0b"[..]);
        assert!(
            Naming { escaped: true }.key(OsStr::new(r"C:\dir")).unwrap_err().because[0].contains(r"\dir")
        );
    }
}
