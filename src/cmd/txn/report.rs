//! Prints the results of a script as text or JSON.
//!
//! Results go to stdout, in the order of the commands, and everything else goes to stderr. The JSON format is
//! a stable interface.

use nodenomad_client::{Client, Row};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_view::escape::{self, AsText, JsonKey, JsonRow};
use serde::Serialize;

use crate::output::failure::Failure;
use crate::output::format;
use crate::output::ui::{Format, Ui};
use crate::txn::deletions::{self, Deletions};
use crate::txn::steps::{ScriptResult, StepOutcome, StepResult};

#[derive(Serialize)]
struct ScriptReport {
    ts: Timestamp,
    ts_text: AsText<Timestamp>,
    tries: u32,
    /// How many existing keys were deleted. Absent without a `del`, or if the keys cannot be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    deleted: Option<u64>,
    results: Vec<JsonStepResult>,
}

#[derive(Serialize)]
struct JsonStepResult {
    line: u32,
    #[serde(flatten)]
    what: JsonOutcome,
}

#[derive(Serialize)]
#[serde(tag = "command", rename_all = "lowercase")]
enum JsonOutcome {
    Get {
        #[serde(flatten)]
        key: JsonKey,
        found: Option<JsonRow>,
    },
    Put(JsonKey),
    Del(JsonKey),
    Add(JsonKey),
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

/// Prints the results of an executed script.
pub async fn show(ui: &Ui, client: &Client, result: &ScriptResult) -> Result<(), Failure> {
    let mut deletions = Deletions::default();
    deletions.record(&result.results);
    let count = deletions.count(client, result.at).await;
    let ui = &if result.read_only { ui.clone() } else { ui.after_write() };
    if ui.is_json() {
        let results = result.results.iter().map(|done| json(done, result.at)).collect();
        let deleted = count.map(|count| count.deleted);
        let report = ScriptReport {
            ts: result.at,
            ts_text: AsText(result.at),
            tries: result.attempts,
            deleted,
            results,
        };
        return ui.show_json(&report);
    }
    show_results(ui, &result.results)?;
    if !result.read_only {
        let tries =
            if result.attempts > 1 { format!(", after {} attempts", result.attempts) } else { String::new() };
        ui.note(&format!(
            "committed at {}{tries}{}",
            format::datetime(result.at.ms()),
            deletions::summary(count)
        ));
    }
    Ok(())
}

/// Prints the values that the commands read, one key and value per line.
pub fn show_results(ui: &Ui, done: &[StepResult]) -> Result<(), Failure> {
    let mut out = ui.out();
    let is_raw = ui.format() == Some(Format::Raw);
    let line = |key: &[u8], value: &[u8]| match is_raw {
        true => [key, b"\t", value, b"\n"].concat(),
        false => format!("{}  {}\n", escape::cell(key), escape::cell(value)).into_bytes(),
    };
    for done in done {
        match &done.outcome {
            StepOutcome::Get { key, found: Some(found) } => out.write(&line(key, &found.value))?,
            StepOutcome::Get { key, found: None } => {
                // Flush first, so that the note appears in order when stdout and stderr share a terminal.
                out.flush()?;
                ui.note(&format!("{} is absent", escape::short(key, 60)));
            }
            StepOutcome::Incr { key, number } => out.write(&line(key, number.to_string().as_bytes()))?,
            StepOutcome::Range { rows } => {
                for Row { key, value, .. } in rows {
                    out.write(&line(key, value))?;
                }
            }
            StepOutcome::Condition { held: false, has_else: false } => {
                out.flush()?;
                ui.note(&format!("{}: the condition does not hold", done.position));
            }
            StepOutcome::Condition { .. }
            | StepOutcome::Put { .. }
            | StepOutcome::Delete { .. }
            | StepOutcome::Add { .. } => {}
        }
    }
    out.flush()
}

/// Converts a result to JSON. Values that the script itself wrote have no timestamp yet, so they get
/// `committed_at`.
fn json(done: &StepResult, committed_at: Timestamp) -> JsonStepResult {
    let row = |key: &[u8], value: &[u8], stamp: Timestamp, expires_at_ms| {
        let stamp = if stamp == Timestamp::ZERO { committed_at } else { stamp };
        JsonRow::new(key, value, stamp, expires_at_ms)
    };
    let what = match &done.outcome {
        StepOutcome::Get { key, found } => JsonOutcome::Get {
            key: JsonKey::new(key),
            found: found.as_ref().map(|found| row(key, &found.value, found.stamp, found.expires_at_ms)),
        },
        StepOutcome::Put { key } => JsonOutcome::Put(JsonKey::new(key)),
        StepOutcome::Delete { key } => JsonOutcome::Del(JsonKey::new(key)),
        StepOutcome::Add { key } => JsonOutcome::Add(JsonKey::new(key)),
        StepOutcome::Incr { key, number } => {
            let (number, number_text) = (*number, AsText(*number));
            JsonOutcome::Incr { key: JsonKey::new(key), number, number_text }
        }
        StepOutcome::Range { rows } => {
            let rows =
                rows.iter().map(|found| row(&found.key, &found.value, found.stamp, found.expires_at_ms));
            JsonOutcome::Range { rows: rows.collect() }
        }
        StepOutcome::Condition { held, .. } => JsonOutcome::If { held: *held },
    };
    JsonStepResult { line: done.position.line, what }
}

#[cfg(test)]
mod tests {
    use nodenomad_client::Value;
    use nodenomad_model::requests::script::SourcePosition;

    use super::*;

    #[test]
    fn json_format_is_stable() {
        let own = Value { value: "1".into(), stamp: Timestamp::ZERO, expires_at_ms: None };
        let all = [
            StepOutcome::Condition { held: true, has_else: false },
            StepOutcome::Get { key: "a".into(), found: None },
            StepOutcome::Get { key: "b".into(), found: Some(own) },
            StepOutcome::Put { key: "c".into() },
            StepOutcome::Delete { key: "d".into() },
            StepOutcome::Incr { key: "n".into(), number: 5 },
            StepOutcome::Range { rows: Vec::new() },
        ];
        let lines = all.into_iter().enumerate().map(|(at, what)| {
            let place = SourcePosition { line: at as u32 + 1, column: 1 };
            serde_json::to_string(&json(&StepResult { position: place, outcome: what }, Timestamp(7)))
                .unwrap()
        });
        assert_eq!(
            lines.collect::<Vec<_>>(),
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
