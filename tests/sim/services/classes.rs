//! A cache whose class evicts keys, and sessions whose class renews them.
//!
//! - *eviction*: the cache returns below its `max`, never falls far below it, and keeps its newest keys. The keys next to
//!   its prefix stay.
//! - *renewal*: a session that is used is renewed, and an idle one is not. A renewal never undoes a write.

use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::{ErrorOutcome, ReadOptions, Row};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::run::{Run, rows_in, text};

pub const CACHE: &str = "c/";
const CACHE_MAX_BYTES: usize = 64 << 10;
/// Eviction stops at 90% of the limit, and each shard can overshoot by a key.
const CACHE_MIN_BYTES: usize = CACHE_MAX_BYTES * 3 / 4;
const PADDING_BYTES: usize = 2000;
/// The first keys nearly fill the cache. With the last keys, which follow the faults, they exceed its limit.
const FIRST_KEYS: u64 = 27;
const LAST_KEYS: u64 = 6;
/// The oldest keys of the cluster, just before and after the cache.
const NEIGHBORS: [&str; 3] = ["c", "c.", "c0"];

pub const SESSIONS: &str = "s/";
const SESSION_COUNT: usize = 6;
const SESSION_TTL: Duration = Duration::from_secs(20);
/// More than the clocks of two nodes differ.
const CLOCK_MARGIN: Duration = Duration::from_secs(1);

pub async fn prepare(run: &Run) {
    for key in NEIGHBORS {
        run.put(key, &json!(0)).await;
    }
    let max = format!("max={}KiB", CACHE_MAX_BYTES >> 10);
    run.set_class(CACHE, "persistent", &[&max, "evict=lru", "backup=no"]).await;
    run.set_class(SESSIONS, "session", &[&format!("ttl={}s", SESSION_TTL.as_secs()), "backup=yes"]).await;
    for number in 0..FIRST_KEYS {
        run.put(&cache_key(number), &padded(run)).await;
    }
}

/// Spreads the keys over `c/0` to `c/9`, so that every shard has old and new keys.
fn cache_key(number: u64) -> String {
    format!("{CACHE}{}-{number}", number * 3 % 10)
}

fn padded(run: &Run) -> Value {
    let mut document = run.document();
    document["padding"] = json!("-".repeat(PADDING_BYTES));
    document
}

/// Returns the size of the cache, which must not be too small.
fn checked_size(rows: &[Row]) -> usize {
    let bytes = rows.iter().map(|row| row.key.len() + row.value.len()).sum();
    assert!(bytes >= CACHE_MIN_BYTES, "eviction: only {bytes} of {CACHE_MAX_BYTES} bytes remain");
    bytes
}

async fn wait_for_eviction(run: &Run) -> Vec<String> {
    run.eventually("eviction: the cache is within its limit", async || {
        let rows = rows_in(&run.client.fresh_snapshot().await?, CACHE).await?;
        match checked_size(&rows) {
            ..=CACHE_MAX_BYTES => Ok(rows.iter().map(|row| text(&row.key)).collect()),
            bytes => Err(format!("it has {bytes} bytes").into()),
        }
    })
    .await
}

pub async fn fill_cache(run: &Run) {
    let client = run.workload_client("cache").await;
    let mut written: Vec<String> = (0..FIRST_KEYS).map(cache_key).collect();
    let mut next = FIRST_KEYS;
    while run.pause(100, 600).await {
        if client.put(cache_key(next).as_bytes(), padded(run).to_string()).await.is_ok() {
            written.push(cache_key(next));
        }
        next += 1;
        if next.is_multiple_of(4)
            && let Ok(snapshot) = client.fresh_snapshot().await
            && let Ok(rows) = rows_in(&snapshot, CACHE).await
        {
            checked_size(&rows);
        }
    }
    wait_for_eviction(run).await;
    let newest: Vec<String> = (next..next + LAST_KEYS).map(cache_key).collect();
    for key in &newest {
        run.put(key, &padded(run)).await;
    }
    let kept = wait_for_eviction(run).await;
    assert!(newest.iter().all(|key| kept.contains(key)), "eviction: {kept:?} lacks some of {newest:?}");
    let evicted = written.iter().filter(|key| !kept.contains(key)).count();
    assert!(evicted > 0, "eviction: no key was evicted");
    run.count("evictions", evicted);
    let outside: Vec<String> =
        run.rows("c").await.iter().map(|row| text(&row.key)).filter(|key| !key.starts_with(CACHE)).collect();
    assert_eq!(outside, NEIGHBORS, "eviction: the keys next to the cache stay");
}

/// What the only writer of a session knows about it. A value of `None` is a deletion.
#[derive(Debug, Default)]
struct Session {
    acknowledged: Option<Bytes>,
    /// The acknowledged value cannot expire before this time.
    lives_until: Option<Instant>,
    /// Writes with an unknown outcome, which may take effect at any later time.
    unknown: Vec<Option<Bytes>>,
}

impl Session {
    fn allows(&self, found: &Option<Bytes>) -> bool {
        let may_have_expired = self.lives_until.is_some_and(|end| end <= Instant::now());
        *found == self.acknowledged || self.unknown.contains(found) || found.is_none() && may_have_expired
    }
}

pub async fn use_sessions(run: &Run) {
    let client = run.workload_client("sessions").await;
    let idle = format!("{SESSIONS}idle");
    run.put(&idle, &run.document()).await;
    let idle_before = run.rows(&idle).await;
    let mut sessions: [Session; SESSION_COUNT] = Default::default();
    let mut writes = 0;
    while run.pause(50, 400).await {
        let number = run.below(SESSION_COUNT as u64) as usize;
        let key = format!("{SESSIONS}{number}");
        let session = &mut sessions[number];
        let Ok(found) = client.get_with(key.as_bytes(), &ReadOptions::default()).await else { continue };
        let found = found.map(|found| found.value);
        assert!(session.allows(&found), "renewal: {key} holds {found:?}, but {session:?}");
        if found.is_some() && run.below(3) > 0 {
            continue;
        }
        // The read may have queued a renewal, with which this write races.
        run.pause(30, 80).await;
        writes += 1;
        let mut document = run.document();
        document["write"] = json!(writes);
        let value = (run.below(4) > 0).then(|| Bytes::from(document.to_string()));
        let lives_until = Instant::now() + SESSION_TTL - CLOCK_MARGIN;
        let result = match &value {
            Some(value) => client.put(key.as_bytes(), value.clone()).await.map(drop),
            None => client.delete(key.as_bytes()).await.map(drop),
        };
        match result.map_err(|error| error.outcome()) {
            Ok(()) => {
                session.acknowledged = value;
                session.lives_until = Some(lives_until);
            }
            Err(ErrorOutcome::Unknown) => session.unknown.push(value),
            Err(ErrorOutcome::Failed) => {}
        }
    }
    run.count("session writes", writes);
    check_renewal(run).await;
    let idle_after = run.rows(&idle).await;
    assert!(idle_after.is_empty() || idle_after == idle_before, "renewal: an idle session has changed");
}

async fn check_renewal(run: &Run) {
    let key = format!("{SESSIONS}used");
    run.put(&key, &run.document()).await;
    let written = run.rows(&key).await.remove(0);
    run.eventually("renewal: a session that is used is renewed", async || {
        let found = run.client.get(key.as_bytes()).await?.expect("renewal: a session that is used lives on");
        assert_eq!(found.value, written.value, "renewal: the value stays");
        if found.expires_at_ms > written.expires_at_ms { Ok(()) } else { Err("it is unchanged".into()) }
    })
    .await;
}
