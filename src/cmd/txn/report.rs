//! What a script has found, for people and for programs.
//!
//! Promises: answers on stdout, in the order of the commands, and everything else on stderr; the JSON is a
//! stable contract. Does not: carry anything out.

use serde::Serialize;

use crate::fail::Failure;
use crate::spell;
use crate::txn::deletions::{self, Deletions};
use crate::txn::steps::{Done, Ran, What};
use crate::ui::{Format, Ui};
use nodenomad_client::{Client, Row};
use nodenomad_model::time::Timestamp;
use nodenomad_tui::escape::{self, AsText, JsonKey, JsonRow};

#[derive(Serialize)]
struct Report {
    ts: Timestamp,
    ts_text: AsText<Timestamp>,
    tries: u32,
    /// How many existing keys were deleted. Absent without a `del`, or if the keys cannot be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    deleted: Option<u64>,
    results: Vec<JsonDone>,
}

#[derive(Serialize)]
struct JsonDone {
    line: u32,
    #[serde(flatten)]
    what: JsonWhat,
}

#[derive(Serialize)]
#[serde(tag = "command", rename_all = "lowercase")]
enum JsonWhat {
    Get {
        #[serde(flatten)]
        key: JsonKey,
        found: Option<JsonRow>,
    },
    Put(JsonKey),
    Del(JsonKey),
    Incr {
        #[serde(flatten)]
        key: JsonKey,
        number: i64,
        number_text: AsText<i64>,
    },
    Range {
        rows: Vec<JsonRow>,
    },
    If {
        held: bool,
    },
}

/// Shows a script that was carried out.
pub async fn show(ui: &Ui, client: &Client, ran: &Ran) -> Result<(), Failure> {
    let mut deletions = Deletions::default();
    deletions.record(&ran.done);
    let count = deletions.count(client, ran.at).await;
    let ui = &if ran.read_only { ui.clone() } else { ui.after_write() };
    if ui.is_json() {
        let results = ran.done.iter().map(|done| json(done, ran.at)).collect();
        let deleted = count.map(|count| count.deleted);
        let report = Report { ts: ran.at, ts_text: AsText(ran.at), tries: ran.tries, deleted, results };
        return ui.show(&report, String::new, String::new);
    }
    show_found(ui, &ran.done)?;
    if !ran.read_only {
        let tries = if ran.tries > 1 { format!(", after {} tries", ran.tries) } else { String::new() };
        ui.note(&format!("committed at {}{tries}{}", spell::moment(ran.at.ms()), deletions::summary(count)));
    }
    Ok(())
}

/// Shows what commands have found, a key and its value a line.
pub fn show_found(ui: &Ui, done: &[Done]) -> Result<(), Failure> {
    let mut out = ui.out();
    let is_raw = ui.format() == Some(Format::Raw);
    let line = |key: &[u8], value: &[u8]| match is_raw {
        true => [key, b"\t", value, b"\n"].concat(),
        false => format!("{}  {}\n", escape::cell(key), escape::cell(value)).into_bytes(),
    };
    for done in done {
        match &done.what {
            What::Got { key, found: Some(found) } => out.write(&line(key, &found.value))?,
            What::Got { key, found: None } => {
                // In its place between the others, where both are seen.
                out.flush()?;
                ui.note(&format!("{} is absent", escape::short(key, 60)));
            }
            What::Counted { key, number } => out.write(&line(key, number.to_string().as_bytes()))?,
            What::Listed { rows } => {
                for Row { key, value, .. } in rows {
                    out.write(&line(key, value))?;
                }
            }
            What::Judged { held: false, has_else: false } => {
                out.flush()?;
                ui.note(&format!("{}: the condition does not hold", done.place));
            }
            What::Judged { .. } | What::Put { .. } | What::Deleted { .. } => {}
        }
    }
    out.flush()
}

/// `committed_at`: what the script itself has written has no other timestamp.
fn json(done: &Done, committed_at: Timestamp) -> JsonDone {
    let row = |key: &[u8], value: &[u8], stamp: Timestamp, expires_at_ms| {
        let stamp = if stamp == Timestamp::ZERO { committed_at } else { stamp };
        JsonRow::new(key, value, stamp, expires_at_ms)
    };
    let what = match &done.what {
        What::Got { key, found } => JsonWhat::Get {
            key: JsonKey::new(key),
            found: found.as_ref().map(|found| row(key, &found.value, found.stamp, found.expires_at_ms)),
        },
        What::Put { key } => JsonWhat::Put(JsonKey::new(key)),
        What::Deleted { key } => JsonWhat::Del(JsonKey::new(key)),
        What::Counted { key, number } => {
            let (number, number_text) = (*number, AsText(*number));
            JsonWhat::Incr { key: JsonKey::new(key), number, number_text }
        }
        What::Listed { rows } => {
            let rows =
                rows.iter().map(|found| row(&found.key, &found.value, found.stamp, found.expires_at_ms));
            JsonWhat::Range { rows: rows.collect() }
        }
        What::Judged { held, .. } => JsonWhat::If { held: *held },
    };
    JsonDone { line: done.place.line, what }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_client::Value;
    use nodenomad_model::script::Place;

    #[test]
    fn the_json_is_a_contract() {
        let own = Value { value: "1".into(), stamp: Timestamp::ZERO, expires_at_ms: None };
        let all = [
            What::Judged { held: true, has_else: false },
            What::Got { key: "a".into(), found: None },
            What::Got { key: "b".into(), found: Some(own) },
            What::Put { key: "c".into() },
            What::Deleted { key: "d".into() },
            What::Counted { key: "n".into(), number: 5 },
            What::Listed { rows: Vec::new() },
        ];
        let told = all.into_iter().enumerate().map(|(at, what)| {
            let place = Place { line: at as u32 + 1, column: 1 };
            serde_json::to_string(&json(&Done { place, what }, Timestamp(7))).unwrap()
        });
        assert_eq!(
            told.collect::<Vec<_>>(),
            [
                r#"{"line":1,"command":"if","held":true}"#,
                r#"{"line":2,"command":"get","key":"a","found":null}"#,
                r#"{"line":3,"command":"get","key":"b","found":{"key":"b","value":"1","ts":7,"ts_text":"7"}}"#,
                r#"{"line":4,"command":"put","key":"c"}"#,
                r#"{"line":5,"command":"del","key":"d"}"#,
                r#"{"line":6,"command":"incr","key":"n","number":5,"number_text":"5"}"#,
                r#"{"line":7,"command":"range","rows":[]}"#,
            ]
        );
    }
}
