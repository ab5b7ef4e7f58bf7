//! The OpenAPI description: a snapshot of it, and the rule that `/v1` only grows.
//!
//! `openapi-released.json` is the description of the last release. Replace it with `/openapi.json` at each release.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::support::{Cluster, Http};

/// Keywords that only explain.
const PROSE: [&str; 7] = ["description", "summary", "example", "examples", "tags", "title", "info"];
/// Keywords that restrict a request if they are added.
const RESTRICTIONS: [&str; 7] =
    ["minimum", "maximum", "minLength", "maxLength", "maxItems", "pattern", "enum"];

/// Lists what `new` has removed from `old`, has changed, or newly requires. A schema can describe both requests and
/// responses, so its required members can change in neither direction, unless a new one is only in responses.
fn breaking_changes(path: &str, old: &Value, new: &Value, in_requests: &dyn Fn(&str) -> bool) -> Vec<String> {
    let mut found = Vec::new();
    match (old, new) {
        _ if old == new => {}
        (Value::Object(members), Value::Object(new_members)) => {
            let is_names = path.ends_with("/properties");
            for (name, value) in
                members.iter().filter(|(name, _)| is_names || !PROSE.contains(&name.as_str()))
            {
                found.extend(breaking_changes(&format!("{path}/{name}"), value, &new[name], in_requests));
            }
            for (name, value) in new_members.iter().filter(|_| !is_names && in_requests(path)) {
                let is_restricted = !members.contains_key(name) && RESTRICTIONS.contains(&name.as_str());
                let is_required = match (name.as_str(), value) {
                    ("required", Value::Array(names)) => {
                        names.iter().any(|it| !elements(&old[name]).contains(it))
                    }
                    ("required", _) => *value == true && old[name].is_null(),
                    ("requestBody", _) => value["required"] == true && old[name].is_null(),
                    ("parameters", Value::Array(all)) => all.iter().any(|it| {
                        it["required"] == true
                            && elements(&old[name]).iter().all(|known| known["name"] != it["name"])
                    }),
                    _ => false,
                };
                found.extend((is_restricted || is_required).then(|| format!("{path}/{name} is stricter")));
            }
        }
        (Value::Array(items), Value::Array(new_items)) => {
            let is_kept =
                |item| new_items.iter().any(|it| breaking_changes(path, item, it, in_requests).is_empty());
            found.extend(
                items.iter().filter(|item| !is_kept(item)).map(|item| format!("{path} has lost {item}")),
            );
        }
        _ => found.push(format!("{path} has changed or is gone")),
    }
    found
}

fn elements(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

/// The names of the schemas that a part of the description refers to.
fn referenced_schemas(part: &Value) -> Vec<&str> {
    match part {
        Value::Object(members) => members.values().flat_map(referenced_schemas).collect(),
        Value::Array(items) => items.iter().flat_map(referenced_schemas).collect(),
        _ => Vec::from_iter(part.as_str().and_then(|text| text.strip_prefix("#/components/schemas/"))),
    }
}

fn compare(old: &Value, new: &Value) -> Vec<String> {
    let operations =
        old["paths"].as_object().unwrap().values().flat_map(|path| path.as_object().unwrap().values());
    let requests = operations.flat_map(|it| [&it["requestBody"], &it["parameters"]]);
    let mut pending: Vec<&str> = requests.flat_map(referenced_schemas).collect();
    let mut used = BTreeSet::new();
    while let Some(name) = pending.pop() {
        if used.insert(name) {
            pending.extend(referenced_schemas(&old["components"]["schemas"][name]));
        }
    }
    let in_requests = |path: &str| match path.strip_prefix("/components/schemas/") {
        Some(rest) => rest.split('/').next().is_some_and(|name| used.contains(name)),
        None => !path.contains("/responses/"),
    };
    breaking_changes("", old, new, &in_requests)
}

fn released() -> Value {
    serde_json::from_str(include_str!("openapi-released.json")).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_description_matches_its_snapshot_and_only_grows() {
    let cluster = Cluster::single();
    let mut description = Http::anonymous(&cluster, 0).get("/openapi.json").await.ok();
    assert_eq!(compare(&released(), &description), [""; 0]);
    assert_eq!(description["info"]["version"].take(), env!("CARGO_PKG_VERSION"));
    description["info"]["version"] = "VERSION".into();
    insta::assert_snapshot!("description", format!("{description:#}"));
}

#[test]
fn removals_and_new_requirements_are_detected() {
    let required = json!({ "name": "new", "in": "query", "required": true });
    for (parent, name, value, is_breaking) in [
        ("/paths", "/v1/new", json!({ "get": { "parameters": [required] } }), false),
        ("/paths/~1v1~1kv/get", "summary", json!("Other words"), false),
        ("/components/schemas/Increment/properties", "new", json!({ "type": "string" }), false),
        ("/components/schemas/Snapshot", "required", json!(["at", "new"]), false),
        ("/paths", "/v1/kv", json!(null), true),
        ("/paths/~1v1~1kv/get", "parameters", json!([]), true),
        ("/paths/~1v1~1kv/get/parameters/0", "required", json!(true), true),
        (
            "/paths/~1v1~1whoami/get",
            "parameters",
            json!([required, { "$ref": "#/components/parameters/Timeout" }]),
            true,
        ),
        ("/components/schemas/Increment", "required", json!(["by"]), true),
        ("/components/schemas/Increment/properties/by", "maximum", json!(9), true),
        ("/components/schemas/Snapshot", "required", json!([]), true),
        ("/components/schemas/Timestamp", "type", json!("integer"), true),
        // A client that validates responses would reject the new alternative.
        ("/components/schemas/Timestamp", "pattern", json!("^[1-9][0-9]{0,18}$|^now$"), true),
    ] {
        let mut changed = released();
        changed.pointer_mut(parent).unwrap()[name] = value;
        assert_eq!(!compare(&released(), &changed).is_empty(), is_breaking, "{parent}/{name}");
    }
}
