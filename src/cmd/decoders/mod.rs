//! Fuzz targets for every decoder of untrusted input: connections, certificates, logs, files and command-line
//! input.
//!
//! `tests/fuzz_decoders.rs` fuzzes each decoder briefly in every test run, and `fuzz/` runs the same list for
//! as long as desired. A decoder may reject any input, but it must not panic, hang, or allocate memory based
//! only on a length prefix. Where an encoder exists, the value must also survive a round trip.
//!
//! This module does not generate or mutate inputs.

use std::collections::BTreeMap;
use std::convert::Infallible;

use bytes::{Bytes, BytesMut};
use nodenomad_backup::fuzzing as backup;
use nodenomad_graph::cypher::fuzzing as cypher;
use nodenomad_machine::member::Member;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::{RowKind, Version};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::metadata::config;
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::metadata::system::{Listing, SystemKey};
use nodenomad_model::shard::evaluate::{Rows, ShardState, check};
use nodenomad_model::version::ClusterVersion;
use nodenomad_model::wire::{self as stored, entry, operation};
use nodenomad_net::identity::password::PasswordHash;
use nodenomad_net::identity::{self, Authority, Identity, JoinToken, NodeKey, Secrets, UserToken};
use nodenomad_net::wire::{self, Reply, Request};
use nodenomad_redis::fuzzing::{lua, rdb, resp};
use nodenomad_replication::raft::types::{decode_entry, encode_entry, membership_from_wire};
use nodenomad_sql::fuzzing as sql;
use nodenomad_store::record;
use nodenomad_wal::frame::{
    BatchBuilder, BatchGroups, FrameKind, ParsedBatch, SECTOR, SegmentHeader, parse_point, point_payload,
    read_batch,
};
use prost::Message;

use crate::cluster::{context_file, node_file};
use crate::kv;
use crate::output::format;

mod collection;
mod stream;

/// The creation time of the sample certificates, in milliseconds since the Unix epoch.
const NOW_MS: u64 = 1_800_000_000_000;

/// A fuzz target.
pub struct Decoder {
    pub name: &'static str,
    /// Decodes the input and checks the result. A panic indicates a bug.
    pub run: fn(&[u8]),
    /// Returns valid inputs, which seed the fuzzer.
    pub samples: fn() -> Vec<Vec<u8>>,
}

/// All fuzz targets.
pub const DECODERS: &[Decoder] = &[
    Decoder { name: "served_stream", run: stream::served, samples: stream::served_samples },
    Decoder { name: "answers", run: stream::answers, samples: stream::answers_samples },
    Decoder { name: "request", run: request, samples: request_samples },
    Decoder { name: "reply", run: reply, samples: reply_samples },
    Decoder { name: "peer_message", run: peer_message, samples: peer_samples },
    Decoder { name: "log_entry", run: log_entry, samples: log_samples },
    Decoder { name: "command", run: command, samples: command_samples },
    Decoder { name: "wal_segment", run: wal_segment, samples: wal_samples },
    Decoder { name: "stored_row", run: stored_row, samples: row_samples },
    Decoder { name: "collection", run: collection::read, samples: collection::samples },
    Decoder { name: "cluster_record", run: cluster_record, samples: record_samples },
    Decoder { name: "certificate", run: certificate, samples: certificate_samples },
    Decoder { name: "identity_text", run: identity_text, samples: identity_samples },
    Decoder { name: "file", run: file, samples: file_samples },
    Decoder { name: "typed", run: user_input, samples: user_input_samples },
    Decoder { name: "resp", run: resp::requests, samples: resp::samples },
    Decoder { name: "lua", run: lua::libraries, samples: lua::samples },
    Decoder { name: "sql", run: sql::query, samples: sql::query_samples },
    Decoder { name: "scan_program", run: sql::program, samples: sql::program_samples },
    Decoder { name: "cypher", run: cypher::query, samples: cypher::samples },
    Decoder { name: "backup", run: backup::files, samples: backup::samples },
    Decoder { name: "rdb_file", run: rdb::file, samples: rdb::samples },
];

/// The validation that a node applies to a client request before it reaches a shard.
fn request(bytes: &[u8]) {
    let Ok(request) = Request::decode(bytes) else { return };
    match request.body {
        Some(wire::request::Body::Get(get)) => _ = Key::from_internal(get.key),
        Some(wire::request::Body::Range(range)) => {
            _ = (Key::from_internal(range.start), Key::from_internal(range.end));
        }
        Some(wire::request::Body::Write(write)) => _ = write.write.as_ref().map(check),
        _ => {}
    }
}

fn operation(name: &[u8], change: operation::Change) -> stored::Operation {
    let key = Key::from_name(name).expect("a short name").to_bytes();
    stored::Operation { key, condition: None, change: Some(change) }
}

fn sample_write() -> stored::Write {
    let put = stored::Put { value: Bytes::from_static(b"12"), ttl_ms: 1000, ..Default::default() };
    let increment = operation::Change::Increment(stored::Increment { by: -3, ..Default::default() });
    let identity = stored::Identity { client: 7, sequence: 1, first_seen: 0, lowest_awaited: 1 };
    let operations = vec![operation(b"/a", operation::Change::Put(put)), operation(b"/n", increment)];
    stored::Write { identity: Some(identity), epoch: 0, operations, ..Default::default() }
}

fn request_samples() -> Vec<Vec<u8>> {
    let key = Key::from_name(b"/a").expect("a short name").to_bytes();
    let bodies = [
        wire::request::Body::Get(wire::Get { shard: 1, key: key.clone(), ..Default::default() }),
        wire::request::Body::Range(wire::Range { shard: 1, start: key, limit: 10, ..Default::default() }),
        wire::request::Body::Write(wire::WriteRequest { shard: 1, write: Some(sample_write()) }),
        wire::request::Body::Status(wire::StatusRequest { cluster: true }),
    ];
    let request = |body| {
        Request { id: 1, timeout_ms: 1000, map_version: 2, body: Some(body), extension: None }.encode_to_vec()
    };
    bodies.map(request).to_vec()
}

/// A node's reply to a client.
fn reply(bytes: &[u8]) {
    let Ok(reply) = Reply::decode(bytes) else { return };
    match reply.body {
        Some(wire::reply::Body::Range(page)) => {
            page.rows.into_iter().for_each(|row| _ = Key::from_internal(row.key));
        }
        Some(wire::reply::Body::Map(map)) => {
            map.shards
                .into_iter()
                .for_each(|shard| _ = nodenomad_model::metadata::map::Shard::try_from(shard));
            map.nodes.into_iter().for_each(|node| _ = nodenomad_model::metadata::map::Node::try_from(node));
        }
        _ => {}
    }
}

fn reply_samples() -> Vec<Vec<u8>> {
    let replicas = vec![stored::ReplicaRecord { replica: 1, node: 1, role: 0 }];
    let start = Key::FIRST_USER.to_bytes();
    let shard = stored::ShardRecord { shard: 1, start, epoch: 1, replicas, ..Default::default() };
    let node = stored::NodeRecord { node: 1, quic: "h:1".to_owned(), weight: 100, ..Default::default() };
    let map = wire::MapReply { version: 1, nodes: vec![node], shards: vec![shard], ..Default::default() };
    let failure = wire::Failure { code: 3, message: "busy".to_owned(), ..Default::default() };
    let bodies = [wire::reply::Body::Map(map), wire::reply::Body::Failure(failure)];
    bodies.map(|body| Reply { stamp: 1, body: Some(body), ..Reply::default() }.encode_to_vec()).to_vec()
}

/// Messages from members and joining nodes. The first byte selects the message type.
fn peer_message(bytes: &[u8]) {
    let Some((which, bytes)) = bytes.split_first() else { return };
    match which % 10 {
        0 => {
            let entries = wire::Append::decode(bytes).map(|append| append.entries).unwrap_or_default();
            entries.into_iter().for_each(|entry| _ = decode_entry(entry));
        }
        1 => _ = wire::Ballot::decode(bytes),
        2 => _ = wire::LeaderTransfer::decode(bytes),
        3 => _ = wire::ReadIndex::decode(bytes),
        4 => _ = wire::Report::decode(bytes),
        5 => _ = wire::PlacementStep::decode(bytes),
        6 => {
            let request = wire::JoinRequest::decode(bytes).unwrap_or_default();
            _ = identity::request_key_hash(&request.csr_der);
        }
        7 => _ = wire::VoteCheck::decode(bytes),
        8 => {
            let request = wire::LoginRequest::decode(bytes).unwrap_or_default();
            _ = identity::request_key_hash(&request.csr_der);
        }
        _ => {
            let offer = wire::SnapshotOffer::decode(bytes).unwrap_or_default();
            _ = offer.membership.map(|membership| membership_from_wire(&membership));
        }
    }
}

fn peer_samples() -> Vec<Vec<u8>> {
    let vote = Some(stored::Vote { term: 2, replica: 1, committed: true });
    let entries = log_samples().into_iter().map(Bytes::from).collect();
    let append = wire::Append { shard: 1, replica: 2, vote, entries, ..Default::default() };
    let join = wire::JoinRequest {
        token_id: "abc".to_owned(),
        secret: Bytes::from_static(b"secret"),
        csr_der: node_key().csr_der.into(),
        ..Default::default()
    };
    let status = Some(wire::NodeStatus { node: 1, ..Default::default() });
    let report = wire::Report { status, ..wire::Report::default() };
    let password = wire::PasswordProof { user: "ann".to_owned(), password: Bytes::from_static(b"secret") };
    let proof = Some(wire::login_request::Proof::Password(password));
    let login = wire::LoginRequest { proof, csr_der: node_key().csr_der.into() }.encode_to_vec();
    [(0, append.encode_to_vec()), (6, join.encode_to_vec()), (4, report.encode_to_vec()), (8, login)]
        .map(|(which, message)| [vec![which], message].concat())
        .to_vec()
}

/// A Raft log entry, as stored in the log and sent over the network.
fn log_entry(bytes: &[u8]) {
    let Ok(entry) = decode_entry(Bytes::copy_from_slice(bytes)) else { return };
    let again = decode_entry(encode_entry(&entry)).expect("a decoded entry round-trips");
    assert_eq!((again.log_id, again.payload), (entry.log_id, entry.payload));
}

fn log_samples() -> Vec<Vec<u8>> {
    let membership = stored::Membership {
        log_id: None,
        configs: vec![stored::VoterSet { replicas: vec![1, 2] }],
        members: vec![stored::Member { replica: 1, node: 1 }, stored::Member { replica: 2, node: 2 }],
    };
    let payloads = [
        stored::log_entry::Payload::Blank(true),
        stored::log_entry::Payload::Normal(command_samples().remove(0).into()),
        stored::log_entry::Payload::Membership(membership),
    ];
    let id = Some(stored::LogId { term: 1, index: 9 });
    payloads.map(|payload| stored::LogEntry { id, payload: Some(payload) }.encode_to_vec()).to_vec()
}

/// An in-memory row store.
#[derive(Default)]
struct MemoryRows(BTreeMap<Key, Version>);

impl Rows for MemoryRows {
    type Error = Infallible;

    fn newest(&self, key: &Key) -> Result<Option<Version>, Infallible> {
        Ok(self.0.get(key).cloned())
    }

    fn changed_since(&self, range: &KeyRange, since: Timestamp) -> Result<Option<Key>, Infallible> {
        let mut inside = self.0.iter().filter(|(key, _)| range.contains(key));
        Ok(inside.find(|(_, newest)| newest.stamp > since).map(|(key, _)| key.clone()))
    }

    fn write(&mut self, key: Key, version: Version) {
        self.0.insert(key, version);
    }
}

/// Applies a proposal to two copies of a shard that has some rows, and checks that both give the same
/// results. Then applies it again, to exercise duplicate detection.
fn command(bytes: &[u8]) {
    let Ok(entry) = stored::Entry::decode(bytes) else { return };
    let (mut state, mut rows) = (ShardState::new(ShardId(1)), MemoryRows::default());
    for sample in command_samples() {
        let sample = stored::Entry::decode(&sample[..]).expect("a sample can be read");
        state.apply(sample, &mut rows).expect("a sample can be applied");
    }
    let (mut other, mut same) = (state.clone(), MemoryRows(rows.0.clone()));
    let answers = state.apply(entry.clone(), &mut rows).ok();
    assert_eq!(answers, other.apply(entry.clone(), &mut same).ok(), "evaluation is deterministic");
    assert!(rows.0 == same.0 && state == other, "evaluation is deterministic");
    let _ = state.apply(entry, &mut rows);
    let again = ShardState::from_wire(state.to_wire()).expect("a state can be written and read");
    assert_eq!(again, state);
}

fn command_samples() -> Vec<Vec<u8>> {
    let start = Key::FIRST_USER.to_bytes();
    let genesis = stored::Genesis { start, end: Bytes::new(), stamp: 1 };
    let writes = vec![sample_write()];
    let batch =
        stored::Batch { stamp: 1 << 40, ceiling: 1 << 41, watermark: 5, writes, ..Default::default() };
    [entry::Kind::Genesis(genesis), entry::Kind::Batch(batch)]
        .map(|kind| stored::Entry { rules: 1, kind: Some(kind) }.encode_to_vec())
        .to_vec()
}

/// A segment of the write-ahead log: a header followed by batches.
fn wal_segment(bytes: &[u8]) {
    let seed = SegmentHeader::decode(bytes).map_or(0, |header| header.seed);
    let segment = Bytes::copy_from_slice(bytes);
    let mut at = SECTOR;
    loop {
        let (head, frames) = match read_batch(&segment, at, seed) {
            ParsedBatch::Valid { head, frames } => (head, frames),
            ParsedBatch::Corrupt(head) => (head, Vec::new()),
            ParsedBatch::Absent => return,
        };
        assert!(head.end > at, "a batch has a length");
        for frame in frames {
            if let Some((term, index, rest)) = parse_point(&frame.payload) {
                _ = (term, index, stored::Vote::decode(rest.clone()), decode_entry(rest));
            }
        }
        at = head.end;
    }
}

fn wal_samples() -> Vec<Vec<u8>> {
    let header = SegmentHeader::new(1, 0, ClusterVersion::FIRST);
    let mut segment = header.encode();
    let mut batch = BatchBuilder::new(BytesMut::new(), SECTOR, 0, BatchGroups::default());
    let vote = stored::Vote { term: 1, replica: 3, committed: false };
    batch.push(3, FrameKind::Vote, &[&vote.encode_to_vec()]);
    batch.push(3, FrameKind::Entry, &[&point_payload(1, 1), &log_samples()[0]]);
    segment.extend_from_slice(&batch.finish(header.seed));
    vec![segment]
}

/// Rows of a shard's file.
fn stored_row(bytes: &[u8]) {
    if let Ok((outline, rest)) = record::decode(bytes) {
        let mut again = Vec::new();
        record::encode(&outline, rest, &mut again);
        assert_eq!(again, bytes);
    }
    _ = record::decode_replaced(bytes);
    if let Ok(state) = stored::ShardState::decode(bytes) {
        _ = record::shard_state(state);
    }
}

fn row_samples() -> Vec<Vec<u8>> {
    let (mut row, mut replaced) = (Vec::new(), Vec::new());
    let apart = Some(record::OverflowRef { first: 7, bytes: 4080 });
    let (stamp, expires_at) = (Timestamp(9), Some(Timestamp(99)));
    let outline = record::VersionHeader {
        stamp,
        expires_at,
        value_bytes: Some(4085),
        overflow: apart,
        kind: RowKind::Value,
    };
    record::encode(&outline, b"value", &mut row);
    record::encode_replaced(&row, Timestamp(50), &mut replaced);
    vec![row, replaced, ShardState::new(ShardId(1)).to_wire().encode_to_vec()]
}

/// Rows of the meta shard. The first byte selects the kind of record.
fn cluster_record(bytes: &[u8]) {
    let Some((which, bytes)) = bytes.split_first() else { return };
    let keys = record_keys();
    let mut map = ShardMap::default();
    let taken = map.set(&keys[usize::from(*which) % keys.len()].key(), Some(bytes), Timestamp(1));
    if taken.is_ok() {
        _ = (map.problems(), map.settings());
    }
    if let Ok(key) = Key::from_name(&[b"_/", bytes].concat())
        && let Some(parsed) = SystemKey::parse(&key)
    {
        assert_eq!(parsed.key(), key, "each system key has one encoding");
    }
    let name = String::from_utf8_lossy(bytes);
    for setting in config::TABLE {
        if let Ok(number) = setting.parse(&name) {
            assert_eq!(setting.parse(&setting.show(number)).ok(), Some(number));
        }
    }
    _ = config::setting(&name);
    _ = Listing::Shards.range();
}

fn record_keys() -> [SystemKey; 6] {
    [
        SystemKey::ClusterId,
        SystemKey::Config("replicas".to_owned()),
        SystemKey::Node(NodeId(1)),
        SystemKey::Shard(ShardId(1)),
        SystemKey::Job(ShardId(1)),
        SystemKey::Token("abc".to_owned()),
    ]
}

fn record_samples() -> Vec<Vec<u8>> {
    let node = stored::NodeRecord {
        node: 1,
        quic: "h:1".to_owned(),
        weight: 100,
        state: "member".to_owned(),
        ..Default::default()
    };
    let start = Key::FIRST_USER.to_bytes();
    let shard = stored::ShardRecord { shard: 1, start, epoch: 1, ..Default::default() };
    let rows =
        [(1, b"3".to_vec()), (1, b"10m".to_vec()), (2, node.encode_to_vec()), (3, shard.encode_to_vec())];
    rows.map(|(which, row)| [vec![which], row].concat()).to_vec()
}

/// Peer certificates from TLS, and certificate signing requests.
fn certificate(bytes: &[u8]) {
    _ = identity::parse_subject(bytes);
    _ = identity::peer_from_certificate(bytes, "blue");
    _ = identity::request_key_hash(bytes);
    _ = Authority::from_parts(bytes, bytes);
}

fn authority() -> Authority {
    Authority::create("blue", NOW_MS).expect("the cluster ID is valid")
}

fn node_key() -> NodeKey {
    NodeKey::generate().expect("key generation succeeds")
}

fn certificate_samples() -> Vec<Vec<u8>> {
    let authority = authority();
    let node = authority.issue_node(NodeId(7), NOW_MS).expect("signing succeeds");
    vec![node.cert_der, authority.ca_der().to_vec(), node_key().csr_der]
}

/// Identities and tokens as text.
fn identity_text(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if let Ok(identity) = Identity::from_pem(&text) {
        assert!(Identity::from_pem(&identity.to_pem()).is_ok_and(|again| again == identity));
    }
    if let Ok(token) = text.parse::<JoinToken>() {
        assert!(token.to_string().parse::<JoinToken>().is_ok_and(|again| again == token));
    }
    if let Ok(token) = text.parse::<UserToken>() {
        assert!(token.to_string().parse::<UserToken>().is_ok_and(|again| again == token));
    }
    if let Some(kept) = PasswordHash::parse(&text) {
        assert!(PasswordHash::parse(&kept.to_text()).is_some_and(|again| again == kept));
    }
    if let Some((cluster_id, named)) = identity::name::parse(&text) {
        assert_eq!(identity::name::uri(&cluster_id, &named), text);
    }
}

fn identity_samples() -> Vec<Vec<u8>> {
    let authority = authority();
    let token = JoinToken::generate(&authority.fingerprint(), &Secrets::System).to_string();
    let ann = authority.issue_client("ann", NOW_MS).expect("signing succeeds").to_pem();
    let of_user = UserToken::generate(&Secrets::System).to_string();
    let password = PasswordHash::dummy().to_text();
    [token, ann, of_user, password, "nodenomad://blue/node/7".to_owned()].map(String::into_bytes).to_vec()
}

/// Small metadata and context files, which a user may have edited.
fn file(bytes: &[u8]) {
    if let Ok(member) = serde_json::from_slice::<Member>(bytes) {
        let again = serde_json::to_vec(&member).expect("a member serializes to JSON");
        assert_eq!(serde_json::from_slice::<Member>(&again).ok(), Some(member));
    }
    _ = serde_json::from_slice::<node_file::NodeFile>(bytes);
    if let Ok(context) = toml::from_str::<context_file::Context>(&String::from_utf8_lossy(bytes)) {
        _ = context.check();
    }
}

fn file_samples() -> Vec<Vec<u8>> {
    let member =
        r#"{"cluster_id":"c","node":1,"meta_replica":1,"insecure":false,"seeds":[],"bootstrap":null}"#;
    let node = r#"{"node_id":1,"pid":2,"quic":"h:1","http":"h:2","cluster_id":"c"}"#;
    let context = "name = \"c\"\nendpoints = [\"h:1\"]\ninsecure = true\n";
    [member, node, context].map(|text| text.as_bytes().to_vec()).to_vec()
}

/// Command-line arguments and batch input.
fn user_input(bytes: &[u8]) {
    _ = kv::batch::parse(bytes);
    _ = (format::validate_user_key(bytes).is_ok(), format::parse_bound(bytes).is_ok());
    let text = String::from_utf8_lossy(bytes);
    _ = (
        format::parse_duration(&text),
        crate::input::time_arg::TimeArg::parse(&text),
        context_file::is_endpoint(&text),
    );
    _ = nodenomad_view::escape::value(bytes);
}

fn user_input_samples() -> Vec<Vec<u8>> {
    let put = r#"{"put":{"key":"/a","value_b64":"MQ==","ttl":"30m"}}"#;
    [put, "1h30m", "2026-11-21T10:00:00Z", "[::1]:7300"].map(|text| text.as_bytes().to_vec()).to_vec()
}
