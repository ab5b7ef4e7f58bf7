//! The names of the sandbox's globals, and a scan of a script's text for those that it can reach.
//!
//! Each script gets its own copies of the libraries, and copying all of them takes longer than most scripts. Lua code can
//! reach a global only by spelling out its name, or through one of [`REFLECTIVE`]. So a script cannot notice that the
//! globals that its text does not name are missing.

use std::ffi::{CStr, c_int};

/// Lua built-ins that are exposed unchanged.
pub(super) const SAFE_BUILTINS: &[&CStr] = &[
    c"assert",
    c"error",
    c"getfenv",
    c"getmetatable",
    c"ipairs",
    c"next",
    c"pairs",
    c"rawequal",
    c"rawget",
    c"rawset",
    c"select",
    c"setfenv",
    c"setmetatable",
    c"tonumber",
    c"tostring",
    c"type",
    c"_VERSION",
];
/// Lua's standard libraries.
pub(super) const LUA_LIBRARIES: &[&CStr] = &[c"coroutine", c"math", c"string", c"table"];
/// The globals that the sandbox defines itself.
const OWN: &[&CStr] = &[
    c"_G",
    c"bit",
    c"cjson",
    c"cmsgpack",
    c"collectgarbage",
    c"gcinfo",
    c"load",
    c"loadstring",
    c"pcall",
    c"redis",
    c"struct",
    c"unpack",
    c"xpcall",
];
/// These globals give access to all others.
pub const REFLECTIVE: &[&[u8]] = &[b"_G", b"getfenv", b"load", b"loadstring"];
/// A longer text is not scanned, because the scan occupies a thread that serves other connections.
const SCANNED_MAX_BYTES: usize = 256 << 10;

/// A set of globals, with one bit for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GlobalSet(u64);

impl GlobalSet {
    const ALL: GlobalSet = GlobalSet((1 << (SAFE_BUILTINS.len() + LUA_LIBRARIES.len() + OWN.len())) - 1);

    /// The globals that this code can reach. Words in comments and strings count too, which is harmless.
    pub fn named_in(code: &[u8]) -> GlobalSet {
        if code.len() > SCANNED_MAX_BYTES {
            return GlobalSet::ALL;
        }
        let mut bits = 0;
        let words = code.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_');
        for word in words.filter(|word| word.len() > 1) {
            if let Some(position) = all().position(|name| name.to_bytes() == word) {
                if REFLECTIVE.contains(&word) {
                    return GlobalSet::ALL;
                }
                bits |= 1 << position;
            }
        }
        GlobalSet(bits)
    }

    pub fn count(self) -> c_int {
        self.0.count_ones() as c_int
    }

    pub fn names(self) -> impl Iterator<Item = &'static CStr> {
        all().enumerate().filter(move |(position, _)| self.0 >> position & 1 == 1).map(|(_, name)| name)
    }
}

fn all() -> impl Iterator<Item = &'static CStr> {
    SAFE_BUILTINS.iter().chain(LUA_LIBRARIES).chain(OWN).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_whole_words_and_everything_after_reflection() {
        let names = |code: &str| GlobalSet::named_in(code.as_bytes()).names().collect::<Vec<_>>();
        assert_eq!(names("local payload=redis.call('get',KEYS[1])..type(x)"), [c"type", c"redis"]);
        assert!(names("return my_redis + redis2").is_empty());
        for code in ["return _G[ARGV[1]]", "getfenv(1)", "loadstring(ARGV[1])", "load(f)"] {
            assert_eq!(names(code).len(), all().count(), "{code}");
        }
    }
}
