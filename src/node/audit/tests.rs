//! What is written, and what becomes of what finds no way, on a simulated disk.

use serde_json::Value;
use tokio::task::LocalSet;

use super::*;
use crate::disk::sim::SimDisk;
use crate::wall_clock::SimWall;

const INLINE: Exec = Exec::Inline { delay: Duration::from_millis(1), gate: None };

fn asker(who: &str) -> Asker {
    let (credential, address) = (Some("3fa1".to_owned()), "10.0.0.1:7".to_owned());
    Asker { who: who.to_owned(), credential, address, is_stranger: false }
}

fn audit(disk: &SimDisk) -> Arc<Audit> {
    let clock = Clock::new(Arc::new(SimWall::new(1_767_225_600_000)));
    Audit::new(NodeId(2), clock, Arc::new(disk.clone()), INLINE)
}

async fn lines(audit: &Audit) -> Vec<Value> {
    audit.last(TOLD_MAX).await.iter().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// In simulated time.
fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    LocalSet::new().block_on(&runtime.unwrap(), test);
}

#[test]
fn orders_are_all_there_and_floods_are_counted() {
    run(async {
        let audit = audit(&SimDisk::new());
        audit.ordered(asker("client ann"), "drain n3".to_owned(), 0xab).end(&Outcome::Done);
        drop(audit.ordered(asker("client ann"), "drain \"n4\"\n".to_owned(), 1));
        audit.ordered(asker("client ann"), "drain n5".to_owned(), 2).forget();
        for _ in 0..1_000 {
            let refused = Outcome::Refused("forbidden".to_owned());
            audit.ordered(asker("client bob"), "drain n3".to_owned(), 3).end(&refused);
        }
        audit.note(&asker("client eve"), "read keys", &Outcome::Refused("forbidden".to_owned()), None);
        let told = lines(&audit).await;
        let first = serde_json::json!({
            "time": "2026-01-01T00:00:00.000Z", "node": 2, "who": "client ann", "credential": "3fa1",
            "address": "10.0.0.1:7", "what": "drain n3", "result": "done", "request": "00000000000000ab"
        });
        assert_eq!(told[0], first);
        assert_eq!((&told[1]["what"], &told[1]["result"]), (&"drain \"n4\"?".into(), &"unknown".into()));
        assert_eq!(told.len() as u64, 2 + floods::LISTED_MAX + 1);
        assert_eq!(told.last().unwrap()["who"], "client eve");
        tokio::time::sleep(PERIOD * 2).await;
        let counted = lines(&audit).await.pop().unwrap();
        assert_eq!((&counted["who"], &counted["times"]), (&"client bob".into(), &990.into()));
        assert_eq!(audit.lost(), 0);
    });
}

#[test]
fn what_finds_no_way_is_counted_and_told() {
    run(async {
        let disk = SimDisk::new();
        let audit = audit(&disk);
        let order = || audit.ordered(asker("client ann"), "drain n3".to_owned(), 1).end(&Outcome::Done);
        // Nothing is written in between: who orders waits for nothing.
        (0..QUEUE_MAX + 5).for_each(|_| order());
        assert_eq!(audit.lost(), 5);
        assert_eq!(lines(&audit).await.len(), TOLD_MAX);
        disk.set_capacity(0);
        (0..3).for_each(|_| order());
        lines(&audit).await;
        assert_eq!(audit.lost(), 8);
        disk.set_capacity(1 << 40);
        order();
        order();
        let told = lines(&audit).await;
        let [.., before, last] = &told[..] else { panic!("{told:?}") };
        assert_eq!((&before["lost"], &last["lost"]), (&3.into(), &Value::Null));
    });
}
