//! RPC method numbers (*kinds*) and their authorization rules. Each call or stream carries its kind in its
//! frame. A number is never reused for another purpose.
//!
//! A kind without a rule in [`RULES`] is denied to all peers. A test reads this file to check that every kind
//! has a rule. This module does not know what the calls do.

use super::transport::{Class, Peer};

/// A client request: `Request`, answered with `Reply`.
pub const CLIENT_REQUEST: u16 = 1;
/// Joins a node to the cluster: `JoinRequest`, answered with `JoinReply`.
pub const JOIN: u16 = 2;
/// Renews a certificate: `CertificateRequest`, answered with `CertificateReply`.
pub const CERTIFICATE: u16 = 3;
/// Exchanges a token or password for a certificate: `LoginRequest`, answered with `LoginReply`.
pub const LOGIN: u16 = 4;
/// Raft log replication: `Append`, answered with `AppendReply`.
pub const APPEND: u16 = 16;
/// A Raft vote request: `Ballot`, answered with `BallotReply`.
pub const BALLOT: u16 = 17;
/// A Raft leadership transfer: `LeaderTransfer`, answered with `LeaderTransferReply`.
pub const LEADER_TRANSFER: u16 = 18;
/// A Raft read index request: `ReadIndex`, answered with `ReadIndexReply`.
pub const READ_INDEX: u16 = 19;
/// A node's status report to the meta leader: `Report`, answered with `ReportReply`.
pub const REPORT: u16 = 20;
/// One step of a placement job: `PlacementStep`, answered with `PlacementReply`.
pub const PLACEMENT: u16 = 21;
/// A node heartbeat: `NodeHeartbeat`, answered with `NodeHeartbeatReply`.
pub const PULSE: u16 = 22;
/// A transaction step or query: `StepRequest`, answered with `StepReply`.
pub const TRANSACTION: u16 = 23;
/// A batched leadership check: `VoteCheck`, answered with `VoteCheckReply`.
pub const VOTE_CHECK: u16 = 24;
/// Publish/subscribe traffic: `MessageRequest`, answered with `MessageReply`.
pub const MESSAGE: u16 = 25;
/// A snapshot transfer: a stream of `SnapshotOffer` and then the snapshot's bytes, answered with `SnapshotReply`.
pub const SNAPSHOT: u16 = 32;
/// The handover of a memory table: a stream of `TableOffer` and then `TableChunk`s, answered with empty frames.
pub const MEMORY_TABLE: u16 = 120;
/// Founds or joins a cluster with a shared secret: `FormationRequest`, answered with `FormationReply`.
pub const FORMATION: u16 = 40;
/// [`APPEND`] between regions: an `Append` as an LZ4 block, after its length in four little-endian bytes.
pub const COMPRESSED_APPEND: u16 = 41;
/// Waits for a change of the cluster metadata: `AwaitMetadata`, answered with `AwaitMetadataReply`.
pub const AWAIT_METADATA: u16 = 42;
/// Asks a member to forward a call: `RelayRequest`, answered with `RelayReply`.
pub const RELAY: u16 = 54;
/// A call that a member forwards: `RelayedCall`, answered with `RelayReply`.
pub const RELAYED: u16 = 55;
/// Waits for the successor of a failed leader: `AwaitLeader`, answered with `AwaitLeaderReply`.
pub const AWAIT_LEADER: u16 = 45;
/// One step of a scrub: `ScrubStep`, answered with `ScrubStepReply`.
pub const SCRUB: u16 = 48;
/// A step of a shard's recovery: `RecoveryCall`, answered with `RecoveryCallReply`.
pub const RECOVERY: u16 = 51;
/// A step of a merge that links files: `LinkRequest`, answered with `LinkReply`.
pub const LINK: u16 = 57;
/// Publishes a client's message: `ChannelPublish`, whose response is `ChannelPublishReply`.
pub const PUBLISH: u16 = 60;
/// A client's subscription: a stream with the header `ChannelSubscribe`, which returns `ChannelFrame`s.
pub const SUBSCRIBE: u16 = 61;
/// Presents or requests endorsements of a member's key: `Endorsements` in both directions.
pub const ENDORSE: u16 = 73;

/// The kinds that a node of release 0.5.0 sends only to a peer whose heartbeat response lists them.
pub const ADVERTISED: &[u16] = &[CERTIFICATE, LOGIN, VOTE_CHECK, MESSAGE, COMPRESSED_APPEND];

/// Whether an RPC is a single call or a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RpcShape {
    /// One request frame and one response frame.
    Call,
    /// A sequence of payloads in each direction.
    Stream,
}

/// The peers that are allowed to make an RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AllowedCallers {
    /// Authenticated members and clients.
    Known,
    /// Only members of the cluster.
    Members,
    /// All peers, including unauthenticated ones.
    Anybody,
}

/// Specifies which peers are allowed to make one kind of RPC, and on which connection classes.
#[derive(Debug)]
pub struct Rule {
    /// The number that identifies the RPC in frames.
    pub kind: u16,
    /// The name of the constant for `kind`.
    pub name: &'static str,
    /// Whether the RPC is a call or a stream.
    pub shape: RpcShape,
    /// The peers that are allowed to make the RPC.
    pub who: AllowedCallers,
    /// The connection classes on which the RPC is allowed.
    pub classes: &'static [Class],
}

const BETWEEN_MEMBERS: &[Class] = &[Class::Control, Class::Append];
/// A relayed call keeps its class on both hops.
const RELAYED_CLASSES: &[Class] = &[Class::Control, Class::Append, Class::Client];

/// The authorization rules for all kinds.
pub const RULES: &[Rule] = &[
    rule(CLIENT_REQUEST, "CLIENT_REQUEST", RpcShape::Call, AllowedCallers::Known, &[Class::Client]),
    rule(JOIN, "JOIN", RpcShape::Call, AllowedCallers::Anybody, &[Class::Join]),
    rule(CERTIFICATE, "CERTIFICATE", RpcShape::Call, AllowedCallers::Anybody, &[Class::Join]),
    rule(LOGIN, "LOGIN", RpcShape::Call, AllowedCallers::Anybody, &[Class::Join]),
    rule(
        APPEND,
        "APPEND",
        RpcShape::Call,
        AllowedCallers::Members,
        &[Class::Control, Class::Append, Class::Bulk],
    ),
    rule(BALLOT, "BALLOT", RpcShape::Call, AllowedCallers::Members, BETWEEN_MEMBERS),
    rule(LEADER_TRANSFER, "LEADER_TRANSFER", RpcShape::Call, AllowedCallers::Members, BETWEEN_MEMBERS),
    rule(READ_INDEX, "READ_INDEX", RpcShape::Call, AllowedCallers::Members, BETWEEN_MEMBERS),
    rule(REPORT, "REPORT", RpcShape::Call, AllowedCallers::Members, BETWEEN_MEMBERS),
    rule(PLACEMENT, "PLACEMENT", RpcShape::Call, AllowedCallers::Members, BETWEEN_MEMBERS),
    rule(PULSE, "PULSE", RpcShape::Call, AllowedCallers::Members, BETWEEN_MEMBERS),
    rule(TRANSACTION, "TRANSACTION", RpcShape::Call, AllowedCallers::Members, BETWEEN_MEMBERS),
    rule(VOTE_CHECK, "VOTE_CHECK", RpcShape::Call, AllowedCallers::Members, BETWEEN_MEMBERS),
    rule(MESSAGE, "MESSAGE", RpcShape::Call, AllowedCallers::Members, BETWEEN_MEMBERS),
    rule(SNAPSHOT, "SNAPSHOT", RpcShape::Stream, AllowedCallers::Members, &[Class::Bulk]),
    rule(MEMORY_TABLE, "MEMORY_TABLE", RpcShape::Stream, AllowedCallers::Members, &[Class::Bulk]),
    rule(FORMATION, "FORMATION", RpcShape::Call, AllowedCallers::Anybody, &[Class::Join]),
    rule(
        COMPRESSED_APPEND,
        "COMPRESSED_APPEND",
        RpcShape::Call,
        AllowedCallers::Members,
        &[Class::Append, Class::Bulk],
    ),
    rule(AWAIT_METADATA, "AWAIT_METADATA", RpcShape::Call, AllowedCallers::Members, BETWEEN_MEMBERS),
    rule(RELAY, "RELAY", RpcShape::Call, AllowedCallers::Members, RELAYED_CLASSES),
    rule(RELAYED, "RELAYED", RpcShape::Call, AllowedCallers::Members, RELAYED_CLASSES),
    rule(
        AWAIT_LEADER,
        "AWAIT_LEADER",
        RpcShape::Call,
        AllowedCallers::Known,
        &[Class::Control, Class::Client],
    ),
    rule(SCRUB, "SCRUB", RpcShape::Call, AllowedCallers::Members, BETWEEN_MEMBERS),
    rule(RECOVERY, "RECOVERY", RpcShape::Call, AllowedCallers::Members, BETWEEN_MEMBERS),
    rule(LINK, "LINK", RpcShape::Call, AllowedCallers::Members, BETWEEN_MEMBERS),
    rule(PUBLISH, "PUBLISH", RpcShape::Call, AllowedCallers::Known, &[Class::Client]),
    rule(SUBSCRIBE, "SUBSCRIBE", RpcShape::Stream, AllowedCallers::Known, &[Class::Client]),
    rule(ENDORSE, "ENDORSE", RpcShape::Call, AllowedCallers::Anybody, &[Class::Control, Class::Join]),
];

const fn rule(
    kind: u16,
    name: &'static str,
    shape: RpcShape,
    who: AllowedCallers,
    classes: &'static [Class],
) -> Rule {
    Rule { kind, name, shape, who, classes }
}

/// Returns whether `peer` is allowed to make an RPC of this shape and kind on a connection of this class.
pub fn allows(shape: RpcShape, kind: u16, class: Class, peer: &Peer) -> bool {
    RULES.iter().any(|rule| {
        let is_allowed = match rule.who {
            AllowedCallers::Anybody => true,
            AllowedCallers::Known => matches!(peer, Peer::Node(_) | Peer::Client(_)),
            AllowedCallers::Members => matches!(peer, Peer::Node(_)),
        };
        rule.kind == kind && rule.shape == shape && rule.classes.contains(&class) && is_allowed
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_model::id::NodeId;

    /// Every call needs an authorization check, so this test fails if a new kind has no rule.
    #[test]
    fn every_number_has_one_rule() {
        let declared = include_str!("kind.rs").lines().filter_map(|line| {
            let (name, number) = line.strip_prefix("pub const ")?.split_once(": u16 = ")?;
            Some((name, number.trim_end_matches(';').parse::<u16>().unwrap()))
        });
        let declared: Vec<_> = declared.collect();
        let rules: Vec<_> = RULES.iter().map(|rule| (rule.name, rule.kind)).collect();
        assert_eq!(rules, declared, "in the same order");
        let mut numbers: Vec<u16> = rules.iter().map(|(_, kind)| *kind).collect();
        numbers.dedup();
        assert_eq!(numbers.len(), rules.len(), "numbers must be unique");
    }

    /// Compares the rules with a handwritten list of all allowed combinations.
    #[test]
    fn allowed_calls_match_the_handwritten_list() {
        let mut allowed = Vec::new();
        for rule in RULES {
            for class in Class::ALL {
                for peer in [Peer::Node(NodeId(1)), Peer::Client("ann".to_owned()), Peer::Stranger] {
                    for shape in [RpcShape::Call, RpcShape::Stream] {
                        // A peer that is not allowed to connect never gets to make a call.
                        if class.admits(&peer) && allows(shape, rule.kind, class, &peer) {
                            allowed.push(format!("{shape:?} {} on {class:?} by {peer}", rule.name));
                        }
                    }
                }
            }
        }
        let expected = [
            "Call CLIENT_REQUEST on Client by node n1",
            "Call CLIENT_REQUEST on Client by client ann",
            "Call JOIN on Join by node n1",
            "Call JOIN on Join by client ann",
            "Call JOIN on Join by a stranger",
            "Call CERTIFICATE on Join by node n1",
            "Call CERTIFICATE on Join by client ann",
            "Call CERTIFICATE on Join by a stranger",
            "Call LOGIN on Join by node n1",
            "Call LOGIN on Join by client ann",
            "Call LOGIN on Join by a stranger",
            "Call APPEND on Control by node n1",
            "Call APPEND on Append by node n1",
            "Call APPEND on Bulk by node n1",
            "Call BALLOT on Control by node n1",
            "Call BALLOT on Append by node n1",
            "Call LEADER_TRANSFER on Control by node n1",
            "Call LEADER_TRANSFER on Append by node n1",
            "Call READ_INDEX on Control by node n1",
            "Call READ_INDEX on Append by node n1",
            "Call REPORT on Control by node n1",
            "Call REPORT on Append by node n1",
            "Call PLACEMENT on Control by node n1",
            "Call PLACEMENT on Append by node n1",
            "Call PULSE on Control by node n1",
            "Call PULSE on Append by node n1",
            "Call TRANSACTION on Control by node n1",
            "Call TRANSACTION on Append by node n1",
            "Call VOTE_CHECK on Control by node n1",
            "Call VOTE_CHECK on Append by node n1",
            "Call MESSAGE on Control by node n1",
            "Call MESSAGE on Append by node n1",
            "Stream SNAPSHOT on Bulk by node n1",
            "Stream MEMORY_TABLE on Bulk by node n1",
            "Call FORMATION on Join by node n1",
            "Call FORMATION on Join by client ann",
            "Call FORMATION on Join by a stranger",
            "Call COMPRESSED_APPEND on Append by node n1",
            "Call COMPRESSED_APPEND on Bulk by node n1",
            "Call AWAIT_METADATA on Control by node n1",
            "Call AWAIT_METADATA on Append by node n1",
            "Call RELAY on Control by node n1",
            "Call RELAY on Append by node n1",
            "Call RELAY on Client by node n1",
            "Call RELAYED on Control by node n1",
            "Call RELAYED on Append by node n1",
            "Call RELAYED on Client by node n1",
            "Call AWAIT_LEADER on Control by node n1",
            "Call AWAIT_LEADER on Client by node n1",
            "Call AWAIT_LEADER on Client by client ann",
            "Call SCRUB on Control by node n1",
            "Call SCRUB on Append by node n1",
            "Call RECOVERY on Control by node n1",
            "Call RECOVERY on Append by node n1",
            "Call LINK on Control by node n1",
            "Call LINK on Append by node n1",
            "Call PUBLISH on Client by node n1",
            "Call PUBLISH on Client by client ann",
            "Stream SUBSCRIBE on Client by node n1",
            "Stream SUBSCRIBE on Client by client ann",
            "Call ENDORSE on Control by node n1",
            "Call ENDORSE on Join by node n1",
            "Call ENDORSE on Join by client ann",
            "Call ENDORSE on Join by a stranger",
        ];
        assert_eq!(allowed, expected);
    }
}
