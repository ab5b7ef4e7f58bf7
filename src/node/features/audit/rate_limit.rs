//! Fixed-window rate limiting for audit events. Events beyond the limit are only counted. The limit applies
//! per caller, so that one caller cannot hide the others, and the number of callers per window is bounded
//! too.

use std::collections::BTreeMap;
use std::time::Duration;

/// The length of a window. Suppressed events are reported when it ends.
pub const WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of events recorded per caller and window.
pub const LISTED_MAX: u64 = 10;
/// Maximum number of callers whose events are recorded in one window.
pub const CALLERS_MAX: usize = 100;

/// The name under which all callers beyond [`CALLERS_MAX`] are counted.
const OTHERS: &str = "others";

/// The event counts of the current window.
#[derive(Default)]
pub struct AuditRateLimiter {
    has_begun: bool,
    callers: BTreeMap<String, u64>,
    others: u64,
}

/// The rate limiter's decision about one event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLimitDecision {
    pub is_listed: bool,
    /// The event started a new window, whose end the caller must schedule.
    pub starts_window: bool,
}

impl AuditRateLimiter {
    pub fn admit(&mut self, caller: &str) -> RateLimitDecision {
        let starts_window = !std::mem::replace(&mut self.has_begun, true);
        let has_capacity = self.callers.len() < CALLERS_MAX;
        let is_listed = match self.callers.get_mut(caller) {
            Some(count) => {
                *count += 1;
                *count <= LISTED_MAX
            }
            None if has_capacity => {
                self.callers.insert(caller.to_owned(), 1);
                true
            }
            None => {
                self.others += 1;
                false
            }
        };
        RateLimitDecision { is_listed, starts_window }
    }

    /// Ends the window, and returns the number of suppressed events per caller.
    pub fn end_window(&mut self) -> Vec<(String, u64)> {
        let AuditRateLimiter { callers, others, .. } = std::mem::take(self);
        let unlisted = callers.into_iter().map(|(caller, count)| (caller, count.saturating_sub(LISTED_MAX)));
        unlisted.chain([(OTHERS.to_owned(), others)]).filter(|(_, count)| *count > 0).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_caller_does_not_crowd_out_others() {
        let mut limiter = AuditRateLimiter::default();
        assert_eq!(limiter.admit("ann"), RateLimitDecision { is_listed: true, starts_window: true });
        let listed = (0..1_000).filter(|_| limiter.admit("ann").is_listed).count();
        assert_eq!(listed as u64, LISTED_MAX - 1);
        assert_eq!(limiter.admit("bob"), RateLimitDecision { is_listed: true, starts_window: false });
        assert_eq!(limiter.end_window(), [("ann".to_owned(), 1_001 - LISTED_MAX)]);
        assert_eq!(limiter.end_window(), [], "suppressed events are reported only once");
        assert!(limiter.admit("ann").is_listed);
    }

    #[test]
    fn number_of_recorded_callers_is_bounded() {
        let mut limiter = AuditRateLimiter::default();
        let listed = (0..CALLERS_MAX + 7).filter(|n| limiter.admit(&n.to_string()).is_listed).count();
        assert_eq!(listed, CALLERS_MAX);
        assert_eq!(limiter.end_window(), [(OTHERS.to_owned(), 7)]);
    }
}
