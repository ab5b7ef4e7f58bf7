//! Iterative pre-copy: decides when the transfer stage of a migration is complete.
//!
//! A learner that is only a few log entries behind can still lack most of the data, because entries can be large. A
//! limit on the missing bytes alone might never be met under heavy writes. So the transfer runs in passes, each up to a
//! fixed log index, and ends once a pass no longer shrinks the backlog by a quarter.

/// A backlog of at most this many bytes needs no further pass.
const NEGLIGIBLE_BYTES: u64 = 64 << 10;

/// The part of the leader's log that a learner lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backlog {
    /// The index of the learner's last entry.
    pub matched_index: u64,
    /// The index of the leader's last entry.
    pub last_index: u64,
    /// The size of the entries in between.
    pub bytes: u64,
}

/// Returns the backlog that the learner must receive next, or `None` if the transfer is complete. `pass` is the previous
/// result.
pub fn next(pass: Option<Backlog>, now: Backlog) -> Option<Backlog> {
    match pass {
        _ if now.bytes <= NEGLIGIBLE_BYTES => None,
        Some(pass) if now.matched_index < pass.last_index => Some(pass),
        Some(pass) if now.bytes > pass.bytes / 4 * 3 => None,
        _ => Some(now),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the rounds that a transfer of 100 large entries takes, at 10 copied and `written` new entries a round.
    fn rounds(written: u64) -> Option<u64> {
        let mut pass = None;
        (0..1000).find(|round: &u64| {
            let last_index = 100 + round * written;
            let matched_index = last_index.min(round * 10);
            pass =
                next(pass, Backlog { matched_index, last_index, bytes: (last_index - matched_index) << 20 });
            pass.is_none()
        })
    }

    #[test]
    fn transfer_lasts_while_the_backlog_shrinks() {
        assert_eq!([0, 5].map(rounds), [Some(10), Some(20)]);
    }

    #[test]
    fn saturating_writes_end_the_transfer_after_one_pass() {
        assert_eq!([8, 10, 1000].map(rounds), [Some(10); 3]);
    }
}
