//! Counts the writes of an operation that has several steps, so that its error states what was changed.
//!
//! The error of one request says whether *that request* changed anything. Only [`Effects`] knows whether this holds for
//! the whole operation. Pass the result of each write to [`Effects::record`], and the operation's error, also that of
//! a read, to [`Effects::error`].

use std::sync::atomic::{AtomicU64, Ordering};

use super::error::{Cause, Error};
use nodenomad_net::planted_bug::{Bug, planted};

/// The numbers of committed and uncertain writes of one operation, in a unit of its choice, such as rows.
#[derive(Debug, Default)]
pub struct Effects {
    committed: AtomicU64,
    uncertain: AtomicU64,
}

impl Effects {
    /// Counts writes that have committed.
    pub fn commit(&self, writes: u64) {
        self.committed.fetch_add(writes, Ordering::Relaxed);
    }

    /// Counts writes whose outcome is unknown.
    pub fn doubt(&self, writes: u64) {
        self.uncertain.fetch_add(writes, Ordering::Relaxed);
    }

    /// Counts a step of `writes` writes according to its result, and returns that result.
    pub fn record<T>(&self, writes: u64, result: Result<T, Error>) -> Result<T, Error> {
        match &result {
            Ok(_) => self.commit(writes),
            Err(error) => self.record_failure(writes, error),
        }
        result
    }

    /// Counts a step of `writes` writes that has failed. The step can itself have been applied in part.
    pub fn record_failure(&self, writes: u64, error: &Error) {
        let applied = error.partial().map_or(0, |(applied, _)| applied);
        self.commit(applied);
        if matches!(error, Error::Unknown(_)) {
            self.doubt(writes.saturating_sub(applied).max(1));
        }
    }

    /// Adds the counts of another part of the operation.
    pub fn absorb(&self, part: &Effects) {
        self.commit(part.committed());
        self.doubt(part.uncertain.load(Ordering::Relaxed));
    }

    /// Returns the number of writes that are known to have committed.
    pub fn committed(&self) -> u64 {
        self.committed.load(Ordering::Relaxed)
    }

    /// Whether nothing was changed, provided that no write is in progress.
    pub fn is_empty(&self) -> bool {
        self.committed() == 0 && self.uncertain.load(Ordering::Relaxed) == 0
    }

    /// Returns the error of the whole operation: `error` if nothing was changed, and otherwise [`Cause::Partial`].
    pub fn error(&self, error: Error) -> Error {
        self.error_of(0, error)
    }

    /// Like [`Effects::error`], for an operation that is known to have `total` writes.
    pub fn error_of(&self, total: u64, error: Error) -> Error {
        if self.is_empty() || planted(Bug::EffectsForgotten) {
            return error;
        }
        let (applied, source) = error.partial().unwrap_or((0, &error));
        let applied = applied.max(self.committed());
        Error::Unknown(Cause::Partial {
            applied,
            operations: total.max(applied),
            source: Box::new(source.clone()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chain(error: &Error) -> String {
        let errors = std::iter::successors(Some(error as &dyn std::error::Error), |&error| error.source());
        errors.map(ToString::to_string).collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn only_an_operation_without_effects_says_that_nothing_changed() {
        let refused = || Error::Invalid(Cause::NoTimeToLive);
        let effects = Effects::default();
        effects.record_failure(5, &refused());
        assert!(chain(&effects.error(refused())).contains("nothing was changed"));

        effects.commit(512);
        assert_eq!(
            chain(&effects.error_of(600, refused())),
            "the operation failed after a part of it was applied\n512 of 600 operations are known to have been \
             applied; the next failed: invalid request: the time to live must be at least one millisecond"
        );

        let uncertain = Effects::default();
        uncertain.record_failure(5, &Error::Unknown(Cause::Abandoned));
        assert!(matches!(uncertain.error(refused()).partial(), Some((0, Error::Invalid(_)))));
    }

    #[test]
    fn nested_operations_add_their_counts_once() {
        let inner = Effects::default();
        inner.commit(3);
        let outer = Effects::default();
        outer.commit(10);
        let error = outer.record::<()>(7, Err(inner.error(Error::TimedOut(Cause::NotTried)))).unwrap_err();
        assert!(matches!(outer.error(outer.error(error)).partial(), Some((13, Error::TimedOut(_)))));
    }
}
