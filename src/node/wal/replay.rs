//! Log replay: applies frames in order during recovery, and tracks which groups each piece of damage affects.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;

use nodenomad_model::wire::Vote;
use nodenomad_net::fault::{Bug, planted};

use super::checkpoint::GroupCheckpoint;
use super::frame::{BatchGroups, BatchHeader, Frame, FrameKind, parse_point};
use super::groups::{EntryLocation, EntrySlot, WalIndex};
use super::segment::Segment;
use super::terms::TermMap;
use super::{DAMAGE_MAX, GroupId, LogPoint, WalDamage, WalOptions};

/// The state of a group replayed so far.
#[derive(Default)]
struct ReplayedGroup {
    vote: Option<Vote>,
    purged: Option<LogPoint>,
    /// The indexes and terms of the entries that the group must have.
    terms: TermMap,
    /// The entries that were found. Some may have been dropped from the log since.
    slots: BTreeMap<u64, EntrySlot>,
    /// Whether the group may have lost data.
    in_doubt: bool,
    damaged: bool,
    /// Index of the damage that most recently put the group in doubt.
    suspect: Option<usize>,
    /// The lowest index that was appended after the latest damage. The log is certain from there on.
    resumed_at: Option<u64>,
    /// Entries whose predecessors a lost record may have replaced.
    breaks: BTreeSet<u64>,
}

/// The consecutive entries that follow the last flush of a group that damage has affected.
pub struct Remnant {
    pub group: u64,
    pub flushed: Option<LogPoint>,
    pub slots: BTreeMap<u64, EntrySlot>,
    /// Whether the entries certainly reach the end of the group's log.
    pub is_complete: bool,
}

/// The state of all groups replayed so far.
#[derive(Default)]
pub struct Replay {
    groups: BTreeMap<u64, ReplayedGroup>,
    damage: Vec<WalDamage>,
    /// Index of the damage that may affect any group, including groups for which no frame was read.
    all_in_doubt: Option<usize>,
    /// Whether a checkpoint has been read. Later frames need it as their base state.
    has_checkpoint: bool,
}

impl Replay {
    /// Records a damaged location and returns its index.
    pub fn record_damage(&mut self, segment: u64, offset: u64, what: &'static str) -> usize {
        if self.damage.len() < DAMAGE_MAX {
            self.damage.push(WalDamage { segment, offset, what, groups: Vec::new() });
        }
        self.damage.len() - 1
    }

    /// Records damage that may affect any group.
    pub fn mark_all_in_doubt(&mut self, segment: u64, offset: u64, what: &'static str) {
        let at = self.record_damage(segment, offset, what);
        self.all_in_doubt = Some(at);
        self.groups.values_mut().for_each(|group| group.mark_in_doubt(at));
    }

    /// Records damage to a batch that held frames of the given groups.
    pub fn mark_in_doubt(&mut self, segment: u64, offset: u64, what: &'static str, affected: &BatchGroups) {
        let at = self.record_damage(segment, offset, what);
        // Losing a checkpoint affects no group, because it only repeats state that was already read, provided
        // that all earlier batches were readable.
        for id in &affected.groups {
            self.groups.entry(*id).or_default().mark_in_doubt(at);
        }
    }

    /// Replays a batch.
    pub fn apply_batch(&mut self, segment: &Segment, head: &BatchHeader, frames: Vec<Frame>) {
        let number = segment.header.number;
        if head.own.checkpoint {
            match frames
                .iter()
                .map(decode_checkpoint)
                .collect::<Option<BTreeMap<u64, (GroupCheckpoint, TermMap)>>>()
            {
                Some(states) => self.apply_checkpoint(states),
                None => self.mark_all_in_doubt(number, head.begin, "a checkpoint is invalid"),
            }
            return;
        }
        if !self.has_checkpoint && self.all_in_doubt.is_none() {
            self.mark_all_in_doubt(number, head.begin, "the checkpoint before this offset is missing");
        }
        for frame in frames {
            let id = frame.group;
            if self.apply_frame(segment, frame).is_none() {
                let at = self.record_damage(number, head.begin, "a record is invalid");
                self.group(id).mark_in_doubt(at);
            }
        }
    }

    /// Applies a checkpoint, which holds the state of every group except the contents of the entries.
    fn apply_checkpoint(&mut self, states: BTreeMap<u64, (GroupCheckpoint, TermMap)>) {
        self.has_checkpoint = true;
        self.all_in_doubt = None;
        self.groups.retain(|id, _| states.contains_key(id));
        for (id, (state, terms)) in states {
            let group = self.groups.entry(id).or_default();
            group.in_doubt = false;
            group.breaks.clear();
            (group.vote, group.purged, group.damaged) = (state.vote, state.purged(), state.damaged);
            group.terms = terms;
            group.drop_dead_entries();
        }
    }

    fn group(&mut self, id: u64) -> &mut ReplayedGroup {
        let group = self.groups.entry(id).or_default();
        if let Some(at) = self.all_in_doubt.filter(|_| !group.in_doubt) {
            group.mark_in_doubt(at);
        }
        group
    }

    /// Applies a frame. Returns `None` if the frame is invalid.
    fn apply_frame(&mut self, segment: &Segment, frame: Frame) -> Option<()> {
        if frame.kind == FrameKind::Destroy {
            self.groups.remove(&frame.group);
            return Some(());
        }
        let suspect = self.damage.len().checked_sub(1);
        let group = self.group(frame.group);
        match frame.kind {
            FrameKind::Entry => {
                let (term, index, bytes) = parse_point(&frame.payload)?;
                // A checkpoint may already reflect a purge whose record comes later in the log.
                if group.purged.is_none_or(|purged| index > purged.index) {
                    let starts =
                        group.terms.first().is_some() || group.purged.is_none_or(|p| p.index + 1 == index);
                    if !group.terms.put(index, term) || !starts {
                        group.in_doubt = true;
                        group.suspect = group.suspect.or(suspect);
                        group.resumed_at = None;
                    }
                    group.resume_at(LogPoint { term, index });
                    group.slots.split_off(&index);
                    group.slots.insert(index, slot(segment, &frame, term, &bytes));
                }
            }
            // At this position in the log, the entry was either live or already dropped.
            FrameKind::Rewritten => {
                let (term, index, bytes) = parse_point(&frame.payload)?;
                if group.in_doubt || group.terms.get(index) == Some(term) {
                    group.slots.insert(index, slot(segment, &frame, term, &bytes));
                }
            }
            FrameKind::Vote => group.vote = Some(Vote::decode(frame.payload).ok()?),
            FrameKind::Truncate => {
                let (_, index, _) = parse_point(&frame.payload)?;
                group.terms.truncate(index);
                group.slots.split_off(&index);
            }
            FrameKind::Purge => {
                let (term, index, _) = parse_point(&frame.payload)?;
                if group.purged.is_none_or(|purged| purged.index <= index) {
                    group.purged = Some(LogPoint { term, index });
                    group.drop_dead_entries();
                }
            }
            FrameKind::Destroy | FrameKind::State => return None,
        }
        Some(())
    }

    /// Finishes the replay. Returns the groups, the remnants of those that are now marked as damaged, and each
    /// damaged location with the groups that were marked because of it.
    pub fn finish(mut self, options: &WalOptions) -> (WalIndex, Vec<Remnant>, Vec<WalDamage>) {
        let mut groups = WalIndex::default();
        let mut remnants = Vec::new();
        if self.all_in_doubt.is_some() {
            options.known.iter().for_each(|id| _ = self.group(id.0));
        }
        let mut lost: BTreeMap<usize, BTreeSet<u64>> = BTreeMap::new();
        for (id, mut group) in std::mem::take(&mut self.groups) {
            group.drop_dead_entries();
            if group.damaged {
                groups.mark_damaged(id);
            } else if group.in_doubt || !group.is_complete() {
                let remnant = group.take_remnant(id, (options.flushed)(GroupId(id)));
                if group.survives_with(&remnant, options.sole.contains(&GroupId(id))) {
                    groups.insert_recovered(id, group.vote, remnant.flushed, remnant.slots);
                    continue;
                }
                remnants.push(remnant);
                let at = match group.suspect.or(self.damage.len().checked_sub(1)) {
                    Some(at) => at,
                    None => self.record_damage(0, 0, "entries are missing"),
                };
                lost.entry(at).or_default().insert(id);
                if !planted(Bug::DamagedVotes) {
                    groups.mark_damaged(id);
                }
            } else {
                groups.insert_recovered(id, group.vote, group.purged, group.slots);
            }
        }
        for (at, ids) in lost {
            self.damage[at].groups = ids.into_iter().map(GroupId).collect();
        }
        (groups, remnants, self.damage)
    }
}

impl ReplayedGroup {
    fn mark_in_doubt(&mut self, at: usize) {
        self.in_doubt = true;
        self.suspect = Some(at);
        self.resumed_at = None;
    }

    /// Records that an entry was appended.
    fn resume_at(&mut self, entry: LogPoint) {
        if self.in_doubt && self.resumed_at.is_none_or(|resumed| entry.index <= resumed) {
            self.resumed_at = Some(entry.index);
            // By Raft's log matching property, adjacent entries of one term belong to the same log.
            if entry.index.checked_sub(1).and_then(|before| self.terms.get(before)) != Some(entry.term) {
                self.breaks.insert(entry.index);
            }
        }
    }

    /// Takes the entries after `flushed`, up to the first one that is missing or may belong to another log.
    fn take_remnant(&mut self, group: u64, flushed: Option<LogPoint>) -> Remnant {
        let first = flushed.map_or(0, |flushed| flushed.index + 1);
        let found = self.slots.split_off(&first);
        let agrees = |index: u64, term: u64| self.terms.get(index).is_none_or(|listed| listed == term);
        let consecutive = found.into_iter().zip(first..).take_while(|((index, slot), expected)| {
            index == expected
                && agrees(*index, slot.term)
                && (*index == first || !self.breaks.contains(index))
        });
        let slots: BTreeMap<u64, EntrySlot> = consecutive.map(|(entry, _)| entry).collect();
        let end = self.terms.end();
        let is_end_certain = !self.in_doubt || self.resumed_at.is_some_and(|resumed| resumed < end);
        let is_complete = is_end_certain
            && self.terms.first().is_some()
            && first + slots.len() as u64 == end
            && flushed.is_none_or(|flushed| agrees(flushed.index, flushed.term));
        Remnant { group, flushed, slots, is_complete }
    }

    /// Whether the group can continue with `remnant` as its log, without forgetting a vote or an entry.
    fn survives_with(&self, remnant: &Remnant, is_sole: bool) -> bool {
        let last_term = self.terms.runs().last().map(|run| run.term);
        let leads =
            self.vote.is_some_and(|vote| vote.replica == remnant.group && Some(vote.term) >= last_term);
        remnant.is_complete && remnant.flushed.is_some() && (!self.in_doubt || is_sole && leads)
    }

    /// Drops the entries that were purged or truncated.
    fn drop_dead_entries(&mut self) {
        if let Some(purged) = self.purged {
            self.terms.drop_below(purged.index + 1);
            self.slots = self.slots.split_off(&(purged.index + 1));
        }
        match self.terms.first() {
            // After a gap, `terms` lacks the earlier entries.
            _ if self.in_doubt => {}
            None => self.slots.clear(),
            Some(first) => {
                self.slots = self.slots.split_off(&first);
                self.slots.split_off(&self.terms.end());
            }
        }
    }

    /// Whether every entry that the group must have was found.
    fn is_complete(&self) -> bool {
        let terms_match = self.slots.iter().all(|(index, slot)| self.terms.get(*index) == Some(slot.term));
        terms_match && self.slots.len() as u64 == self.terms.len()
    }
}

fn decode_checkpoint(frame: &Frame) -> Option<(u64, (GroupCheckpoint, TermMap))> {
    let state =
        GroupCheckpoint::decode(frame.payload.clone()).ok().filter(|_| frame.kind == FrameKind::State)?;
    let terms = state.terms()?;
    Some((frame.group, (state, terms)))
}

fn slot(segment: &Segment, frame: &Frame, term: u64, bytes: &Bytes) -> EntrySlot {
    let offset = frame.offset + (frame.payload.len() - bytes.len()) as u64;
    let (file, crc) = (segment.file.clone(), crc32c::crc32c(bytes));
    let location = EntryLocation { segment: segment.header.number, offset, file, crc };
    // `end` is computed when the group is added to the index.
    EntrySlot { term, len: bytes.len() as u32, end: 0, location: Some(location), bytes: None, number: 0 }
}
