//! The rules of data requests that utoipa cannot derive from their types, as JSON Schema.
//!
//! The handlers enforce these rules, and `tests/tools/schema.py` checks that both agree. A member that is `null` counts
//! as absent.

use nodenomad_client::TRANSACTION_KEYS_MAX;
use nodenomad_model::data::key::KEY_MAX_BYTES;
use nodenomad_model::jobs::named_feed::{KEEP_MAX_MS, KEEP_MIN_MS};
use nodenomad_model::requests::lock;
use serde_json::{Map, Value, json};

const KEY: [&str; 2] = ["key", "key_b64"];
const VALUE: [&str; 2] = ["value", "value_b64"];
const PREFIX: [&str; 2] = ["prefix", "prefix_b64"];
const START: [&str; 2] = ["start", "start_b64"];
const END: [&str; 2] = ["end", "end_b64"];

/// Adds the rules to a generated description.
pub fn add(description: &mut Value) {
    add_to_bodies(&mut description["components"]["schemas"]);
    add_to_leases(description);
    let paths = &mut description["paths"];
    let methods =
        ["/v1/kv", "/v1/graph/edge"].map(|path| ["get", "put", "delete"].map(|method| (path, method)));
    let reads =
        ["/v1/range", "/v1/collections", "/v1/browse/keys", "/v1/browse/key"].map(|path| (path, "get"));
    for (path, method) in methods.into_iter().flatten().chain(reads).chain([("/v1/kv/edit", "post")]) {
        for parameter in paths[path][method]["parameters"].as_array_mut().into_iter().flatten() {
            match parameter["name"].as_str() {
                Some("key") => parameter["schema"] = reference("Key"),
                Some("key_b64") => parameter["schema"] = reference("KeyBase64"),
                Some("ttl_ms" | "limit" | "rank") => make_unsigned(&mut parameter["schema"]),
                Some("start") if path == "/v1/collections" => make_unsigned(&mut parameter["schema"]),
                _ => {}
            }
        }
    }
}

fn add_to_bodies(schemas: &mut Value) {
    schemas["Key"] = json!({
        "type": "string", "minLength": 1, "maxLength": KEY_MAX_BYTES,
        "description": format!("A key of 1 to {KEY_MAX_BYTES} bytes, as UTF-8 text."),
    });
    schemas["KeyBase64"] = json!({
        "type": "string", "minLength": 2, "pattern": schemas["Base64"]["pattern"],
        "description": format!("A key of 1 to {KEY_MAX_BYTES} bytes, in base64."),
    });
    for name in ["NamedKey", "Increment", "Put", "Condition", "Read", "TtlChange", "CollectionUpdate"] {
        for (member, schema) in KEY.into_iter().zip(["Key", "KeyBase64"]) {
            schemas[name]["properties"][member] = json!({ "oneOf": [reference(schema), { "type": "null" }] });
        }
    }
    schemas["NamedKey"]["oneOf"] = exactly_one(&KEY);
    schemas["Increment"]["oneOf"] = exactly_one(&KEY);
    for member in ["by", "min", "max"] {
        schemas["Increment"]["properties"][member]["minimum"] = i64::MIN.into();
        schemas["Increment"]["properties"][member]["maximum"] = i64::MAX.into();
    }
    make_unsigned(&mut schemas["Increment"]["properties"]["ttl_ms"]);
    schemas["KeySelection"]["oneOf"] = exactly_one(&["keys", "keys_b64"]);
    schemas["PrefixDeletion"]["oneOf"] = exactly_one(&PREFIX);
    schemas["FeedDefinition"]["oneOf"] = exactly_one(&PREFIX);
    schemas["FeedDefinition"]["properties"]["keep_ms"]["minimum"] = KEEP_MIN_MS.into();
    schemas["FeedDefinition"]["properties"]["keep_ms"]["maximum"] = KEEP_MAX_MS.into();
    let ttl_changes = exactly_one(&["ttl_ms", "persist"]);
    schemas["TtlChange"]["allOf"] = json!([{ "oneOf": exactly_one(&KEY) }, { "oneOf": ttl_changes }]);
    make_unsigned(&mut schemas["TtlChange"]["properties"]["ttl_ms"]);
    schemas["CollectionUpdate"]["oneOf"] = exactly_one(&KEY);
    schemas["CollectionUpdate"]["properties"]["by"]["minimum"] = i64::MIN.into();
    schemas["CollectionUpdate"]["properties"]["by"]["maximum"] = i64::MAX.into();
    make_unsigned(&mut schemas["CollectionUpdate"]["properties"]["ttl_ms"]);
    schemas["Put"]["allOf"] = json!([{ "oneOf": exactly_one(&KEY) }, { "oneOf": exactly_one(&VALUE) }]);
    make_unsigned(&mut schemas["Put"]["properties"]["ttl_ms"]);
    make_unsigned(&mut schemas["QueryRequest"]["properties"]["max_rows_read"]);
    make_unsigned(&mut schemas["EdgeContent"]["properties"]["ttl_ms"]);
    make_unsigned(&mut schemas["GraphEdge"]["properties"]["rank"]);
    for member in ["newest", "depth", "limit"] {
        make_unsigned_32(&mut schemas["NeighborsRequest"]["properties"][member]);
    }
    make_unsigned_32(&mut schemas["PathRequest"]["properties"]["max"]);
    let tests = exactly_one(&["exists", "value", "value_b64", "ts"]);
    schemas["Condition"]["allOf"] = json!([{ "oneOf": exactly_one(&KEY) }, { "oneOf": tests }]);
    schemas["Read"]["anyOf"] = reads();
    schemas["Login"]["oneOf"] =
        json!([variant(&["user", "password"], &["token"]), variant(&["token"], &["user", "password"])]);
    for operation in schemas["Operation"]["oneOf"].as_array_mut().into_iter().flatten() {
        operation["additionalProperties"] = false.into();
    }
    let transaction = &mut schemas["Transaction"];
    for list in ["if", "then", "else", "reads"] {
        transaction["properties"][list]["maxItems"] = TRANSACTION_KEYS_MAX.into();
    }
    let empty = json!({ "maxItems": 0 });
    transaction["oneOf"] = json!([
        { "title": "Conditional", "properties": { "at": { "type": "null" }, "reads": empty } },
        {
            "title": "Optimistic", "required": ["at"],
            "properties": { "at": { "type": "string" }, "if": empty, "else": empty },
        },
    ]);
}

/// The rules of locks and registrations.
fn add_to_leases(description: &mut Value) {
    let restrict_name = |schema: &mut Value| {
        schema["pattern"] = r"^[^\x00]+$".into();
        schema["maxLength"] = lock::SHORT_NAME_MAX_BYTES.into();
    };
    for path in ["/v1/lock", "/v1/lock/observe"] {
        restrict_name(&mut description["paths"][path]["get"]["parameters"][0]["schema"]);
    }
    let schemas = &mut description["components"]["schemas"];
    for name in ["LockAcquisition", "LockRenewal", "LockRelease"] {
        let members = &mut schemas[name]["properties"];
        restrict_name(&mut members["name"]);
        members["holder"]["pattern"] = format!("^[ -~]{{1,{}}}$", lock::HOLDER_MAX_BYTES).into();
    }
    for name in ["LockAcquisition", "LockRenewal"] {
        schemas[name]["not"] = variant(&VALUE, &[]);
    }
    make_unsigned(&mut schemas["LockAcquisition"]["properties"]["wait_ms"]);
    for name in ["LockAcquisition", "LockRenewal", "KeyRegistration"] {
        let ttl = &mut schemas[name]["properties"]["ttl_ms"];
        ttl["minimum"] = (lock::TTL_MIN.as_millis() as u64).into();
        ttl["maximum"] = (lock::TTL_MAX.as_millis() as u64).into();
    }
    for name in ["KeyRegistration", "KeyDeregistration"] {
        for (member, schema) in KEY.into_iter().zip(["Key", "KeyBase64"]) {
            schemas[name]["properties"][member] = json!({ "oneOf": [reference(schema), { "type": "null" }] });
        }
        schemas[name]["allOf"] = json!([{ "oneOf": exactly_one(&KEY) }, { "oneOf": exactly_one(&VALUE) }]);
    }
}

/// A key, or a range with any of a prefix and two bounds. Its first two variants are released, so they stay.
fn reads() -> Value {
    let range = |unused: &[&str]| {
        let mut range = variant(&[], &KEY);
        for name in unused {
            range["properties"][name] = json!({ "maxLength": 0 });
        }
        range
    };
    let at_most_one = |[text, base64]: [&str; 2]| json!({ "not": variant(&[text, base64], &[]) });
    let members = [PREFIX, START, END].concat();
    let any_member: Vec<Value> = members.iter().map(|name| variant(&[name], &[])).collect();
    json!([
        { "title": "Key", "allOf": [{ "oneOf": exactly_one(&KEY) }, variant(&[], &members)] },
        {
            "title": "Range",
            "allOf": [
                { "anyOf": any_member },
                { "anyOf": [range(&PREFIX), range(&[START, END].concat()), range(&[])] },
                at_most_one(PREFIX), at_most_one(START), at_most_one(END),
            ],
        },
    ])
}

/// The variants of an object that has exactly one of these members.
fn exactly_one(names: &[&str]) -> Value {
    let only = |name: &&str| {
        let others: Vec<&str> = names.iter().copied().filter(|other| other != name).collect();
        variant(&[name], &others)
    };
    names.iter().map(only).collect()
}

fn variant(present: &[&str], absent: &[&str]) -> Value {
    let is = |name: &&str, schema: Value| ((*name).to_owned(), schema);
    let present_members = present.iter().map(|name| is(name, json!({ "not": { "type": "null" } })));
    let absent_members = absent.iter().map(|name| is(name, json!({ "type": "null" })));
    let properties: Map<String, Value> = present_members.chain(absent_members).collect();
    json!({ "required": present, "properties": properties })
}

/// utoipa gives a `u64` the format `int64`, which has only half of its range.
fn make_unsigned(schema: &mut Value) {
    schema["format"] = "uint64".into();
    schema["maximum"] = u64::MAX.into();
}

/// Like [`make_unsigned`], for a `u32`.
fn make_unsigned_32(schema: &mut Value) {
    schema["format"] = "uint32".into();
    schema["maximum"] = u32::MAX.into();
}

fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}
