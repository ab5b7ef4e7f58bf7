//! Exit codes, which have the same meaning for every command.
//!
//! Guarantees: [`Exit::Usage`], [`Exit::Unreachable`], [`Exit::Forbidden`] and [`Exit::Conflict`] are used
//! only when nothing changed. If the outcome cannot be determined, the code is [`Exit::Unknown`]. This module
//! does not end the process; `main` does.

/// The exit codes that scripts rely on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// Success, or a positive result (found, healthy). Also used when the reader closed the pipe.
    Done = 0,
    /// A negative result: the key is absent, a condition failed, or the cluster is unhealthy.
    No = 1,
    /// The arguments or the input are invalid. Nothing changed.
    Usage = 2,
    /// No node could be reached, the request timed out, or a disk is full. Nothing changed.
    Unreachable = 3,
    /// Permission denied, or the change is unsafe in the cluster's state. Nothing changed.
    Forbidden = 4,
    /// A concurrent change conflicted with the request, and a retry may succeed. Nothing changed.
    Conflict = 5,
    /// The operation may or may not have been applied, in whole or in part.
    Unknown = 6,
    /// Data or files are damaged.
    Damaged = 7,
    /// An internal error.
    Bug = 70,
    /// The user pressed Ctrl-C.
    Interrupted = 130,
}

/// All exit codes, with their descriptions for `--help`.
pub const DESCRIPTIONS: [(Exit, &str); 10] = [
    (Exit::Done, "success"),
    (Exit::No, "negative result: absent key, failed condition, unhealthy"),
    (Exit::Usage, "invalid usage; nothing changed"),
    (Exit::Unreachable, "unreachable, timed out or disk full; nothing changed"),
    (Exit::Forbidden, "permission denied, or refused for safety; nothing changed"),
    (Exit::Conflict, "conflict, try again; nothing changed"),
    (Exit::Unknown, "outcome unknown: the change may or may not have been applied"),
    (Exit::Damaged, "damaged data"),
    (Exit::Bug, "internal error (a bug)"),
    (Exit::Interrupted, "interrupted"),
];

impl Exit {
    /// The numeric exit code.
    pub fn code(self) -> u8 {
        self as u8
    }

    /// Converts a numeric code, such as one from the client library. An unknown code becomes [`Exit::Bug`].
    pub fn from_code(code: i64) -> Exit {
        let known = DESCRIPTIONS.iter().find(|(exit, _)| i64::from(exit.code()) == code);
        known.map_or(Exit::Bug, |(exit, _)| *exit)
    }

    /// Whether this exit code guarantees that nothing changed.
    pub fn guarantees_no_change(self) -> bool {
        matches!(self, Exit::Usage | Exit::Unreachable | Exit::Forbidden | Exit::Conflict)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_are_stable() {
        let codes: Vec<u8> = DESCRIPTIONS.iter().map(|(exit, _)| exit.code()).collect();
        assert_eq!(codes, [0, 1, 2, 3, 4, 5, 6, 7, 70, 130]);
        for code in codes {
            assert_eq!(Exit::from_code(code.into()).code(), code);
        }
        assert_eq!(Exit::from_code(99), Exit::Bug);
        assert_eq!(Exit::from_code(-1), Exit::Bug);
    }
}
