//! Check-quorum: decides when a leader without a quorum becomes silent, and when it resumes. See
//! `node::liveness::quorum`.

use std::time::Duration;

use openraft::{Instant as _, ServerState};
use tokio::time::Instant;

use crate::raft::silence::SilenceCause;
use nodenomad_model::id::NodeId;

use super::{ELECTION_TIMEOUT_MS, Group};

/// A leader that no quorum has acknowledged for this long becomes silent.
pub const QUORUM_TIMEOUT: Duration = Duration::from_millis(2500);
/// How long such a leader stays silent, unless another leader is elected first. Its followers' leases last
/// one second, and then they wait up to another second before an election.
pub const SILENCE_DURATION: Duration = Duration::from_millis(2500);
/// A gap this long between checks means that this process stalled, so acknowledgements may be waiting
/// unprocessed.
const STALL_THRESHOLD: Duration = Duration::from_secs(1);

const _: () = assert!(SILENCE_DURATION.as_millis() as u64 > 2 * ELECTION_TIMEOUT_MS.1);

/// The check-quorum state of one replica, kept between checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QuorumMonitor(State);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    /// At the last check the replica was asleep, was not the leader, or was the only voter.
    #[default]
    Exempt,
    Leading {
        term: u64,
        /// The later of the last acknowledgement and the start of monitoring.
        since: Instant,
        checked_at: Instant,
    },
    Silent {
        term: u64,
        until: Instant,
    },
}

/// The state of an awake leader whose group has other voters.
#[derive(Clone, Copy, Debug)]
struct LeaderStatus {
    term: u64,
    /// When the last request that a quorum acknowledged was sent.
    acked_at: Option<Instant>,
}

impl QuorumMonitor {
    /// Updates the state, and returns true if the replica must be silent. `leads` is `None` unless the
    /// replica is an awake leader with other voters.
    fn check(&mut self, now: Instant, leads: Option<LeaderStatus>) -> bool {
        let Some(LeaderStatus { term: now_term, acked_at }) = leads else {
            self.0 = State::Exempt;
            return false;
        };
        self.0 = match self.0 {
            State::Silent { term, until } if term == now_term && now < until => self.0,
            State::Leading { term, since, checked_at }
                if term == now_term && now.duration_since(checked_at) < STALL_THRESHOLD =>
            {
                let since = acked_at.map_or(since, |acked| acked.max(since));
                match now.duration_since(since) >= QUORUM_TIMEOUT {
                    true => State::Silent { term, until: now + SILENCE_DURATION },
                    false => State::Leading { term, since, checked_at: now },
                }
            }
            _ => State::Leading { term: now_term, since: now, checked_at: now },
        };
        matches!(self.0, State::Silent { .. })
    }
}

impl Group {
    /// Makes the replica silent or lets it resume, depending on its quorum. Returns true if it has just
    /// become silent. Does not allocate.
    pub fn check_quorum(&self) -> bool {
        let now = Instant::now();
        let leads = self.leader_status(now);
        let mut quorum = self.quorum.lock();
        let was_silent = matches!(quorum.0, State::Silent { .. });
        let silent = quorum.check(now, leads);
        self.set_silent(SilenceCause::NoQuorum, silent);
        silent && !was_silent
    }

    /// The network round trip to the nearest voters that form a quorum with this replica, or zero if it is unknown.
    pub fn quorum_round_trip(&self) -> Duration {
        let stored = self.members();
        let members = stored.membership();
        let distances = &self.core.network().heartbeat.distances;
        let round_trip = |voter: u64| match voter == self.replica.0 {
            true => Some(Duration::ZERO),
            false => distances.round_trip(NodeId(members.get_node(&voter)?.node)),
        };
        let Some(voters) = members.get_joint_config().last() else { return Duration::ZERO };
        let mut round_trips: Vec<Duration> = voters.iter().copied().filter_map(round_trip).collect();
        round_trips.sort_unstable();
        round_trips.get(voters.len() / 2).copied().unwrap_or_default()
    }

    fn leader_status(&self, now: Instant) -> Option<LeaderStatus> {
        if !self.is_awake() {
            return None;
        }
        self.core.with_metrics(|metrics| {
            let own = self.replica.0;
            let voters = metrics.membership_config.membership().get_joint_config();
            let needs_others = voters.iter().flatten().any(|voter| *voter != own);
            let leads = metrics.state == ServerState::Leader && metrics.current_leader == Some(own);
            let acked_at = metrics.last_quorum_acked.and_then(|acked| now.checked_sub(acked.elapsed()));
            (leads && needs_others).then_some(LeaderStatus { term: metrics.current_term, acked_at })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHECK_INTERVAL: Duration = Duration::from_millis(250);

    /// Checks four times a second from `from` to `to`, in milliseconds. `leads` returns the term and the time
    /// of the last acknowledgement. Returns the times of the first and last checks that required silence.
    fn run_checks(
        quorum: &mut QuorumMonitor,
        start: Instant,
        (from, to): (u64, u64),
        leads: impl Fn(u64) -> Option<(u64, Option<u64>)>,
    ) -> Option<(u64, u64)> {
        let at = |ms| start + Duration::from_millis(ms);
        let mut silent = None;
        for ms in (from..=to).step_by(CHECK_INTERVAL.as_millis() as usize) {
            let leads = leads(ms).map(|(term, acked)| LeaderStatus { term, acked_at: acked.map(at) });
            if quorum.check(at(ms), leads) {
                silent = Some((silent.map_or(ms, |(first, _)| first), ms));
            }
        }
        silent
    }

    #[test]
    fn leader_without_quorum_is_silent_for_a_while() {
        let (start, mut quorum) = (Instant::now(), QuorumMonitor::default());
        // The acknowledgements are more than a second old.
        assert_eq!(
            run_checks(&mut quorum, start, (0, 60_000), |ms| Some((1, Some(ms.saturating_sub(2000))))),
            None
        );
        assert_eq!(
            run_checks(&mut quorum, start, (60_250, 64_750), |_| Some((1, Some(60_000)))),
            Some((62_500, 64_750))
        );
        // The leader resumes for one full timeout, and then becomes silent again.
        assert_eq!(run_checks(&mut quorum, start, (65_000, 67_250), |_| Some((1, Some(60_000)))), None);
        assert_eq!(
            run_checks(&mut quorum, start, (67_500, 69_750), |_| Some((1, Some(60_000)))),
            Some((67_500, 69_750))
        );
        // The followers respond again.
        assert_eq!(run_checks(&mut quorum, start, (70_000, 80_000), |ms| Some((1, Some(ms)))), None);
    }

    #[test]
    fn new_term_and_waking_restart_the_timeout() {
        let (start, mut quorum) = (Instant::now(), QuorumMonitor::default());
        assert_eq!(run_checks(&mut quorum, start, (0, 9000), |_| None), None);
        assert_eq!(run_checks(&mut quorum, start, (9250, 11_500), |_| Some((1, Some(0)))), None);
        assert_eq!(
            run_checks(&mut quorum, start, (11_750, 11_750), |_| Some((1, None))),
            Some((11_750, 11_750))
        );
        // Elected again while it was silent.
        assert_eq!(run_checks(&mut quorum, start, (12_000, 14_250), |_| Some((2, None))), None);
        // Not the leader, or asleep.
        assert_eq!(run_checks(&mut quorum, start, (14_500, 14_500), |_| None), None);
        assert_eq!(run_checks(&mut quorum, start, (14_750, 17_000), |_| Some((2, None))), None);
        assert!(run_checks(&mut quorum, start, (17_250, 17_250), |_| Some((2, None))).is_some());
        // Another replica is the leader, so the silence ends immediately.
        assert_eq!(run_checks(&mut quorum, start, (17_500, 17_500), |_| None), None);
    }

    #[test]
    fn process_stall_restarts_the_timeout() {
        let (start, mut quorum) = (Instant::now(), QuorumMonitor::default());
        assert_eq!(run_checks(&mut quorum, start, (0, 1000), |ms| Some((1, Some(ms)))), None);
        // The process stalled for half a minute.
        assert_eq!(run_checks(&mut quorum, start, (31_000, 33_250), |_| Some((1, Some(1000)))), None);
        assert!(run_checks(&mut quorum, start, (33_500, 33_500), |_| Some((1, Some(1000)))).is_some());
    }
}
