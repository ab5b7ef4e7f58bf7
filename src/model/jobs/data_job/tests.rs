//! Tests of the rules of data jobs.

use prost::Message;

use super::wire::{JobError, KeyList, Migrate, Range, Undo};
use super::*;
use crate::clock::time::Timestamp;
use crate::data::key::{Key, KeyRange};
use crate::metadata::backup::{HELD_MAX_BYTES, Holds, ShardHistory};

const NOW: Timestamp = Timestamp(1 << 40);

fn key(name: &str) -> Key {
    Key::from_name(name.as_bytes()).unwrap()
}

fn range(prefix: &str) -> Range {
    Range::new(&KeyRange::with_prefix(prefix.as_bytes()).unwrap())
}

fn job(id: u64, prefix: &str, kind: JobKind) -> DataJob {
    let request = Some(JobRequest { kind: Some(kind), ..JobRequest::default() });
    DataJob {
        id,
        request,
        range: Some(range(prefix)),
        spans: vec![range(prefix)],
        undo_window_ms: 1000,
        ..DataJob::default()
    }
}

fn deletion(id: u64, prefix: &str) -> DataJob {
    job(id, prefix, JobKind::Delete(range(prefix)))
}

fn migration() -> JobKind {
    JobKind::Migrate(Migrate { name: "p".into(), set: vec!["n = secret".into()], ..Migrate::default() })
}

fn done(mut job: DataJob) -> DataJob {
    job.enter(JobState::Done, NOW);
    job
}

fn registry(all: impl IntoIterator<Item = DataJob>) -> DataJobs {
    let mut jobs = DataJobs::default();
    for job in all {
        jobs.set(job.id, Some(&job.encode_to_vec())).unwrap();
        jobs.set_last_id(Some(&job.id.to_be_bytes()));
    }
    jobs
}

#[test]
fn key_lists_round_trip_and_reject_damage() {
    let keys = ["/a", "/a/1", "/a/10", "/a/2", "/b"].map(key);
    let list = KeyList::new(&keys);
    assert_eq!(list.keys().unwrap(), keys);
    assert_eq!(&list.suffixes[..], b"\x10/a/102b");
    assert_eq!(KeyList { suffixes: list.suffixes.slice(1..), ..list.clone() }.keys(), None);
    assert_eq!(KeyList { lengths: list.lengths[..9].to_vec(), ..list.clone() }.keys(), None);
    assert_eq!(KeyList { lengths: vec![1, 0], ..KeyList::default() }.keys(), None);
}

#[test]
fn a_range_from_a_client_has_only_user_keys() {
    assert!(range("/a/").parse().is_ok());
    assert_eq!(range("").parse().unwrap().end, Some(Key::FIRST_HIDDEN));
    assert!(Range { start: Key::FIRST.to_bytes(), ..range("/a/") }.parse().is_err());
    assert!(Range { start: progress_key(1).to_bytes(), end: progress_key(2).to_bytes() }.parse().is_err());
    assert!(Range { start: range("/a/").end, end: range("/a/").start }.parse().is_err());
}

#[test]
fn a_job_reserves_its_spans_until_it_has_halted() {
    let mut job = deletion(1, "/a/");
    job.obey(JobOrder::Forget, NOW).unwrap();
    assert!(job.is_unfinished() && job.is_active());
    job.finish_halting(JobProgress::default(), NOW);
    assert!(!job.is_unfinished());
    assert_eq!(job.obey(JobOrder::Resume, NOW), Err(JobRefusal::State { job: 1, state: "forgotten" }));
}

#[test]
fn an_error_ends_a_job_only_if_nothing_was_changed() {
    for (changed, has_defined, state) in
        [(0, false, JobState::Failed), (1, false, JobState::Stopped), (0, true, JobState::Stopped)]
    {
        let mut job = DataJob { has_defined, ..deletion(1, "/a/") };
        job.stop(JobError::default(), NOW);
        job.finish_halting(JobProgress { changed, ..JobProgress::default() }, NOW);
        assert_eq!(job.state(), state);
    }
}

#[test]
fn only_the_current_claim_passes_a_freeze() {
    let frozen = DataJob { generation: 2, is_frozen: true, ..deletion(7, "/a/") };
    let claim = JobClaim::from_mark(frozen.claim().mark()).unwrap();
    let jobs = registry([frozen]);
    assert_eq!(JobClaim::from_mark(7), None);
    assert!(jobs.claimed(claim).is_ok());
    assert_eq!(jobs.claimed(JobClaim { generation: 1, ..claim }), Err(WriteRefusal::Revoked(7)));
    assert_eq!(jobs.claimed(JobClaim { generation: 3, ..claim }), Err(WriteRefusal::Outdated(7)));
    assert_eq!(jobs.claimed(JobClaim { job: 6, ..claim }), Err(WriteRefusal::Revoked(6)));
    assert_eq!(jobs.claimed(JobClaim { job: 8, ..claim }), Err(WriteRefusal::Outdated(8)));
    assert_eq!(jobs.check_frozen(key("/a/1").as_bytes(), Some(claim)), Ok(()));
    assert_eq!(jobs.check_frozen(key("/a/1").as_bytes(), None), Err(WriteRefusal::Frozen(7)));
    assert_eq!(jobs.check_frozen(key("/a0").as_bytes(), None), Ok(()));
}

#[test]
fn a_migration_attaches_until_it_is_acknowledged_and_a_deletion_never() {
    let mut ended = done(job(1, "/p/", migration()));
    let jobs = registry([ended.clone(), deletion(2, "/a/"), deletion(3, "/"), deletion(4, "x")]);
    assert_eq!(jobs.identical(&migration()).map(|job| job.id), Some(1));
    assert_eq!(jobs.identical(&JobKind::Delete(range("/a/"))), None);
    let waits_for = |id| jobs.predecessor(jobs.get(id).unwrap()).map(|job| job.id);
    assert_eq!([2, 3, 4].map(waits_for), [None, Some(2), None]);
    ended.obey(JobOrder::Acknowledge, NOW).unwrap();
    assert_eq!(registry([ended]).identical(&migration()), None);
}

#[test]
fn surplus_jobs_lose_their_windows_unless_an_undo_needs_them() {
    let ended = || (1..=UNDOABLE_PER_USER_MAX as u64 + 2).map(|id| done(deletion(id, "/a/")));
    let early = |jobs: &DataJobs| -> Vec<u64> {
        let steps = jobs.cleanups().into_iter().filter(|(.., step)| matches!(step, Cleanup::EndWindow(_)));
        steps.map(|(_, job, _)| job.id).collect()
    };
    assert_eq!(early(&registry(ended())), [2, 1]);
    assert_eq!(
        early(&registry(ended().map(|job| DataJob { user: format!("u{}", job.id % 2), ..job }))),
        [0; 0]
    );
    let undo = job(100, "/a/", JobKind::Undo(Undo { job: 2, overwrite: false }));
    assert_eq!(early(&registry(ended().chain([undo]))), [1]);
    let refused =
        |id| DataJob { state: JobState::Failed.into(), undo_window_ms: 0, ..done(deletion(id, "/a/")) };
    assert_eq!(early(&registry(ended().take(1).chain((2..200).map(refused)))), [0; 0]);
}

#[test]
fn a_paused_undo_delays_only_the_cleanup_of_the_receipts_that_it_reads() {
    let undo = |id, target| job(id, "/a/", JobKind::Undo(Undo { job: target, overwrite: false }));
    let undone = |id| DataJob { state: JobState::Undone.into(), ..done(deletion(id, "/a/")) };
    let jobs = registry([
        undone(1),
        done(deletion(2, "/a/")),
        undone(3),
        done(undo(4, 3)),
        DataJob { state: JobState::Paused.into(), ..undo(5, 2) },
        done(deletion(6, "/b/")),
    ]);
    let cleaned: Vec<u64> = jobs.cleanups().iter().map(|(_, job, _)| job.id).collect();
    assert_eq!(cleaned, [6, 1]);
}

#[test]
fn a_redacted_job_quotes_nothing() {
    let error = JobError {
        message: "secret".into(),
        examples: vec!["secret".into()],
        key: "secret".into(),
        ..JobError::default()
    };
    let progress =
        JobProgress { next: "secret".into(), kept_examples: vec!["secret".into()], ..JobProgress::default() };
    for kind in [migration(), JobKind::Delete(range("secret")), JobKind::DropGraph("secret".into())] {
        let mut job = job(1, "secret", kind);
        job.error = Some(error.clone());
        job.progress = Some(progress.clone());
        job.warnings.push("secret".into());
        job.redact();
        assert!(!format!("{job:?}").contains("secret"), "{job:?}");
    }
}

#[test]
fn a_job_holds_only_its_own_shards_and_gives_way_to_backups() {
    let since = Timestamp::from_ms(NOW.ms() - 10);
    let mut backups = crate::metadata::backup::Backups::default();
    let jobs = registry([done(DataJob { started_at: since.0, ..deletion(1, "/a/") })]);
    backups.holds.set_undo_holds(jobs.holds());
    let [own, other] = ["/", "x"].map(|prefix| KeyRange::with_prefix(prefix.as_bytes()).unwrap());
    let shard = ShardHistory {
        range: &own,
        watermark: Timestamp::ZERO,
        live_bytes: 0,
        history_bytes: HELD_MAX_BYTES,
    };
    let is_held = |holds: &Holds, shard: ShardHistory, now_ms| holds.undo_limit(shard, now_ms) < since;
    assert!(is_held(&backups.holds, shard, NOW.ms()));
    assert!(is_held(&backups.holds, ShardHistory { range: &KeyRange::system(), ..shard }, NOW.ms()));
    assert!(!is_held(&backups.holds, ShardHistory { range: &other, ..shard }, NOW.ms()));
    assert!(!is_held(&backups.holds, shard, NOW.ms() + 1000), "the window has ended");
    assert!(!is_held(&backups.holds, ShardHistory { history_bytes: HELD_MAX_BYTES + 1, ..shard }, NOW.ms()));
    assert!(
        !is_held(&backups.holds, ShardHistory { watermark: NOW, ..shard }, NOW.ms()),
        "a lost hold stays lost"
    );

    let log = crate::wire::BackupLog { upto: NOW.0, ..Default::default() }.encode_to_vec();
    backups.set(&crate::metadata::system::SystemKey::BackupLog, Some(&log)).unwrap();
    assert!(!is_held(&backups.holds, shard, NOW.ms()));
    assert_eq!(backups.holds.limit_watermark(Timestamp::MAX, NOW.ms(), 0, HELD_MAX_BYTES), NOW.previous());
}
