//! A backtracking search with memoization for a linearization of a history.
//!
//! The search is depth-first. Among the remaining operations that started before any of them ended, it picks
//! one whose result matches the current value of the key, and linearizes it next. It repeats this until all
//! completed operations are linearized. Each visited state (the set of linearized operations and the value of
//! the key) is cached, so that no state is explored twice (Wing and Gong, JPDC 1993; Lowe, CCPE 2017; the
//! list of calls and returns follows Horn and Kroening, FORTE 2015).
//!
//! An operation with an unknown outcome can be linearized at any time after its start, so each such operation
//! doubles the search space. Two rules prune it without changing any verdict: such a put is omitted if its
//! value was never observed, and identical operations are linearized in the order in which they started.

use std::collections::{HashMap, HashSet};

use super::{Action, Operation, Verdict};

/// Maximum number of states that the search visits before it reports the history as undecided.
pub const STATES_MAX: usize = 5_000_000;

/// The head of the list.
const HEAD: usize = 0;
/// The sentinel for the end of the list.
const END: usize = usize::MAX;

/// Checks whether the operations on one key, which is initially absent, are linearizable.
pub fn check_linearizability(operations: &[Operation]) -> Verdict {
    Search::new(operations).run()
}

/// A call or a return in the list.
#[derive(Clone, Copy)]
struct Event {
    operation: usize,
    is_return: bool,
    previous: usize,
    next: usize,
}

/// The set of linearized operations and the resulting value of the key.
#[derive(PartialEq, Eq, Hash)]
struct SearchState {
    /// The first `before` completed operations, in order of start time, are all linearized.
    before: usize,
    /// A bitmap of the later completed operations that are also linearized.
    window_bits: Vec<u64>,
    /// The linearized operations whose outcome is unknown.
    unknown: Vec<u32>,
    state: Option<u64>,
}

struct Search<'a> {
    operations: &'a [Operation],
    /// Sorted by time, with calls before returns, so that operations that touch count as overlapping.
    events: Vec<Event>,
    /// The event index of each operation's call and return.
    calls: Vec<usize>,
    returns: Vec<usize>,
    /// The completed operations, sorted by start time. `rank` has each operation's position in this list.
    completed: Vec<usize>,
    rank: Vec<usize>,
    /// The length of the prefix of `completed` that is linearized.
    before: usize,
    unknown: Vec<usize>,
    /// For each operation with an unknown outcome, the identical operation that started most recently before
    /// it.
    previous_twin: Vec<Option<usize>>,
    linearized: Vec<bool>,
    /// The number of completed operations that are not linearized yet.
    remaining: usize,
    seen: HashSet<SearchState>,
    /// The linearized operations in order, each with the value that the key held before it.
    path: Vec<(usize, Option<u64>)>,
    /// The length of the longest path so far, and the verdict that names the operation that blocked it.
    furthest: (usize, Verdict),
}

impl<'a> Search<'a> {
    fn new(operations: &'a [Operation]) -> Search<'a> {
        let mut relevant = relevant_operations(operations);
        relevant.sort_by_key(|n| operations[*n].begin);
        let completed: Vec<usize> =
            relevant.iter().copied().filter(|n| operations[*n].end.is_some()).collect();
        let mut rank = vec![0; operations.len()];
        completed.iter().enumerate().for_each(|(at, n)| rank[*n] = at);
        let mut search = Search {
            operations,
            events: Vec::new(),
            calls: vec![END; operations.len()],
            returns: vec![END; operations.len()],
            remaining: completed.len(),
            completed,
            rank,
            before: 0,
            unknown: relevant.iter().copied().filter(|n| operations[*n].end.is_none()).collect(),
            previous_twin: previous_twins(operations, &relevant),
            linearized: vec![false; operations.len()],
            seen: HashSet::new(),
            path: Vec::new(),
            furthest: (0, Verdict::Linearizable),
        };
        search.build_event_list(&relevant);
        search
    }

    /// Builds the linked list of calls and returns.
    fn build_event_list(&mut self, relevant: &[usize]) {
        let calls = relevant.iter().map(|n| (self.operations[*n].begin, false, *n));
        let returns = self.completed.iter().map(|n| (self.operations[*n].end.unwrap_or(u64::MAX), true, *n));
        let mut times: Vec<_> = calls.chain(returns).collect();
        times.sort();
        let head = Event { operation: END, is_return: false, previous: END, next: END };
        self.events.push(head);
        for (_, is_return, operation) in times {
            let at = self.events.len();
            self.events[at - 1].next = at;
            self.events.push(Event { operation, is_return, previous: at - 1, next: END });
            let event_indexes = if is_return { &mut self.returns } else { &mut self.calls };
            event_indexes[operation] = at;
        }
    }

    fn run(mut self) -> Verdict {
        let mut state = None;
        let mut at = self.events[HEAD].next;
        while self.remaining > 0 {
            if self.seen.len() > STATES_MAX {
                return Verdict::Undecided;
            }
            // The return of a remaining operation always comes before the end of the list.
            let event = self.events[at];
            if event.is_return {
                self.record_failure(event.operation, state);
                let Some((operation, before)) = self.path.pop() else { return self.furthest.1 };
                state = before;
                at = self.backtrack(operation);
                continue;
            }
            at = match self.try_linearize(event.operation, state) {
                None => event.next,
                Some(after) => {
                    state = after;
                    self.events[HEAD].next
                }
            };
        }
        Verdict::Linearizable
    }

    /// Linearizes an operation next, if its result matches `state` and this leads to an unvisited state.
    /// Returns the new value of the key.
    fn try_linearize(&mut self, operation: usize, state: Option<u64>) -> Option<Option<u64>> {
        if self.previous_twin[operation].is_some_and(|previous_twin| !self.linearized[previous_twin]) {
            return None;
        }
        let after = self.operations[operation].action.step(state)?;
        self.linearized[operation] = true;
        let search_state = self.search_state(after);
        if !self.seen.insert(search_state) {
            self.unmark(operation);
            return None;
        }
        self.path.push((operation, state));
        self.unlink(self.calls[operation]);
        if self.operations[operation].end.is_some() {
            self.remaining -= 1;
            self.unlink(self.returns[operation]);
        }
        Some(after)
    }

    /// Undoes the linearization of an operation, and returns the event that follows its call.
    fn backtrack(&mut self, operation: usize) -> usize {
        self.unmark(operation);
        if self.operations[operation].end.is_some() {
            self.remaining += 1;
            self.link(self.returns[operation]);
        }
        self.link(self.calls[operation]);
        self.events[self.calls[operation]].next
    }

    fn unmark(&mut self, operation: usize) {
        self.linearized[operation] = false;
        if self.operations[operation].end.is_some() {
            self.before = self.before.min(self.rank[operation]);
        }
    }

    fn search_state(&mut self, state: Option<u64>) -> SearchState {
        while self.completed.get(self.before).is_some_and(|n| self.linearized[*n]) {
            self.before += 1;
        }
        let mut window_bits = Vec::new();
        // Only operations that started before the first remaining operation ended can be linearized.
        let limit = self.completed.get(self.before).and_then(|n| self.operations[*n].end).unwrap_or(0);
        let window = self.completed[self.before..].iter().enumerate();
        for (distance, operation) in window.take_while(|(_, n)| self.operations[**n].begin <= limit) {
            if distance % 64 == 0 {
                window_bits.push(0);
            }
            if self.linearized[*operation] {
                window_bits[distance / 64] |= 1u64 << (distance % 64);
            }
        }
        let unknown = self.unknown.iter().filter(|n| self.linearized[**n]).map(|n| *n as u32).collect();
        SearchState { before: self.before, window_bits, unknown, state }
    }

    /// Records what blocked the longest path: `operation` returns here but is not linearized.
    fn record_failure(&mut self, operation: usize, state: Option<u64>) {
        let linearized = self.completed.len() - self.remaining + 1;
        if linearized > self.furthest.0 {
            self.furthest = (linearized, Verdict::Impossible { operation, state });
        }
    }

    fn unlink(&mut self, at: usize) {
        let Event { previous, next, .. } = self.events[at];
        self.events[previous].next = next;
        if next != END {
            self.events[next].previous = previous;
        }
    }

    /// Undoes the last [`Search::unlink`] that was not undone.
    fn link(&mut self, at: usize) {
        let Event { previous, next, .. } = self.events[at];
        self.events[previous].next = at;
        if next != END {
            self.events[next].previous = at;
        }
    }
}

/// Returns the operations that can affect the verdict: all completed operations, and those with an unknown
/// outcome whose effect may have been observed.
fn relevant_operations(operations: &[Operation]) -> Vec<usize> {
    let observed: HashSet<u64> =
        operations.iter().flat_map(|operation| operation.action.observed_values()).collect();
    // These actions can observe a write without reporting its value.
    let observes_presence = |action| matches!(action, Action::Delete { .. } | Action::Incr { .. });
    let all = operations.iter().any(|operation| observes_presence(operation.action));
    let matters = |operation: &Operation| match operation.action {
        _ if operation.end.is_some() => true,
        Action::Get { .. } => false,
        Action::Put { value } | Action::Cas { value, .. } => all || observed.contains(&value),
        Action::Delete { .. } | Action::Incr { .. } => true,
    };
    (0..operations.len()).filter(|n| matters(&operations[*n])).collect()
}

/// For each operation with an unknown outcome, returns the closest earlier operation with the same action.
fn previous_twins(operations: &[Operation], relevant: &[usize]) -> Vec<Option<usize>> {
    let mut last = HashMap::new();
    let mut previous_twins = vec![None; operations.len()];
    for n in relevant.iter().copied().filter(|n| operations[*n].end.is_none()) {
        previous_twins[n] = last.insert(operations[n].action, n);
    }
    previous_twins
}
