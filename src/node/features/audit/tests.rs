//! Tests of recorded and lost audit lines, on a simulated disk.

use nodenomad_machine::disk::sim::SimDisk;
use nodenomad_machine::wall_clock::SimWallClock;
use serde_json::Value;
use tokio::task::LocalSet;

use super::*;

const INLINE: Exec = Exec::Inline { delay: Duration::from_millis(1), gate: None };

fn caller(who: &str) -> AuditCaller {
    let (credential, address) = (Some("3fa1".to_owned()), "10.0.0.1:7".to_owned());
    AuditCaller { who: who.to_owned(), credential, address, is_unauthenticated: false }
}

fn audit(disk: &SimDisk) -> Arc<AuditLog> {
    let clock = Clock::new(Arc::new(SimWallClock::new(1_767_225_600_000)));
    AuditLog::new(NodeId(2), clock, Arc::new(disk.clone()), INLINE)
}

async fn lines(audit: &AuditLog) -> Vec<Value> {
    audit.last(READ_LINES_MAX).await.iter().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Runs a test in simulated time.
fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    LocalSet::new().block_on(&runtime.unwrap(), test);
}

#[test]
fn admin_requests_are_recorded_and_floods_are_summarized() {
    run(async {
        let audit = audit(&SimDisk::new());
        audit.begin_request(caller("client ann"), "drain n3".to_owned(), 0xab).finish(&AuditOutcome::Done);
        drop(audit.begin_request(caller("client ann"), "drain \"n4\"\n".to_owned(), 1));
        audit.begin_request(caller("client ann"), "drain n5".to_owned(), 2).discard();
        for _ in 0..1_000 {
            let refused = AuditOutcome::Refused("forbidden".to_owned());
            audit.begin_request(caller("client bob"), "drain n3".to_owned(), 3).finish(&refused);
        }
        audit.record_limited(
            &caller("client eve"),
            "read keys",
            &AuditOutcome::Refused("forbidden".to_owned()),
            None,
        );
        let written = lines(&audit).await;
        let first = serde_json::json!({
            "time": "2026-01-01T00:00:00.000Z", "node": 2, "who": "client ann", "credential": "3fa1",
            "address": "10.0.0.1:7", "what": "drain n3", "result": "done", "request": "00000000000000ab"
        });
        assert_eq!(written[0], first);
        assert_eq!(
            (&written[1]["what"], &written[1]["result"]),
            (&"drain \"n4\"?".into(), &"unknown".into())
        );
        assert_eq!(written.len() as u64, 2 + rate_limit::LISTED_MAX + 1);
        assert_eq!(written.last().unwrap()["who"], "client eve");
        tokio::time::sleep(WINDOW * 2).await;
        let counted = lines(&audit).await.pop().unwrap();
        assert_eq!((&counted["who"], &counted["times"]), (&"client bob".into(), &990.into()));
        assert_eq!(audit.lost(), 0);
    });
}

#[test]
fn lost_lines_are_counted_and_reported() {
    run(async {
        let disk = SimDisk::new();
        let audit = audit(&disk);
        let record_request = || {
            audit.begin_request(caller("client ann"), "drain n3".to_owned(), 1).finish(&AuditOutcome::Done)
        };
        // The writer does not run during this loop, because recording a request never waits.
        (0..QUEUE_MAX + 5).for_each(|_| record_request());
        assert_eq!(audit.lost(), 5);
        assert_eq!(lines(&audit).await.len(), READ_LINES_MAX);
        disk.set_capacity(0);
        (0..3).for_each(|_| record_request());
        lines(&audit).await;
        assert_eq!(audit.lost(), 8);
        disk.set_capacity(1 << 40);
        record_request();
        record_request();
        let written = lines(&audit).await;
        let [.., before, last] = &written[..] else { panic!("{written:?}") };
        assert_eq!((&before["lost"], &last["lost"]), (&3.into(), &Value::Null));
    });
}
