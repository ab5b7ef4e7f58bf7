//! Runs the [JSON Schema Test Suite](https://github.com/json-schema-org/JSON-Schema-Test-Suite) for 2020-12:
//!
//! ```sh
//! NODENOMAD_JSON_SUITE=CHECKOUT cargo test -p nodenomad-schema -- --nocapture suite::
//! ```

use std::collections::BTreeMap;
use std::path::Path;

use nodenomad_query::{Value, json};

use crate::keywords::{Keywords, Parsed};
use crate::rules::{RuleId, Rules};
use crate::subschemas::RuleParser;

/// The cases that the manual lists as differences, by file and description.
const DIFFERENCES: [(&str, &str); 1] =
    [("vocabulary.json", "no validation: invalid number, but it still validates")];

/// Parses any schema. That of a row could only describe objects.
fn parse(schema: &Value) -> Parsed<(Rules, RuleId)> {
    let mut parser = RuleParser::default();
    let id = parser.add(Keywords::default().with_subschema(schema.clone())?);
    Ok((parser.finish()?.0, id))
}

fn items(list: &Value) -> &[Value] {
    let Value::List(items) = list else { panic!("not a list: {list}") };
    items
}

#[test]
fn each_case_is_right_or_clearly_refused() {
    let Ok(checkout) = std::env::var("NODENOMAD_JSON_SUITE") else {
        println!("skipped: NODENOMAD_JSON_SUITE does not name a checkout of the JSON Schema Test Suite");
        return;
    };
    let folder = std::fs::read_dir(Path::new(&checkout).join("tests/draft2020-12")).unwrap();
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let mut wrong = Vec::new();
    for path in folder.map(|entry| entry.unwrap().path()).filter(|path| path.is_file()) {
        let file = path.file_name().unwrap().to_str().unwrap();
        let groups = json::parse(&std::fs::read(&path).unwrap()).unwrap().unwrap();
        for group in items(&groups) {
            let parsed = parse(group.get("schema").unwrap());
            for case in items(group.get("tests").unwrap()) {
                let description = case.get("description").and_then(Value::as_text).unwrap();
                let expected = case.get("valid").and_then(Value::as_bool).unwrap();
                let found = parsed.as_ref().map(|(rules, id)| rules.validate(*id, case.get("data").unwrap()));
                let outcome = match &found {
                    Ok(checked) if checked.is_ok() == expected => "right",
                    Ok(_) if DIFFERENCES.contains(&(file, description)) => "documented difference",
                    Err(error) if error.message.contains("not supported") => "refused",
                    _ => {
                        wrong.push(format!(
                            "{file}, {}, {description}: {found:?}",
                            group.get("description").unwrap()
                        ));
                        "wrong"
                    }
                };
                *counts.entry(outcome).or_default() += 1;
            }
        }
    }
    println!("{counts:?}");
    assert!(wrong.is_empty() && counts.contains_key("right"), "{wrong:#?}");
}
