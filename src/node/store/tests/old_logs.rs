//! Replays logs of cluster versions 1 to 5, and compares the digests with those that release 0.5.0 recorded.
//!
//! A stopped cluster can have unapplied entries of any version, and each replica resumes at its own position. So every
//! entry must have the effect that it had in the release that wrote it. `tests/old-logs/` has the recording.

use std::collections::BTreeSet;

use super::engines::send_snapshot;
use super::*;
use wire::entry::Kind;

/// The version at which every recorded log ends.
const LAST_VERSION: u32 = 5;
/// The rules of `model::shard::evaluate` that depend on a version below 6. `outdated` rejects an entry below the shard's version.
const RULE_NAMES: [&str; 8] = [
    "absolute-expiry",
    "canonical-increment",
    "idle-watermark",
    "increment-ttl",
    "layers",
    "outdated",
    "set-tier",
    "transactions",
];

struct RecordedEntry {
    /// The rule that gives this entry another effect than it would have at [`LAST_VERSION`].
    rule: Option<&'static str>,
    /// The first bytes of the digest after this entry.
    digest: Bytes,
    encoded: Bytes,
}

fn recorded_logs() -> Vec<Vec<RecordedEntry>> {
    let from_hex = |text: &str| -> Bytes {
        (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
    };
    let parse = |line: &'static str| {
        let [rule, digest, encoded] = Vec::from_iter(line.split(' '))[..] else { panic!("bad line: {line}") };
        RecordedEntry {
            rule: (rule != "-").then_some(rule),
            digest: from_hex(digest),
            encoded: from_hex(encoded),
        }
    };
    include_str!("../../../../tests/old-logs/logs.txt")
        .split("\n\n")
        .map(|log| log.lines().map(parse).collect())
        .collect()
}

/// The recording omits the membership with which each log starts.
fn log_of(entries: &[RecordedEntry]) -> Log {
    let mut log = Log::default();
    log.members(&[1, 2, 3]);
    for entry in entries {
        log.push(CommittedPayload::Normal(entry.encoded.clone()));
    }
    log
}

async fn short_digest(store: &Store) -> Bytes {
    Bytes::copy_from_slice(&store.digest().await.unwrap().digest[..8])
}

#[tokio::test]
async fn each_entry_gives_its_recorded_digest() {
    for (number, entries) in recorded_logs().iter().enumerate() {
        let store = open(&RamDisk::default(), "s");
        for (position, entry) in entries.iter().enumerate() {
            log_of(&entries[..=position]).replay(&store);
            assert_eq!(
                short_digest(&store).await,
                entry.digest,
                "log {number}, entry {position}: {:?}",
                entry.rule
            );
        }
    }
}

#[tokio::test]
async fn every_starting_position_gives_the_recorded_digest() {
    for (number, entries) in recorded_logs().iter().enumerate() {
        let (log, last) = (log_of(entries), entries.last().unwrap());
        for (position, entry) in entries.iter().enumerate() {
            let disk = RamDisk::default();
            log_of(&entries[..=position]).flush_into(&open(&disk, "s")).await;
            let (reopened, copy) = (open(&disk, "s"), open(&RamDisk::default(), "copy"));
            send_snapshot(&reopened, &copy).await.unwrap();
            for (name, store) in [("reopened", reopened), ("snapshot", copy)] {
                assert_eq!(short_digest(&store).await, entry.digest, "log {number}, {name} at {position}");
                log.replay(&store);
                assert_eq!(short_digest(&store).await, last.digest, "log {number}, {name} from {position}");
            }
        }
    }
}

/// Shows that the recording guards each rule. Without its version test, a rule would evaluate an entry as if that entry
/// had the last version. This must change the digest for the entries that name a rule, and for no others.
#[tokio::test]
async fn ignoring_the_version_of_any_rule_changes_a_digest() {
    let mut guarded = BTreeSet::new();
    for (number, entries) in recorded_logs().iter().enumerate() {
        for (position, recorded) in entries.iter().enumerate() {
            let entry = wire::Entry::decode(recorded.encoded.clone()).unwrap();
            let digest_at = async |rules| {
                let mut log = Log { version: Some(LAST_VERSION), ..log_of(&entries[..position]) };
                log.push(CommittedPayload::Normal(
                    wire::Entry { rules, ..entry.clone() }.encode_to_vec().into(),
                ));
                // The digest covers the shard's version, so an entry without an effect raises it.
                log.entry(Kind::Batch(wire::Batch::default()));
                log.digest().await
            };
            let differs = digest_at(entry.rules).await != digest_at(LAST_VERSION).await;
            assert_eq!(
                differs,
                recorded.rule.is_some(),
                "log {number}, entry {position}: {:?}",
                recorded.rule
            );
            guarded.extend(recorded.rule);
        }
    }
    assert_eq!(Vec::from_iter(guarded), RULE_NAMES);
}
