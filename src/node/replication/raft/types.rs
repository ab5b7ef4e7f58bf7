//! openraft's type configuration, and the serialization of its types.
//!
//! openraft's own formats change between releases, so everything written to disk or to the network is
//! converted to the messages of `proto/model.proto`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;

use bytes::Bytes;
use openraft::entry::RaftEntry;
use openraft::impls::leader_id_std;
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, Membership};
use prost::Message;

use nodenomad_model::wire;

use super::runtime::Runtime;

/// An upper bound on the size of an entry header, in bytes.
const ENTRY_HEADER_BYTES_MAX: u64 = 64;
/// An upper bound on the size of a membership change and the entry that follows it, in bytes.
pub const MEMBERSHIP_BYTES_MAX: u64 = 4 << 10;
/// A received entry of at least this size enters the log cache without a copy. A smaller one is cheap to copy,
/// and would pin the whole message it arrived in, which may be much larger.
const SHARED_ENCODING_MIN_BYTES: usize = 16 << 10;

openraft::declare_raft_types!(
    /// openraft's type parameters.
    pub Types:
        D = Proposal,
        R = ProposalOutcomes,
        NodeId = u64,
        Node = MemberNode,
        LeaderId = leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = Runtime,
);

pub type Entry = openraft::alias::EntryOf<Types>;
pub type LogId = openraft::alias::LogIdOf<Types>;
pub type Vote = openraft::alias::VoteOf<Types>;
pub type StoredMembership = openraft::alias::StoredMembershipOf<Types>;
pub type LeaderId = leader_id_std::LeaderId<u64, u64>;
pub type Term = <LeaderId as RaftLeaderId>::Committed;

/// An encoded [`wire::Entry`], opaque to consensus.
#[derive(Clone)]
pub struct Proposal {
    pub entry: Bytes,
    /// The encoded log entry that this was decoded from. It avoids encoding the entry again
    /// when it is forwarded or copied to another log.
    stored: Option<Bytes>,
}

/// The outcome of each write in a proposal.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ProposalOutcomes(pub Vec<wire::Outcome>);

/// The node that hosts a member of a Raft group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberNode {
    pub node: u64,
}

impl Proposal {
    pub fn new(entry: Bytes) -> Proposal {
        Proposal { entry, stored: None }
    }
}

impl PartialEq for Proposal {
    fn eq(&self, other: &Proposal) -> bool {
        self.entry == other.entry
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.entry.len())
    }
}

impl fmt::Display for MemberNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.node)
    }
}

/// The log id `index` of `term`.
pub fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(LeaderId::new(term, 0).to_committed(), index)
}

/// The leader id of a term, in the form that proposals use.
pub fn term_leader(term: u64) -> Term {
    LeaderId::new(term, 0).to_committed()
}

pub fn log_id_to_wire(id: &LogId) -> wire::LogId {
    wire::LogId { term: id.leader_id.term, index: id.index }
}

pub fn log_id_from_wire(id: &wire::LogId) -> LogId {
    log_id(id.term, id.index)
}

pub fn vote_to_wire(vote: &Vote) -> wire::Vote {
    wire::Vote { term: vote.leader_id.term, replica: vote.leader_id.voted_for, committed: vote.committed }
}

pub fn vote_from_wire(vote: &wire::Vote) -> Vote {
    match vote.committed {
        true => Vote::new_committed(vote.term, vote.replica),
        false => Vote::new(vote.term, vote.replica),
    }
}

/// The stored form of a membership set by the entry `at`.
pub fn membership_to_wire(at: Option<&LogId>, membership: &Membership<u64, MemberNode>) -> wire::Membership {
    let configs = membership.get_joint_config().iter();
    wire::Membership {
        log_id: at.map(log_id_to_wire),
        configs: configs.map(|set| wire::VoterSet { replicas: set.iter().copied().collect() }).collect(),
        members: membership
            .nodes()
            .map(|(replica, member_node)| wire::Member { replica: *replica, node: member_node.node })
            .collect(),
    }
}

/// Decodes a stored membership. Fails if a voter is not a member.
pub fn membership_from_wire(stored: &wire::Membership) -> io::Result<Membership<u64, MemberNode>> {
    let configs: Vec<BTreeSet<u64>> =
        stored.configs.iter().map(|set| set.replicas.iter().copied().collect()).collect();
    let nodes: BTreeMap<u64, MemberNode> =
        stored.members.iter().map(|member| (member.replica, MemberNode { node: member.node })).collect();
    if configs.is_empty() && nodes.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(configs, nodes)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))
}

/// Converts a stored membership to openraft's type.
pub fn stored_membership(stored: &wire::Membership) -> io::Result<StoredMembership> {
    Ok(StoredMembership::new(stored.log_id.as_ref().map(log_id_from_wire), membership_from_wire(stored)?))
}

/// Encodes an entry. The result may share memory with the buffer that the entry was decoded from.
pub fn encode_entry(entry: &Entry) -> Bytes {
    let payload = match &entry.payload {
        EntryPayload::Blank => wire::log_entry::Payload::Blank(true),
        EntryPayload::Normal(Proposal { stored: Some(stored), .. }) => {
            debug_assert_eq!(id_of(stored), Some(entry.log_id), "the cached encoding has the entry's log id");
            return stored.clone();
        }
        EntryPayload::Normal(proposal) => wire::log_entry::Payload::Normal(proposal.entry.clone()),
        EntryPayload::Membership(membership) => {
            wire::log_entry::Payload::Membership(membership_to_wire(Some(&entry.log_id), membership))
        }
    };
    let stored = wire::LogEntry { id: Some(log_id_to_wire(&entry.log_id)), payload: Some(payload) };
    stored.encode_to_vec().into()
}

/// Encodes an entry for the log, whose cache may keep the result for a long time.
pub fn encode_for_log(entry: &Entry) -> Bytes {
    match &entry.payload {
        EntryPayload::Normal(Proposal { stored: Some(stored), .. })
            if stored.len() < SHARED_ENCODING_MIN_BYTES =>
        {
            Bytes::copy_from_slice(&encode_entry(entry))
        }
        _ => encode_entry(entry),
    }
}

/// An upper bound on the encoded size of an entry, in bytes.
pub fn entry_bytes_max(entry: &Entry) -> u64 {
    match &entry.payload {
        EntryPayload::Blank => ENTRY_HEADER_BYTES_MAX,
        EntryPayload::Normal(proposal) => ENTRY_HEADER_BYTES_MAX + proposal.entry.len() as u64,
        EntryPayload::Membership(_) => MEMBERSHIP_BYTES_MAX,
    }
}

/// Decodes an entry. The payload shares memory with `bytes`.
pub fn decode_entry(bytes: Bytes) -> io::Result<Entry> {
    let bad = |what: &str| io::Error::new(io::ErrorKind::InvalidData, format!("a log entry {what}"));
    let whole = Some(bytes.clone());
    let stored = wire::LogEntry::decode(bytes).map_err(|_| bad("cannot be decoded"))?;
    let id = log_id_from_wire(&stored.id.ok_or_else(|| bad("has no id"))?);
    let payload = match stored.payload.ok_or_else(|| bad("has no payload"))? {
        wire::log_entry::Payload::Blank(_) => EntryPayload::Blank,
        wire::log_entry::Payload::Normal(entry) => EntryPayload::Normal(Proposal { entry, stored: whole }),
        wire::log_entry::Payload::Membership(membership) => {
            EntryPayload::Membership(membership_from_wire(&membership)?)
        }
    };
    Ok(Entry::new(id, payload))
}

/// Returns the log id of an encoded entry.
fn id_of(stored: &Bytes) -> Option<LogId> {
    wire::LogEntry::decode(stored.clone()).ok()?.id.as_ref().map(log_id_from_wire)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_round_trip() {
        let nodes = BTreeMap::from([
            (1, MemberNode { node: 1 }),
            (2, MemberNode { node: 2 }),
            (3, MemberNode { node: 9 }),
        ]);
        let joint = Membership::new(vec![BTreeSet::from([1]), BTreeSet::from([1, 2])], nodes).unwrap();
        for payload in [
            EntryPayload::Blank,
            EntryPayload::Normal(Proposal::new(Bytes::from_static(b"abc"))),
            EntryPayload::Normal(Proposal::new(vec![7; SHARED_ENCODING_MIN_BYTES].into())),
            EntryPayload::Membership(joint),
        ] {
            let entry = Entry::new(log_id(3, 17), payload);
            let stored = encode_entry(&entry);
            let copy = decode_entry(stored.clone()).unwrap();
            assert_eq!(encode_entry(&copy), stored);
            assert_eq!((copy.log_id, copy.payload), (entry.log_id, entry.payload));
        }
    }

    #[test]
    fn received_entry_is_not_encoded_again_and_a_small_one_pins_no_buffer() {
        for (bytes, is_shared) in [(3, false), (SHARED_ENCODING_MIN_BYTES, true)] {
            let payload = EntryPayload::Normal(Proposal::new(vec![7; bytes].into()));
            let received = encode_entry(&Entry::new(log_id(3, 17), payload));
            let entry = decode_entry(received.clone()).unwrap();
            assert_eq!(encode_entry(&entry).as_ptr(), received.as_ptr(), "{bytes} bytes");
            let logged = encode_for_log(&entry);
            assert_eq!(logged, received);
            assert_eq!(logged.as_ptr() == received.as_ptr(), is_shared, "{bytes} bytes");
        }
    }

    #[test]
    fn votes_round_trip() {
        for vote in [Vote::new(4, 7), Vote::new_committed(5, 8)] {
            assert_eq!(vote_from_wire(&vote_to_wire(&vote)), vote);
        }
    }

    #[test]
    fn invalid_encodings_are_rejected() {
        assert!(decode_entry(Bytes::from_static(b"\xff\xff")).is_err());
        assert!(decode_entry(Bytes::new()).is_err());
        let stored = wire::Membership {
            log_id: None,
            configs: vec![wire::VoterSet { replicas: vec![5] }],
            members: vec![],
        };
        assert!(membership_from_wire(&stored).is_err());
    }
}
