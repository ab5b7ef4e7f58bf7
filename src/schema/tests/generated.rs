//! Tests with the schemas that pydantic and zod generate. The scripts beside this file write the fixtures.

use nodenomad_query::{Value, json};

use super::validate_shape;
use crate::{JsonType, Placement, Schema, compare};

const PYDANTIC: &str = include_str!("pydantic.json");
const ZOD: &str = include_str!("zod.json");
const PREFIX: Placement<'static> = Placement { name: None, prefix: Some("/app/rows/") };

fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    let Value::Object(members) = value else { panic!("not an object: {value}") };
    members.iter()
}

fn parse(model: &Value) -> Schema {
    let text = Schema::place(&model.get("schema").unwrap().to_string(), PREFIX).unwrap();
    Schema::parse(&text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

fn fixture(file: &str, name: &str) -> Schema {
    parse(json::parse_text(file).unwrap().unwrap().get(name).unwrap())
}

#[test]
fn generated_schemas_agree_with_their_models() {
    for file in [PYDANTIC, ZOD] {
        let models = json::parse_text(file).unwrap().unwrap();
        assert!(members(&models).count() >= 10);
        for (name, model) in members(&models) {
            let schema = parse(model);
            let valid = model.get("valid").unwrap();
            assert_eq!(schema.validate(valid), Ok(()), "{name}");
            assert_eq!(validate_shape(schema.shapes()[0].1, valid), Ok(()), "{name}");
            assert!(compare(&schema, &schema).is_empty(), "{name}");
            // Each entry has the path of a violation, and the fields of the valid value that are replaced to cause it.
            for (path, replaced) in members(model.get("invalid").unwrap()) {
                let fields = members(valid).chain(members(replaced));
                let invalid =
                    Value::Object(fields.map(|(name, value)| (name.clone(), value.clone())).collect());
                let found = schema.validate(&invalid);
                assert!(found.as_ref().is_err_and(|found| found.path == *path), "{name}, {path}: {found:?}");
            }
        }
    }
}

#[test]
fn shapes_and_indexes_see_through_references_and_optional_fields() {
    for file in [PYDANTIC, ZOD] {
        let user = fixture(file, "User");
        let fields = &user.shapes()[0].1.properties;
        assert_eq!(fields["nickname"].type_names(), "string or null");
        assert_eq!(fields["role"].type_names(), "string");
        assert_eq!(fields["address"].properties["zip"].type_names(), "string");
        let indexes: Vec<_> = user.indexes.iter().map(|index| (&index.field[..], index.is_unique)).collect();
        assert_eq!(indexes, [("nickname", true), ("role", false)]);

        let category = fixture(file, "Category");
        let child = category.shapes()[0].1.properties["children"].items.as_deref().unwrap();
        assert!(child.properties["children"].types.contains(&JsonType::Array), "{child:?}");
        assert_eq!(category.indexes[0].field, "name");
    }
}

#[test]
fn a_placement_names_the_schema_and_keeps_the_formatting() {
    assert_eq!(fixture(PYDANTIC, "User").name, "user");
    assert_eq!(fixture(PYDANTIC, "Category").name, "category");
    assert_eq!(fixture(PYDANTIC, "Page").name, "rows");
    assert_eq!(fixture(ZOD, "User").name, "rows");
    let named = Placement { name: Some("n"), ..PREFIX };
    for (text, placement, placed) in [
        ("{\n  \"title\": \"T\"\n}\n", PREFIX, "{\n  \"x-prefix\": \"/app/rows/\",\n  \"title\": \"T\"\n}\n"),
        (r#"{"x-prefix" : "/p/", "title": "T"}"#, named, r#"{"x-prefix" : "/app/rows/", "title": "n"}"#),
        ("{}", named, r#"{"title": "n","x-prefix": "/app/rows/"}"#),
        (r#"{"title": "a b"}"#, Placement::default(), r#"{"title": "a b"}"#),
        ("[1]", named, "[1]"),
    ] {
        assert_eq!(Schema::place(text, placement).unwrap(), placed);
        assert_eq!(Schema::place(placed, placement).unwrap(), placed);
    }
}
