//! A script's source text, its SHA-1 digest and its shebang line.
//!
//! A first line such as `#!lua flags=no-writes` is not Lua code. Of the flags, only `no-writes` has an
//! effect.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use bytes::Bytes;
use nodenomad_model::metadata::system::{SystemKey, script_digest};

use super::globals::GlobalSet;

/// The flags that are valid in a shebang line, and for a function.
pub const FLAGS: &[&str] = &["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];
/// Length of a digest in hexadecimal digits.
const SHA_LENGTH: usize = 40;
/// After a failed inline run, this many runs go to a thread directly.
const INLINE_BACKOFF_RUNS: u8 = 8;

/// A script's identifier: the SHA-1 of its text, in lower-case hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ScriptSha(Arc<str>);

/// Whether a script declares that it writes keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteMode {
    /// The script has no shebang line.
    Undeclared,
    /// The script has a shebang line without `no-writes`.
    ReadWrite,
    /// The script has the `no-writes` flag.
    ReadOnly,
}

/// A script's source text and metadata.
#[derive(Debug)]
pub struct Script {
    pub sha: ScriptSha,
    pub writes: WriteMode,
    pub backoff: InlineBackoff,
    pub(super) globals: GlobalSet,
    text: Bytes,
    /// Length of the shebang line in bytes, or 0 if there is none.
    shebang_len: usize,
}

/// Spares code that does not finish inline most of its futile attempts.
#[derive(Debug, Default)]
pub struct InlineBackoff(AtomicU8);

impl InlineBackoff {
    /// Counts a run, and returns whether it should be tried inline.
    pub fn should_try(&self) -> bool {
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |runs| runs.checked_sub(1)).is_err()
    }

    pub fn record_failure(&self) {
        self.0.store(INLINE_BACKOFF_RUNS, Ordering::Relaxed);
    }
}

impl ScriptSha {
    pub fn of(text: &[u8]) -> ScriptSha {
        ScriptSha(script_digest(text).into())
    }

    /// Parses a digest supplied by a client, in upper or lower case.
    pub fn parse(text: &[u8]) -> Option<ScriptSha> {
        let is_valid = text.len() == SHA_LENGTH && text.iter().all(u8::is_ascii_hexdigit);
        is_valid.then(|| ScriptSha(String::from_utf8_lossy(text).to_ascii_lowercase().into()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The cluster metadata key under which a loaded script is stored.
    pub fn system_key(&self) -> SystemKey {
        SystemKey::Script(self.0.to_string())
    }
}

impl Script {
    /// Creates a script and parses its shebang line.
    ///
    /// # Errors
    ///
    /// Fails if the shebang line is invalid. The message is worded as in Redis.
    pub fn new(text: Bytes) -> Result<Script, String> {
        let (shebang_len, writes) = match text.starts_with(b"#!") {
            false => (0, WriteMode::Undeclared),
            true => {
                let end = text.iter().position(|byte| *byte == b'\n');
                let end = end.ok_or("ERR Invalid script shebang")?;
                (end, parse_shebang(&String::from_utf8_lossy(&text[..end]))?)
            }
        };
        Ok(Script::with_shebang(text, shebang_len, writes))
    }

    /// Creates a script whose first `shebang_len` bytes the caller has parsed.
    pub(super) fn with_shebang(text: Bytes, shebang_len: usize, writes: WriteMode) -> Script {
        let (sha, globals) = (ScriptSha::of(&text), GlobalSet::named_in(&text[shebang_len..]));
        Script { sha, writes, backoff: InlineBackoff::default(), globals, text, shebang_len }
    }

    /// The full text as the client sent it.
    pub fn text(&self) -> &Bytes {
        &self.text
    }

    /// The Lua code. It starts with the shebang's newline, so that line numbers are preserved.
    pub fn lua(&self) -> &[u8] {
        &self.text[self.shebang_len..]
    }
}

/// Parses a shebang line such as `#!lua flags=no-writes`.
fn parse_shebang(line: &str) -> Result<WriteMode, String> {
    let mut tokens = line.split_whitespace();
    match tokens.next() {
        Some("#!lua") => {}
        engine => {
            let engine = engine.unwrap_or_default();
            return Err(format!("ERR Unexpected engine in script shebang: {engine}"));
        }
    }
    let mut writes = WriteMode::ReadWrite;
    for word in tokens {
        let flags = word.strip_prefix("flags=");
        let flags = flags.ok_or_else(|| format!("ERR Unknown lua shebang option: {word}"))?;
        for flag in flags.split(',') {
            if !FLAGS.contains(&flag) {
                return Err(format!("ERR Unexpected flag in script shebang: {flag}"));
            }
            if flag == "no-writes" {
                writes = WriteMode::ReadOnly;
            }
        }
    }
    Ok(writes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_is_sha1_of_the_text() {
        let sha = ScriptSha::of(b"return 1");
        assert_eq!(sha.as_str(), "e0e1f9fabfc9d4800c877a703b823ac0578ff8db");
        assert_eq!(ScriptSha::parse(b"E0E1F9FABFC9D4800C877A703B823AC0578FF8DB"), Some(sha));
        assert_eq!((ScriptSha::parse(b"e0e1"), ScriptSha::parse(&[b'x'; 40])), (None, None));
    }

    #[test]
    fn parses_shebang_lines() {
        let read = |text: &'static str| Script::new(Bytes::from_static(text.as_bytes()));
        let script = read("#!lua flags=allow-stale,no-writes\nreturn 1").unwrap();
        assert_eq!((script.writes, script.lua()), (WriteMode::ReadOnly, &b"\nreturn 1"[..]));
        assert_eq!(read("#!lua\nreturn 1").unwrap().writes, WriteMode::ReadWrite);
        assert_eq!(read("return 1").unwrap().writes, WriteMode::Undeclared);
        for (text, message) in [
            ("#!lua", "ERR Invalid script shebang"),
            ("#!js\n", "ERR Unexpected engine in script shebang: #!js"),
            ("#!lua flags=fast\n", "ERR Unexpected flag in script shebang: fast"),
            ("#!lua name=x\n", "ERR Unknown lua shebang option: name=x"),
        ] {
            assert_eq!(read(text).unwrap_err(), message);
        }
    }
}
