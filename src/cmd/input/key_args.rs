//! Parses keys that are given as command-line arguments.
//!
//! Guarantees: a key as displayed in a table or error can be passed back with `--escaped`. Key validation is
//! done elsewhere.

use std::borrow::Cow;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use nodenomad_model::data::key::KeyRange;
use nodenomad_view::escape;

use crate::output::failure::Failure;
use crate::output::format;

/// Options that control how key arguments are parsed.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct KeyArgs {
    /// Interpret escapes in keys, as in the output: \x00 is a zero byte, \n a newline, \\ a backslash
    #[arg(long)]
    escaped: bool,
}

impl KeyArgs {
    /// Returns the bytes of an argument, unescaped if `--escaped` is set.
    pub fn bytes<'a>(&self, arg: &'a OsStr) -> Result<Cow<'a, [u8]>, Failure> {
        if !self.escaped {
            return Ok(Cow::Borrowed(arg.as_bytes()));
        }
        let text = arg.to_str().ok_or("it is not UTF-8".to_owned());
        let bytes = text.and_then(escape::unescape);
        bytes.map(Cow::Owned).map_err(|reason| {
            Failure::usage(format!("cannot parse the key {}", arg.to_string_lossy()))
                .because(reason)
                .hint(r"use only escapes such as \x00, \n and \\, or omit --escaped")
        })
    }

    /// Returns the range from `start` (inclusive) to `end` (exclusive). A missing bound extends to that end
    /// of the user keyspace.
    pub fn range(&self, start: Option<&OsString>, end: Option<&OsString>) -> Result<KeyRange, Failure> {
        let start = start.map(|arg| self.bytes(arg)).transpose()?;
        let end = end.map(|arg| self.bytes(arg)).transpose()?;
        format::parse_range(start.as_deref(), end.as_deref())
    }

    /// Like [`KeyArgs::range`], for the keys that also have `prefix`.
    pub fn range_in(
        &self,
        prefix: Option<&OsString>,
        start: Option<&OsString>,
        end: Option<&OsString>,
    ) -> Result<KeyRange, Failure> {
        let (Some(prefix), Some(_)) = (prefix, start) else {
            return prefix.map_or_else(|| self.range(start, end), |prefix| self.prefix(prefix));
        };
        let (prefixed, bounded) = (self.prefix(prefix)?, self.range(start, end)?);
        let both = prefixed.intersection(&bounded);
        if both.is_empty() && !bounded.is_empty() {
            return Err(Failure::usage("no key with this prefix lies between START and END")
                .hint("give START as a whole key, including the prefix"));
        }
        Ok(both)
    }

    /// Returns the range of keys with this prefix. An empty prefix matches all user keys.
    pub fn prefix(&self, arg: &OsStr) -> Result<KeyRange, Failure> {
        if arg.is_empty() {
            return Ok(KeyRange::user());
        }
        let range = KeyRange::with_prefix(&self.key(arg)?);
        range.map_err(|error| Failure::usage("invalid prefix").caused_by(&error))
    }

    /// Parses and validates a user key.
    pub fn key(&self, arg: &OsStr) -> Result<Bytes, Failure> {
        format::validate_user_key(&self.bytes(arg)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_literal_unless_escaped_is_set() {
        let arg = OsStr::new(r"/a\x00b");
        assert_eq!(KeyArgs::default().key(arg).unwrap(), br"/a\x00b"[..]);
        assert_eq!(KeyArgs { escaped: true }.key(arg).unwrap(), b"/a\0b"[..]);
        assert!(
            KeyArgs { escaped: true }.key(OsStr::new(r"C:\dir")).unwrap_err().because[0].contains(r"\dir")
        );
    }
}
