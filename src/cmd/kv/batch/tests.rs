//! Tests of `nomad kv batch`: parsing, the order of groups, and error reporting.

use std::sync::Arc;

use nodenomad_model::clock::time::Timestamp;
use parking_lot::Mutex;
use tokio::io::{AsyncWriteExt, BufReader};

use super::writer::GROUP_MAX_CHANGES;
use super::*;
use crate::input::cells::{self, CELLS_MAX};
use crate::input::detect::TITLE_LINES_MAX;

type Sent = Arc<Mutex<Vec<Vec<Change>>>>;

/// Returns a fake write function that rejects the value `long` and fails the group with number `fail_at`.
fn recording(
    sent: &Sent,
    fail_at: Option<usize>,
) -> impl Fn(Vec<Change>) -> BoxFuture<'static, Result<GroupResult, Failure>> {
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
                false => Ok(GroupResult { operations, expired: 0, rejected: refused }),
            }
        })
    }
}

async fn run(text: String, fail_at: Option<usize>) -> (Result<u64, Failure>, Vec<usize>) {
    let sent = Sent::default();
    let mut writer = BatchWriter::new(recording(&sent, fail_at));
    let mut input =
        Input::open(Lines::new(text.as_bytes()), &TableOptions::default(), &|_| {}).await.unwrap();
    let fed = feed(&mut input, &mut writer, &|_| {}, |_| {}).await;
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
async fn groups_never_contain_a_key_twice() {
    let again = "{\"put\":{\"key\":\"/0\",\"value\":\"1\"}}\n\n{\"del\":{\"key\":\"/0\"}}\n".to_owned();
    let (result, sizes) = run(again, None).await;
    assert_eq!((result, sizes), (Ok(2), vec![1, 1]));
}

#[tokio::test]
async fn invalid_line_before_any_write_is_named_and_exits_2() {
    let (result, sizes) = run("{\"del\":{\"key\":\"/a\"}}\n{\"delete\":1}\n".to_owned(), None).await;
    let failure = result.unwrap_err();
    assert!(failure.error.starts_with("line 2: "), "{}", failure.error);
    assert_eq!((failure.exit, sizes.len()), (Exit::Usage, 0));
}

#[tokio::test]
async fn partial_failure_lists_written_lines() {
    // Either all lines before an invalid line are written, or none.
    let failure = run(puts(GROUP_MAX_CHANGES + 9) + "nonsense\n", None).await.0.unwrap_err();
    assert!(
        failure.error.starts_with("line 266: ") && failure.hint.contains("correct that line"),
        "{failure:?}"
    );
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
async fn rejected_line_is_named_and_other_lines_are_written() {
    let long = "{\"put\":{\"key\":\"/long\",\"value\":\"long\"}}\n".to_owned();
    let failure = run(puts(2) + &long + &puts_of(2..6), None).await.0.unwrap_err();
    assert_eq!((failure.error.as_str(), failure.exit), ("line 3: too long", Exit::Unknown));
    assert_eq!(failure.because, ["already written: lines 1 to 2, lines 4 to 7"]);
    let alone = run(long, None).await.0.unwrap_err();
    assert_eq!((alone.exit, alone.because.len()), (Exit::Usage, 0), "nothing changed");
}

#[tokio::test]
async fn clean_failure_of_single_operation_keeps_its_exit_code() {
    let (result, _) = run(puts(1), Some(1)).await;
    assert_eq!(result.unwrap_err().exit, Exit::Unreachable);
}

#[test]
fn range_output_is_imported_with_its_expiry() {
    let row = nodenomad_view::escape::JsonRow::new(b"/a", b"\xff", Timestamp(7 << 50), Some(10_000));
    let change = parse(&serde_json::to_vec(&row).unwrap()).unwrap().unwrap();
    let put = |ttl_ms| BatchOperation::Put {
        key: "/a".into(),
        value: b"\xff"[..].into(),
        ttl: Some(Duration::from_millis(ttl_ms)),
    };
    assert_eq!(change.clone().into_operation(4_000), Some(put(6_000)));
    assert_eq!(change.into_operation(10_000), None, "the row has expired");
}

#[test]
fn json_records_are_parsed_and_invalid_ones_rejected() {
    let put =
        parse(br#"{"put":{"key_b64":"/w==","value_b64":"AA==","ttl":"30m"}}"#).unwrap().unwrap().operation;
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

#[tokio::test(start_paused = true)]
async fn changes_from_an_open_pipe_are_written_after_a_second() {
    let (sent, (mut pipe, source)) = (Sent::default(), tokio::io::duplex(1024));
    pipe.write_all(puts(2).as_bytes()).await.unwrap();
    let mut input =
        Input::open(Lines::new(BufReader::new(source)), &TableOptions::default(), &|_| {}).await.unwrap();
    let mut writer = BatchWriter::new(recording(&sent, None));
    let fed = tokio::time::timeout(2 * LINGER, feed(&mut input, &mut writer, &|_| {}, |_| {})).await;
    assert!(fed.is_err(), "the pipe is still open");
    assert_eq!(sent.lock().iter().map(Vec::len).collect::<Vec<_>>(), [2]);
}

/// The changes as `KEY=VALUE`, `KEY=VALUE for SECONDS` or `del KEY`, followed by the warnings; or the error.
async fn read_with(bytes: &[u8], options: &TableOptions) -> Result<Vec<String>, String> {
    let (mut changes, warnings) = (Vec::new(), Mutex::new(Vec::new()));
    let warn = |text: &str| warnings.lock().push(text.to_owned());
    let render = |failure: Failure| failure.render(str::to_owned);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut input = Input::open(Lines::new(bytes), options, &warn).await.map_err(render)?;
    while let Some((change, position)) = input.next(&warn).await.map_err(render)? {
        assert_eq!(position.number, changes.len() as u64 + 1);
        changes.push(match change.operation {
            BatchOperation::Put { key, value, ttl } => {
                let ttl = ttl.map_or(String::new(), |ttl| format!(" for {}", ttl.as_secs()));
                format!("{}={}{ttl}", text(&key), text(&value))
            }
            BatchOperation::Delete { key } => format!("del {}", text(&key)),
        });
    }
    changes.append(&mut warnings.lock());
    Ok(changes)
}

async fn read(text: &str) -> Vec<String> {
    read_with(text.as_bytes(), &TableOptions::default())
        .await
        .unwrap_or_else(|error| panic!("{text}: {error}"))
}

#[tokio::test]
async fn all_input_formats_give_the_same_changes() {
    for text in [
        "key,value,ttl\n/a,\"x, \"\"y\"\"\",\n/é,1.50,1m\n",
        "sep=;\n;;\nKey ;VALUE ;Ttl ;\n/a;\"x, \"\"y\"\"\";;\n;;;\n  \n/é;1.50;1m;\n;;;",
        "ttl\tvalue\tkey\n\tx, \"y\"\t/a\n1m\t1.50\t/é",
        "\"key\", \"value\", \"ttl\"\n/a, \"x, \"\"y\"\"\" , \n/é , 1.50, 1m\n",
        "```csv\n# export\n,key,value,ttl\n0,/a,\"x, \"\"y\"\"\"\n1,/é,1.50,1m\n```\n",
        "| key | value | ttl |\n|---|:--|---|\n| /a | x, \"y\" | |\n| /é | 1.50 | 1m |\n",
        "```json\n// export\n{\"KEY\":\"/a\",\"Value\":\"x, \\\"y\\\"\",\"ttl\":null}\n\n{\"key\":\"/é\",\"value\":1.50,\"ttl\":\"1m\"}\n```",
        "[\n{\"Put\":{\"key\":\"/a\",\"value\":\"x, \\\"y\\\"\"}},\n{\"key\":\"/é\",\n\"value\":1.50,\"ttl\":\"1m\"},\n]",
    ] {
        for ending in ["\n", "\r\n", "\r"] {
            let text = text.replace('\n', ending);
            let marked = format!("\u{feff}{text}");
            let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            for bytes in [text.as_bytes(), marked.as_bytes(), &utf16] {
                let changes = read_with(bytes, &TableOptions::default()).await;
                assert_eq!(changes.unwrap(), ["/a=x, \"y\"", "/é=1.50 for 60"], "{text:?}");
            }
        }
    }
}

#[tokio::test]
async fn skipped_parts_of_a_table_are_reported() {
    assert_eq!(
        read("[Export]\n/srv/rows.csv,\nBy:,\"Ann\n\nkey,value\n/a,1\n\u{feff}key,value\n/b,\"x\r\n\ny\"")
            .await,
        [
            "/a=1",
            "/b=x\r\n\ny",
            "the header is in line 5; the text above it is skipped",
            "line 7 repeats the header and is skipped",
            "line 8: a line break inside quotes is stored with its carriage return",
        ]
    );
}

#[tokio::test]
async fn an_unknown_column_is_ignored_only_on_request() {
    let table = b"key,value,ttl_ms\n/a,1,60000";
    let error = read_with(table, &TableOptions::default()).await.unwrap_err();
    assert!(error.contains("unknown column `ttl_ms`") && error.contains("--columns key,value,-"), "{error}");
    let named = TableOptions { columns: input::columns("key,value,-").ok(), ..TableOptions::default() };
    assert_eq!(read_with(table, &named).await.unwrap(), ["/a=1"]);
}

#[tokio::test]
async fn a_title_may_look_like_xml() {
    assert_eq!(read("<Export>\nkey,value\n/a,1").await[0], "/a=1");
}

#[tokio::test]
async fn cells_and_json_values_are_stored_as_written() {
    assert_eq!(
        read("change,key,value,value_b64\n,/a,,\nput,\" b\", 007 ,\nDEL,/c,,\n,/d,,eA==").await,
        ["/a=", " b= 007 ", "del /c", "/d=x"]
    );
    assert_eq!(
        read(r#"{"key":7,"value":{"z": [1e3, 12345678901234567890123], "a": "\\\" \\", "b": true}}"#).await,
        [r#"7={"z":[1e3,12345678901234567890123],"a":"\\\" \\","b":true}"#]
    );
    let watched = r#"{"change":"put","key":"/a","value":"1","ts":7,"ts_text":"7","more":true}
        {"told_text":"8"}
        {"change":"deleted","key":"/b","ts":9,"ts_text":"9"}
        {"change":"expired","key_b64":"L2M=","ts":9,"ts_text":"9"}"#;
    assert_eq!(read(watched).await, ["/a=1", "del /b", "del /c"]);
}

#[tokio::test]
async fn a_table_may_have_no_header() {
    assert_eq!(read("/a,1\n/b,\"2,3\"").await, ["/a=1", "/b=2,3"]);
    assert_eq!(read("/a\t {\"x\":1,\"y\":2}\n/b\t").await, ["/a= {\"x\":1,\"y\":2}", "/b="]);
    assert_eq!(
        read("#a,1\n/b,2").await,
        ["/b=2", "the data begins in line 2; the comments above it are skipped"]
    );
    let literal = TableOptions { literal: true, ..TableOptions::default() };
    assert_eq!(read_with(b"/a\t\"x\"", &literal).await.unwrap(), ["/a=\"x\""]);
    let named =
        TableOptions { columns: input::columns("value,-,key").ok(), skip: 1, ..TableOptions::default() };
    assert_eq!(read_with(b"name;age;id\n#Ann;31;u1", &named).await.unwrap(), ["u1=#Ann"]);
}

#[tokio::test]
async fn ambiguous_input_is_refused_with_its_line_and_cause() {
    let (wide, title) = (",".repeat(CELLS_MAX), "title\n".repeat(TITLE_LINES_MAX + 1));
    let (wide, title) = (format!("key,value\n/a{wide}"), format!("{title}key,value"));
    let cases: [(&[u8], u64, &str); 25] = [
        (b"key,value\n/a,1,5", 2, "3 cells"),
        (b"key,value,\n/a,1,5", 2, "3 cells"),
        (b"key,value\n/a", 2, "no `value`"),
        (b"key,value\n,1", 2, "no `key`"),
        (b"key,value\n/a ,1", 2, "ends with a space"),
        (b"key,value\n/a,\"x\n/b,y\n", 2, "is not closed"),
        (b"key,value\n/a,\"x\n/b,\"y\"\n", 2, "after its closing quote"),
        (b"key,value\n/a,\"{\"x\":1}\"", 2, "after its closing quote"),
        (b"key,value\n/a,Zo\xeb", 2, "not valid UTF-8"),
        (b"key,value\n/a,1\0", 2, "contains NUL"),
        (b"key,,value\n/a,1m,1", 2, "column 2 has data but no name"),
        (b"key,value,ttl\n/a,1,60", 2, "such as 30s"),
        (b"\nid,name\n1,Ann", 2, "--columns"),
        (b"/a;1,5", 1, "--delimiter"),
        (b"/a\t\"x\"", 1, "--literal"),
        (b"PK\x03\x04", 1, "spreadsheet"),
        (wide.as_bytes(), 2, "more than 16384 cells"),
        (title.as_bytes(), 1, "no line names"),
        (b"\x1f\x8b\x08", 1, "gzip -dc"),
        (br#"[["/a","1"]]"#, 1, "invalid operation"),
        (br#"{"key":"/a","value":null}"#, 1, "`value` is null"),
        (br#"{"key":"/a","value":"1","Value":"2"}"#, 1, "twice"),
        (br#"{"key":"/a","value":"1","tll":"1m"}"#, 1, "unknown field `tll`"),
        (br#"{"change":"changed","key":"/a"}"#, 1, "Redis collection"),
        ("{\"key\":\u{a0}\"/a\"}".as_bytes(), 1, "no-break space"),
    ];
    for (bytes, line, cause) in cases {
        let error = read_with(bytes, &TableOptions::default()).await.unwrap_err();
        assert!(
            error.starts_with(&format!("error: line {line}: ")) && error.contains(cause),
            "{cause}: {error}"
        );
    }
}

proptest::proptest! {
    #[test]
    fn any_cells_survive_quoting(row in proptest::collection::vec("[a \",\n]{0,5}", 2..4), is_padded: bool) {
        let quoted: Vec<_> = row.iter().map(|cell| format!("\"{}\"", cell.replace('"', "\"\""))).collect();
        let mut splitter = cells::Splitter::new(cells::Dialect { delimiter: b',', has_quotes: true, is_padded });
        let text = quoted.join(if is_padded { " , " } else { "," });
        let split = text.split('\n').find_map(|line| splitter.push(line.as_bytes(), b"\n").unwrap()).unwrap();
        assert!(split.iter().map(|cell| &cell.text[..]).eq(row.iter().map(String::as_bytes)), "{text}");
    }

    #[test]
    fn no_table_causes_a_panic(header in "(key,value\n|key, value\n|/)", rows in "[a/ \",;|\t\r\n\u{feff}]{0,24}") {
        let bytes = (header + &rows).into_bytes();
        futures_util::FutureExt::now_or_never(read_with(&bytes, &TableOptions::default())).expect("it does not wait").ok();
    }
}
