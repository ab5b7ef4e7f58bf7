//! Checks that `examples/read_backup.py`, an independent implementation of the backup format, reads the same
//! rows as this program.
//!
//! The test needs `python3` (or the program in `NODENOMAD_PYTHON`) with Zstandard support. Otherwise it
//! prints a notice and passes.

use std::process::Command;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use nodenomad_backup::location::Location;
use nodenomad_backup::repository::Repository;
use nodenomad_backup::rows::PartRows;
use nodenomad_client::StoredRow;
use nodenomad_model::data::row::RowKind;
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::Secrets;
use serde_json::{Map, Value, json};

const ZSTANDARD: &str = "import compression.zstd";

/// Returns the ID and the rows of each backup in the folder, in the Python reader's output format.
async fn expected(folder: &str) -> Vec<(String, Vec<Value>)> {
    let location = Location::open(folder, Exec::Threads).unwrap();
    let repository = Repository::open(location, None, Secrets::System).await.unwrap().unwrap();
    let mut backups = Vec::new();
    for listed in repository.list(None).await.unwrap() {
        let record = repository.read_manifest(&listed).await.unwrap();
        let mut rows = Vec::new();
        for part in &record.parts {
            let found = PartRows::open(&repository, &record.cluster, part).await.unwrap();
            rows.extend(found.map(|row| row_to_json(&row.unwrap())));
        }
        backups.push((record.id, rows));
    }
    backups
}

fn row_to_json(row: &StoredRow) -> Value {
    let kind = match row.kind {
        RowKind::Value => "value",
        RowKind::Collection => "collection",
        RowKind::Page => "page",
    };
    let mut fields = Map::new();
    fields.insert("database".into(), json!(row.key.as_bytes()[0] - 16));
    fields.insert("kind".into(), json!(kind));
    fields.insert("stamp".into(), json!(row.stamp.0));
    fields.extend(row.expires_at_ms.map(|ends_at_ms| ("ends_at_ms".into(), json!(ends_at_ms))));
    for (name, bytes) in [("key", &row.key.as_bytes()[1..]), ("value", row.value.as_ref().unwrap())] {
        match std::str::from_utf8(bytes) {
            Ok(text) => fields.insert(name.into(), json!(text)),
            Err(_) => fields.insert(format!("{name}_base64"), json!(BASE64_STANDARD.encode(bytes))),
        };
    }
    fields.into()
}

#[tokio::test]
async fn the_python_reader_returns_the_same_rows() {
    let python = std::env::var("NODENOMAD_PYTHON").unwrap_or_else(|_| "python3".to_owned());
    if !Command::new(&python).args(["-c", ZSTANDARD]).output().is_ok_and(|output| output.status.success()) {
        crate::support::skip("python", &format!("{python} is not installed or lacks Zstandard"));
        return;
    }
    let root = env!("CARGO_MANIFEST_DIR");
    let folder = format!("{root}/tests/backup-1/plain");
    let backups = expected(&folder).await;
    assert!(backups.len() > 1 && backups.iter().all(|(_, rows)| rows.len() > 50));
    let read = |args: &[&str]| -> Vec<Value> {
        let output =
            Command::new(&python).arg(format!("{root}/examples/read_backup.py")).args(args).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let lines = output.stdout.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        lines.map(|line| serde_json::from_slice(line).unwrap()).collect()
    };
    for (id, rows) in backups {
        assert_eq!(read(&[&folder, &id]), rows, "{id}");
    }
    let logged = read(&[&format!("{root}/tests/backup-1/logged")]);
    let mut logged: Vec<_> =
        logged.iter().map(|row| ["key", "value"].map(|field| row[field].as_str().unwrap())).collect();
    logged.sort_unstable();
    assert_eq!(logged, [["/first/changed", "third"], ["/first/new", "x"], ["/first/same", "x"]]);
}
