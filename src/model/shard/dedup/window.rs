//! The sliding window of one client's stored outcomes: a sorted map in a ring buffer.
//!
//! A client's sequence numbers arrive almost in order and are acknowledged in order. So nearly every write appends at
//! the back and drops from the front, which moves no other outcome. A B-tree would shift, split and merge its nodes.

use std::collections::VecDeque;

use super::kept_outcome::KeptOutcome;

/// The buffer shrinks once its capacity exceeds this multiple of its length.
const SHRINK_FACTOR: usize = 4;
/// A buffer of up to this capacity never shrinks.
const KEPT_CAPACITY: usize = 16;

/// Outcomes in the order of their sequence numbers, which are unique.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct OutcomeWindow {
    outcomes: VecDeque<(u64, KeptOutcome)>,
    bytes: usize,
}

impl OutcomeWindow {
    pub(super) fn len(&self) -> usize {
        self.outcomes.len()
    }

    /// The sum of [`KeptOutcome::bytes`].
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &(u64, KeptOutcome)> {
        self.outcomes.iter()
    }

    pub(super) fn get(&self, sequence: u64) -> Option<&KeptOutcome> {
        self.position(sequence).ok().map(|position| &self.outcomes[position].1)
    }

    /// Adds an outcome, or replaces the one with the same sequence number.
    pub(super) fn insert(&mut self, sequence: u64, outcome: KeptOutcome) {
        // Most departed clients have left one outcome, and the buffer would start with space for four.
        if self.outcomes.capacity() == 0 {
            self.outcomes.reserve_exact(1);
        }
        self.bytes += outcome.bytes();
        match self.position(sequence) {
            Ok(position) => self.bytes -= std::mem::replace(&mut self.outcomes[position].1, outcome).bytes(),
            Err(position) => self.outcomes.insert(position, (sequence, outcome)),
        }
    }

    /// Drops the outcomes whose sequence number is below `lowest`.
    pub(super) fn drop_below(&mut self, lowest: u64) {
        while let Some((_, dropped)) = self.outcomes.pop_front_if(|(oldest, _)| *oldest < lowest) {
            self.bytes -= dropped.bytes();
        }
        // The table limits the number of outcomes, which bounds its memory only if a burst leaves no large buffer.
        if self.outcomes.capacity() > KEPT_CAPACITY.max(SHRINK_FACTOR * self.outcomes.len()) {
            self.outcomes.shrink_to(2 * self.outcomes.len());
        }
    }

    /// Where `sequence` is, or else where it belongs.
    fn position(&self, sequence: u64) -> Result<usize, usize> {
        match self.outcomes.back() {
            Some((newest, _)) if *newest >= sequence => {
                self.outcomes.binary_search_by_key(&sequence, |(stored, _)| *stored)
            }
            _ => Err(self.outcomes.len()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::wire::Outcome;

    #[test]
    fn window_behaves_like_a_sorted_map() {
        let mut window = OutcomeWindow::default();
        let mut map = BTreeMap::new();
        for step in 0..500 {
            // Sequence numbers repeat, leave gaps and arrive out of order.
            let sequence = step + step * step % 13;
            let outcome = KeptOutcome::new(Outcome { stamp: step, kind: None });
            window.insert(sequence, outcome.clone());
            map.insert(sequence, outcome);
            if step % 40 == 39 {
                window.drop_below(step);
                map = map.split_off(&step);
            }
            let stored: Vec<_> = window.iter().cloned().collect();
            assert_eq!(stored, Vec::from_iter(map.clone()), "step {step}");
            for sought in step.saturating_sub(50)..step + 15 {
                assert_eq!(window.get(sought), map.get(&sought), "step {step}, sequence {sought}");
            }
        }
    }

    #[test]
    fn burst_leaves_no_large_buffer() {
        let mut window = OutcomeWindow::default();
        (0..1000).for_each(|sequence| window.insert(sequence, KeptOutcome::default()));
        window.drop_below(999);
        assert_eq!(window.len(), 1);
        assert!(
            window.outcomes.capacity() <= KEPT_CAPACITY,
            "the capacity is {}",
            window.outcomes.capacity()
        );
    }
}
