//! Tests of batches: what values mean, in which order groups go, what a failure promises.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::writer::GROUP_MAX_CHANGES;
use super::*;

type Sent = Arc<Mutex<Vec<Vec<Change>>>>;

/// Writes everything but values that are `long`; group `fail_at` gets lost.
fn recording(
    sent: &Sent,
    fail_at: Option<usize>,
) -> impl Fn(Vec<Change>) -> BoxFuture<'static, Result<Written, Failure>> {
    let sent = sent.clone();
    move |changes| {
        let is_long = |change: &Change| matches!(&change.operation, BatchOperation::Put { value, .. } if value == "long");
        let long = changes.iter().enumerate().filter(|(_, change)| is_long(change));
        let refused: Vec<_> = long.map(|(at, _)| (at, Failure::usage("too long"))).collect();
        let operations = (changes.len() - refused.len()) as u64;
        sent.lock().push(changes);
        let fails = fail_at == Some(sent.lock().len());
        Box::pin(async move {
            tokio::task::yield_now().await;
            match fails {
                true => Err(Failure::new(Exit::Unreachable, "gone")),
                false => Ok(Written { operations, expired: 0, refused }),
            }
        })
    }
}

async fn run(text: String, fail_at: Option<usize>) -> (Result<u64, Failure>, Vec<usize>) {
    let sent = Sent::default();
    let mut writer = Writer::new(recording(&sent, fail_at));
    let fed = feed(&mut Values::new(text.as_bytes()), &mut writer, |_| {}).await;
    let result = writer.finish(fed).await;
    let sizes = sent.lock().iter().map(Vec::len).collect();
    (result.map(|total| total.operations), sizes)
}

fn puts(count: usize) -> String {
    puts_of(0..count)
}

fn puts_of(numbers: std::ops::Range<usize>) -> String {
    numbers.map(|n| format!("{{\"put\":{{\"key\":\"/{n}\",\"value\":\"v\"}}}}\n")).collect()
}

#[tokio::test]
async fn groups_are_bounded_and_everything_is_counted() {
    let (result, sizes) = run(puts(600), None).await;
    assert_eq!(result, Ok(600));
    assert_eq!(sizes, [GROUP_MAX_CHANGES, GROUP_MAX_CHANGES, 88]);
}

#[tokio::test]
async fn a_key_never_travels_twice_at_once() {
    let again = "{\"put\":{\"key\":\"/0\",\"value\":\"1\"}}\n\n{\"del\":{\"key\":\"/0\"}}\n".to_owned();
    let (result, sizes) = run(again, None).await;
    assert_eq!((result, sizes), (Ok(2), vec![1, 1]));
}

#[tokio::test]
async fn a_wrong_line_is_named_and_nothing_changed_before_it_is_exit_2() {
    let (result, sizes) = run("{\"del\":{\"key\":\"/a\"}}\n{\"delete\":1}\n".to_owned(), None).await;
    let failure = result.unwrap_err();
    assert!(failure.error.starts_with("line 2: "), "{}", failure.error);
    assert_eq!((failure.exit, sizes.len()), (Exit::Usage, 0));
}

#[tokio::test]
async fn after_a_part_was_written_it_is_said_which() {
    // All that stands before a line that is wrong is written, or nothing at all.
    let failure = run(puts(GROUP_MAX_CHANGES + 9) + "nonsense\n", None).await.0.unwrap_err();
    assert!(failure.error.starts_with("line 266: ") && failure.cure.contains("put right"), "{failure:?}");
    assert_eq!(
        (failure.exit, failure.because[1].as_str()),
        (Exit::Unknown, "already written: lines 1 to 265")
    );
    let failure = run(puts(3 * GROUP_MAX_CHANGES), Some(2)).await.0.unwrap_err();
    assert!(failure.error.starts_with("lines 257 to 512: "), "{}", failure.error);
    assert_eq!(failure.exit, Exit::Unknown);
    assert_eq!(failure.because, ["already written: lines 1 to 256, lines 513 to 768"]);
}

#[tokio::test]
async fn a_line_that_cannot_be_written_is_named_and_all_around_it_is_written() {
    let long = "{\"put\":{\"key\":\"/long\",\"value\":\"long\"}}\n".to_owned();
    let failure = run(puts(2) + &long + &puts_of(2..6), None).await.0.unwrap_err();
    assert_eq!((failure.error.as_str(), failure.exit), ("line 3: too long", Exit::Unknown));
    assert_eq!(failure.because, ["already written: lines 1 to 2, lines 4 to 7"]);
    let alone = run(long, None).await.0.unwrap_err();
    assert_eq!((alone.exit, alone.because.len()), (Exit::Usage, 0), "nothing changed");
}

#[tokio::test]
async fn a_single_operation_that_failed_cleanly_says_so() {
    let (result, _) = run(puts(1), Some(1)).await;
    assert_eq!(result.unwrap_err().exit, Exit::Unreachable);
}

#[test]
fn what_range_printed_is_read_back_with_its_end() {
    let row = nodenomad_tui::escape::JsonRow::new(b"/a", b"\xff", Timestamp(7 << 50), Some(10_000));
    let change = parse(&serde_json::to_vec(&row).unwrap()).unwrap();
    let put = |ttl_ms| BatchOperation::Put {
        key: "/a".into(),
        value: b"\xff"[..].into(),
        ttl: Some(Duration::from_millis(ttl_ms)),
    };
    assert_eq!(change.clone().at(4_000), Some(put(6_000)));
    assert_eq!(change.at(10_000), None, "it has ended");
}

#[test]
fn what_values_mean() {
    let put = parse(br#"{"put":{"key_b64":"/w==","value_b64":"AA==","ttl":"30m"}}"#).unwrap().operation;
    let BatchOperation::Put { key, value, ttl } = put else { panic!("a put") };
    assert_eq!((&key[..], &value[..], ttl), (&b"\xff"[..], &b"\0"[..], Some(Duration::from_secs(1_800))));
    let wrong: [&[u8]; 13] = [
        b"",
        b"[]",
        b"{}",
        b"\xff",
        br#"{"put":{"key":"/a"}}"#,
        br#"{"put":{"value":"/a"}}"#,
        br#"{"put":{"key":"/a","key_b64":"/w==","value":""}}"#,
        br#"{"put":{"key":"","value":""}}"#,
        br#"{"put":{"key":"/a","value":"","ttl":"soon"}}"#,
        br#"{"put":{"key":"/a","value":""},"key":"/b"}"#,
        br#"{"put":{"key":"/a","value":"","ttl":"5s","expires_at_ms":5}}"#,
        br#"{"del":{"key":"/a","value":""}}"#,
        br#"{"del":{"key":"/a"},"put":{"key":"/a","value":""}}"#,
    ];
    for line in wrong {
        assert_eq!(
            parse(line).err().map(|failure| failure.exit),
            Some(Exit::Usage),
            "{}",
            line.escape_ascii()
        );
    }
    assert_eq!(parse(br#"{"del":{"key":"_/a"}}"#).unwrap_err().exit, Exit::Forbidden);
}
