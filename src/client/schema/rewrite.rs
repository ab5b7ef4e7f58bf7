//! Computes the new value of one row in a migration. This module does no I/O.
//!
//! Fields that the migration does not name keep their exact text and their order, and a copied field keeps its text. In
//! a query, a mistake yields null. A migration would store that null in place of the data, so here it is an error,
//! and a field keeps its value in a row that lacks the fields from which it is computed.

use std::collections::BTreeSet;
use std::fmt::Write;

use bytes::Bytes;
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::RowKind;
use nodenomad_query::{
    BinaryOp, Dialect, Expr, Extension, Function, Parser, StoredValue, SyntaxError, UnaryOp, Value,
    describe_hidden, json,
};
use nodenomad_schema::index::progress_key;
use nodenomad_schema::{
    JsonType, PROPERTY_NESTING_MAX, RowRole, Schema, Shape, StoredSchema, VERTEX_MAX_BYTES,
};

use crate::data::range::StoredRow;

/// Maximum length of the description that each transaction of a migration stores.
const DESCRIPTION_CHARS_MAX: usize = 300;

/// A rewrite of the top-level fields of rows, like SQL's `UPDATE`. All expressions see the row before the rewrite.
#[derive(Clone, Debug, Default)]
pub struct Migration {
    /// The new value of each field. `None` removes the field.
    fields: Vec<(String, Option<Term>)>,
    filter: Option<Term>,
}

/// An expression with its text, which is parsed again once the schema is known.
#[derive(Clone, Debug)]
struct Term {
    expr: Expr,
    text: String,
}

/// What the word `value` means in a migration. Progress rows store these numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub(super) enum ValueWord {
    /// The whole row, as in a query.
    Row = 0,
    /// A declared field that is not an object, so `value.x` is still the field `x` of the row.
    Field = 1,
    /// A declared field that is an object.
    ObjectField = 2,
}

/// A migration whose names are resolved for one schema.
pub(super) struct Rewriter<'a> {
    schema: &'a Schema,
    fields: Vec<(&'a str, Option<Expr>)>,
    filter: Option<Expr>,
    /// The spellings of `key` and `value` that would hide a field.
    column_words: BTreeSet<String>,
}

/// The names that lead to a field, as in `address.city`.
pub(super) type FieldPath = Vec<String>;

impl Migration {
    /// Adds assignments such as `label = city || ' ' || zip`, separated by commas.
    pub fn set(mut self, assignments: &str) -> Result<Migration, SyntaxError> {
        let mut parser = Parser::new(assignments, Dialect::Sql)?;
        loop {
            let mark = parser.mark();
            let field = parser.name("a field name")?;
            if self.fields.iter().any(|(name, _)| *name == field) {
                return Err(
                    parser.error_at(parser.span_since(mark), "the migration already changes this field")
                );
            }
            parser.expect("=")?;
            let mark = parser.mark();
            let expr = parser.scalar("an assignment")?;
            self.fields.push((field, Some(Term { expr, text: parser.text_since(mark).to_owned() })));
            if parser.is_at_end() {
                return Ok(self);
            }
            parser.expect(",")?;
        }
    }

    /// Removes a field.
    pub fn unset(mut self, field: &str) -> Migration {
        self.fields.retain(|(name, _)| name != field);
        self.fields.push((field.to_owned(), None));
        self
    }

    /// Restricts the migration to the rows for which `condition` is true.
    pub fn filter(self, condition: &str) -> Result<Migration, SyntaxError> {
        let expr = Parser::parse_scalar(condition, Dialect::Sql)?;
        Ok(Migration { filter: Some(Term { expr, text: condition.to_owned() }), ..self })
    }

    /// Builds a migration from the arguments of [`Migration::set`], [`Migration::unset`] and [`Migration::filter`].
    #[doc(hidden)]
    pub fn from_parts(
        set: &[String],
        unset: &[String],
        filter: Option<&str>,
    ) -> Result<Migration, SyntaxError> {
        let migration = unset.iter().fold(Migration::default(), |migration, field| migration.unset(field));
        let migration = set.iter().try_fold(migration, |migration, text| migration.set(text))?;
        filter.into_iter().try_fold(migration, Migration::filter)
    }

    /// Returns the key of the progress row, which is the same for equal migrations.
    pub(super) fn progress_key(&self, stored: &StoredSchema) -> Key {
        let text = |term: &Option<Term>| Value::from(term.as_ref().map(|term| term.expr.to_string()));
        let fields = self.fields.iter().map(|(name, term)| (name.clone(), text(term))).collect();
        progress_key(
            &stored.record.prefix,
            &Value::List(vec![Value::Object(fields), text(&self.filter)]).to_string(),
        )
    }

    /// Describes the migration, as in `set a = b, unset b where b IS NOT NULL`.
    pub(super) fn describe(&self) -> String {
        let fields = self.fields.iter().map(|(name, term)| match term {
            Some(term) => format!("set {name} = {}", term.text),
            None => format!("unset {name}"),
        });
        let filter = self.filter.as_ref().map(|filter| format!(" where {}", filter.text));
        let text = fields.collect::<Vec<_>>().join(", ") + &filter.unwrap_or_default();
        let cut = if text.chars().count() > DESCRIPTION_CHARS_MAX { "..." } else { "" };
        format!("{text:.DESCRIPTION_CHARS_MAX$}{cut}")
    }

    /// Whether the migration sets or removes this field in every row.
    pub(super) fn replaces_everywhere(&self, field: &str) -> bool {
        self.filter.is_none() && self.fields.iter().any(|(name, _)| name == field)
    }

    /// Whether the migration computes this field.
    pub(super) fn sets(&self, field: &str) -> bool {
        self.fields.iter().any(|(name, term)| name == field && term.is_some())
    }
}

impl ValueWord {
    /// Returns the meaning for rows that one of these versions describes.
    pub fn in_versions(versions: &[&Schema]) -> ValueWord {
        let shapes = versions.iter().flat_map(|schema| schema.shapes());
        let is_object =
            |shape: &Shape| shape.types.contains(&JsonType::Object) || !shape.properties.is_empty();
        match shapes.filter_map(|(_, shape)| shape.properties.get("value")).map(is_object).max() {
            None => ValueWord::Row,
            Some(false) => ValueWord::Field,
            Some(true) => ValueWord::ObjectField,
        }
    }
}

impl Extension for ValueWord {
    fn operand(&mut self, parser: &mut Parser<'_>) -> Result<Option<Expr>, SyntaxError> {
        let is_field = match self {
            ValueWord::Row => false,
            ValueWord::Field => !parser.is_at("value ."),
            ValueWord::ObjectField => true,
        };
        Ok((is_field && !parser.is_at("value (") && parser.accept("value"))
            .then(|| Expr::Field("value".to_owned())))
    }
}

impl<'a> Rewriter<'a> {
    pub fn new(
        migration: &'a Migration,
        schema: &'a Schema,
        mut word: ValueWord,
    ) -> Result<Self, SyntaxError> {
        let mut column_words = BTreeSet::new();
        let mut resolve = |term: &Option<Term>| {
            let parse = |term: &Term| {
                let mut parser = Parser::new(&term.text, Dialect::Sql)?;
                let expr = parser.scalar_with("a migration", &mut word);
                column_words.extend(parser.column_words().iter().cloned());
                expr
            };
            term.as_ref().map(parse).transpose()
        };
        let filter = resolve(&migration.filter)?;
        let fields = migration.fields.iter().map(|(name, term)| resolve(term).map(|expr| (&name[..], expr)));
        let fields = fields.collect::<Result<_, _>>()?;
        Ok(Rewriter { schema, filter, fields, column_words })
    }

    /// Returns the fields that an assignment reads, but none of these versions declares.
    pub fn undeclared_fields(&self, versions: &[&Schema]) -> Vec<FieldPath> {
        let mut paths = Vec::new();
        for (field, expr) in self.fields.iter().filter_map(|(field, expr)| Some((*field, expr.as_ref()?))) {
            let tests_for_null = expr.find(&|part| {
                matches!(
                    part,
                    Expr::Call(Function::Coalesce, _) | Expr::Unary(UnaryOp::IsNull | UnaryOp::IsNotNull, _)
                )
            });
            // `copies = coalesce(copies, 0)` introduces a field.
            paths.extend(
                paths_in(expr).into_iter().filter(|path| tests_for_null.is_none() || path[..] != [field]),
            );
        }
        let is_declared = |path: &FieldPath| {
            let mut shapes = versions.iter().flat_map(|schema| schema.shapes());
            self.schema.graph().is_some() && (path[..] == ["id"] || path[..] == ["label"])
                || shapes.any(|(_, shape)| {
                    path.iter().try_fold(shape, |it, name| it.properties.get(name)).is_some()
                })
        };
        paths.retain(|path| !is_declared(path));
        paths
    }

    /// Returns the new value of a row, or `None` if the row stays as it is.
    pub fn rewrite(&self, row: &StoredRow) -> Result<Option<Bytes>, String> {
        let Some((before, mut document)) = parse_row(self.schema, row) else { return Ok(None) };
        let is_hidden = |name: &&String| self.column_words.iter().any(|word| word.eq_ignore_ascii_case(name));
        if let Value::Object(fields) = &document
            && let Some(field) = fields.keys().find(is_hidden)
        {
            return Err(describe_hidden(field));
        }
        let vertex_id = self.schema.vertex_id(row.key.name());
        if let (Some(id), Value::Object(fields)) = (vertex_id, &mut document) {
            fields.insert("id".to_owned(), Value::from_bytes(id));
        }
        let scope = StoredValue { key: Value::from_bytes(row.key.name()), document };
        let is_selected = self.filter.as_ref().map_or(Ok(true), |filter| filter.is_true(&scope));
        if !is_selected.map_err(|error| error.to_string())? {
            return Ok(None);
        }
        let mut changed = Vec::new();
        for (field, expr) in &self.fields {
            let value = expr.as_ref().map(|expr| expr.evaluate(&scope)).transpose();
            // A vertex stores no null.
            let value =
                value.map_err(|error| error.to_string())?.filter(|it| vertex_id.is_none() || !it.is_null());
            let old = text_of(before, field);
            // A parsed number may be rounded, so a copy of a field uses its text.
            let copied = match (expr, &value) {
                (Some(Expr::Field(source)), Some(_)) if vertex_id.is_none() || source != "id" => {
                    text_of(before, source)
                }
                _ => None,
            };
            let is_unchanged = match &copied {
                Some(_) => copied == old,
                None => value.as_deref() == scope.document.get(field).filter(|_| old.is_some()),
            };
            let is_null = value.as_deref().is_none_or(Value::is_null);
            let is_kept =
                |expr: &Expr| old.is_some() && self.is_migrated(field, expr, is_null, &scope.document);
            if is_unchanged || expr.as_ref().is_some_and(is_kept) {
                continue;
            }
            if vertex_id.is_some() {
                check_property(field, value.as_deref())?;
            }
            changed.push((*field, copied.or_else(|| value.map(|value| value.to_string()))));
        }
        if changed.is_empty() {
            return Ok(None);
        }
        self.expressions().try_for_each(|expr| expr.check_operands(&scope))?;
        let after = replace_fields(before, &changed);
        if vertex_id.is_some() && after.len() > VERTEX_MAX_BYTES {
            return Err(format!(
                "the vertex would have {} bytes; the maximum is {VERTEX_MAX_BYTES}",
                after.len()
            ));
        }
        Ok(Some(after))
    }

    fn expressions(&self) -> impl Iterator<Item = &Expr> {
        self.fields.iter().filter_map(|(_, expr)| expr.as_ref())
    }

    /// Whether a field that a row has is the result of its assignment, as `mail` is for `mail = email` in a row without
    /// `email`. A field that the migration reads, as in a swap, belongs to the old form too.
    fn is_migrated(&self, field: &str, expr: &Expr, yields_null: bool, row: &Value) -> bool {
        let sources = paths_in(expr);
        let is_unset =
            |path: &FieldPath| self.fields.iter().any(|(name, it)| *name == path[0] && it.is_none());
        !sources.is_empty()
            && sources.iter().all(|path| row.get(&path[0]).is_none())
            && (yields_null || sources.iter().any(is_unset))
            && self.expressions().flat_map(paths_in).all(|path| path[0] != field)
    }

    /// Whether a row that a client has written under the new version of the schema is in the new form. `earlier` is its
    /// value from before that version.
    ///
    /// The new version may also accept the old form. A row is still in that form if the client has changed none of the
    /// migration's fields, or if it has a field to remove and none to set.
    pub fn is_in_new_form(&self, row: &StoredRow, earlier: Option<&[u8]>) -> bool {
        let Some((_, now)) = parse_row(self.schema, row) else { return false };
        let earlier = earlier.and_then(|earlier| Schema::parse_document(earlier).ok());
        let is_touched =
            earlier.is_none_or(|it| self.fields.iter().any(|(name, _)| it.get(name) != now.get(name)));
        let has =
            |is_set| self.fields.iter().any(|(name, it)| it.is_some() == is_set && now.get(name).is_some());
        is_touched && (has(true) || !has(false)) && self.schema.validate(&now).is_ok()
    }
}

/// Returns the text and the fields of a plain row or a vertex.
pub(super) fn parse_row<'r>(schema: &Schema, row: &'r StoredRow) -> Option<(&'r Bytes, Value)> {
    let is_document = row.kind == RowKind::Value && schema.role(row.key.name()) == RowRole::Document;
    let text = row.value.as_ref().filter(|_| is_document)?;
    Some((text, Schema::parse_document(text).ok()?))
}

/// Applies the rules for the properties of a vertex to a changed field. `None` removes the field.
fn check_property(field: &str, value: Option<&Value>) -> Result<(), String> {
    fn depth(value: &Value) -> usize {
        match value {
            Value::List(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
            Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
            _ => 0,
        }
    }
    match (field, value) {
        ("label", _) => Err("a migration cannot change the label of a vertex".to_owned()),
        (_, Some(value)) if value.any(Value::is_big_int) => {
            Err(format!("the property `{field}` does not fit in a signed 64-bit integer"))
        }
        ("id", Some(_)) => Err("a vertex cannot have a property named `id`".to_owned()),
        (_, Some(value)) if depth(value) > PROPERTY_NESTING_MAX => {
            Err(format!("the property `{field}` is nested more than {PROPERTY_NESTING_MAX} levels deep"))
        }
        _ => Ok(()),
    }
}

/// Returns the fields that an expression reads.
fn paths_in(expr: &Expr) -> Vec<FieldPath> {
    fn path_of(expr: &Expr) -> Option<FieldPath> {
        let (mut path, name) = match expr {
            Expr::Document => return Some(Vec::new()),
            Expr::Field(name) => (Vec::new(), &name[..]),
            Expr::Member(object, name) => (path_of(object)?, &name[..]),
            Expr::Binary(BinaryOp::Index, object, index) => {
                let Expr::Literal(name) = &**index else { return None };
                (path_of(object)?, name.as_text()?)
            }
            _ => return None,
        };
        path.push(name.to_owned());
        Some(path)
    }
    match path_of(expr).filter(|path| !path.is_empty()) {
        Some(path) => vec![path],
        None => expr.children().into_iter().flat_map(paths_in).collect(),
    }
}

/// Returns the JSON text of a field of an object.
fn text_of(object: &[u8], field: &str) -> Option<String> {
    let mut found = None;
    json::for_each_field(object, |name, text| {
        if name == field {
            found = Some(text);
        }
    });
    found.map(str::to_owned)
}

/// Replaces, appends or removes fields of a JSON object. `changed` has the JSON text of each new value.
fn replace_fields(object: &[u8], changed: &[(&str, Option<String>)]) -> Bytes {
    let (mut text, mut appended) = (String::new(), changed.to_vec());
    let mut push = |name: &str, value: Option<&str>| {
        if let Some(value) = value {
            let _ = write!(text, "{}{}:{value}", if text.is_empty() { "" } else { "," }, Value::from(name));
        }
    };
    json::for_each_field(object, |name, old| {
        appended.retain(|(field, _)| *field != name);
        push(
            name,
            changed.iter().find(|(field, _)| *field == name).map_or(Some(old), |(_, new)| new.as_deref()),
        );
    });
    appended.iter().for_each(|(name, value)| push(name, value.as_deref()));
    format!("{{{text}}}").into()
}

#[cfg(test)]
mod tests {
    use nodenomad_model::clock::time::Timestamp;

    use super::*;

    const PLAIN: &str = r#"{"title": "t", "x-prefix": "/"}"#;

    fn set(assignments: &str) -> Migration {
        Migration::default().set(assignments).unwrap()
    }

    /// Returns the new value, `unchanged`, or the error.
    fn rewrite(schema: &str, migration: &Migration, value: &str) -> String {
        let schema = Schema::parse(schema).unwrap();
        let key = Key::from_name(if schema.graph().is_some() { b"/g/Vann\0\x01" } else { b"/1" }).unwrap();
        let value = Some(value.to_owned().into());
        let row = StoredRow { key, value, stamp: Timestamp(1), expires_at_ms: None, kind: RowKind::Value };
        match Rewriter::new(migration, &schema, ValueWord::in_versions(&[&schema])).unwrap().rewrite(&row) {
            Ok(after) => String::from_utf8(after.unwrap_or("unchanged".into()).into()).unwrap(),
            Err(problem) => problem,
        }
    }

    #[test]
    fn fields_that_are_not_named_keep_their_text() {
        let migration = set("b = a, a = b, c = key").unset("x").filter("a < 5").unwrap();
        let rewrite = |value| rewrite(PLAIN, &migration, value);
        let after = rewrite(r#"{"z": 18446744073709551617.10, "x": 0, "b": "\"", "a": 1}"#);
        assert_eq!(after, r#"{"z":18446744073709551617.10,"b":1,"a":"\"","c":"/1"}"#);
        let copied = rewrite(r#"{"a": 1.10, "b": [18446744073709551615]}"#);
        assert_eq!(copied, r#"{"a":[18446744073709551615],"b":1.10,"c":"/1"}"#);
        assert_eq!([r#"{"a": 5}"#, r#"{"a": 1, "b": 1, "c": "/1"}"#, "text"].map(rewrite), ["unchanged"; 3]);
        assert!(
            Migration::default().set("a = 1, a = 2").is_err() && Migration::default().set("a = 1 b").is_err()
        );
    }

    #[test]
    fn a_row_in_the_new_form_keeps_its_value() {
        let row = r#"{"mail":"new"}"#;
        for migration in [set("mail = email"), set("mail = coalesce(lower(email), '')").unset("email")] {
            assert_eq!(rewrite(PLAIN, &migration, row), "unchanged");
            assert!(rewrite(PLAIN, &migration, r#"{"mail":"a","email":"b"}"#).contains(r#""mail":"b""#));
        }
        assert_eq!(rewrite(PLAIN, &set("mail = NULL"), row), r#"{"mail":null}"#);
        assert_eq!(rewrite(PLAIN, &set("mail = email IS NULL"), row), r#"{"mail":true}"#);
        assert_eq!(rewrite(PLAIN, &set("mail = email, email = mail"), row), r#"{"mail":null,"email":"new"}"#);
    }

    #[test]
    fn long_integers_are_not_rounded_and_fields_are_not_hidden() {
        let result = |migration| rewrite(PLAIN, &migration, r#"{"Value":12345678901234567891}"#);
        assert_eq!(result(set(r#"Value = CAST("Value" AS TEXT)"#)), r#"{"Value":"12345678901234567891"}"#);
        assert_eq!(result(set(r#"Value = "Value" + 1"#)), "numeric overflow in +");
        assert!(result(set("n = 1").filter("Value > 5").unwrap()).contains("is ambiguous"));
        assert!(result(set("n = typeof(value())")).ends_with(r#""n":"object"}"#));
    }

    #[test]
    fn only_a_missing_operand_yields_null() {
        let row = r#"{"t":"1,50","n":2,"l":[1],"o":{}}"#;
        let result = |expr: &str| rewrite(PLAIN, &set(&format!("x = {expr}")), row);
        assert_eq!(result("CAST(t AS REAL)"), r#"`toFloat(t)` has no value for the text "1,50""#);
        for expr in
            ["t * 2", "lower(n)", "n / 0", "-t", "t.a", "t[0]", "l || 'a'", "coalesce(abs(t), 0)", "[t > 1]"]
        {
            assert!(result(expr).contains("has no value for"), "{expr}: {}", result(expr));
        }
        for expr in ["n AND true", "CASE WHEN n THEN 1 ELSE 0 END"] {
            assert!(result(expr).contains("not a boolean"), "{expr}: {}", result(expr));
        }
        for (expr, expected) in [
            ("absent * 2", "null"),
            ("o.a", "null"),
            ("l[5]", "null"),
            ("n / nullif(n, 2)", "null"),
            ("n IN (1, NULL)", "null"),
            ("coalesce(n, abs(t))", "2"),
            ("typeof(t) = 'integer' AND t > 1", "false"),
            ("CASE typeof(n) WHEN 'text' THEN lower(n) ELSE n END", "2"),
        ] {
            assert!(result(expr).ends_with(&format!(r#""x":{expected}}}"#)), "{expr}: {}", result(expr));
        }
        let tolerant = set("t = CAST(t AS REAL)").filter("CAST(t AS REAL) IS NOT NULL").unwrap();
        assert_eq!(rewrite(PLAIN, &tolerant, row), "unchanged");
    }

    #[test]
    fn a_declared_field_named_value_hides_the_column() {
        let declaring =
            |kind: &str| PLAIN.replace('}', &format!(r#", "properties": {{"value": {{"type": {kind}}}}}}}"#));
        let number = declaring(r#"["number", "null"]"#);
        for assignment in ["value = value * 100", "value = value.value * 100", r#"value = "value" * 100"#] {
            let migration = set(assignment).filter("value > 1").unwrap();
            assert_eq!(rewrite(&number, &migration, r#"{"value":1.5}"#), r#"{"value":150.0}"#);
        }
        let nested = rewrite(&declaring(r#""object""#), &set("a = value.a"), r#"{"value":{"a":1}}"#);
        assert_eq!(nested, r#"{"value":{"a":1},"a":1}"#);
        assert_eq!(rewrite(PLAIN, &set("old = value"), r#"{"a":1}"#), r#"{"a":1,"old":{"a":1}}"#);
        for migration in [set("a = value").unset("value"), set("key = upper(key)")] {
            assert!(rewrite(PLAIN, &migration, r#"{"key":"k","value":1}"#).contains("is ambiguous"));
        }
    }

    #[test]
    fn vertices_keep_their_rules() {
        let graph = r#"{"title": "g", "x-prefix": "/g/", "x-graph": {}}"#;
        let result = |migration: Migration| rewrite(graph, &migration, r#"{"a":1,"label":"p"}"#);
        let slug = set("slug = id, a = NULL, b = NULL").filter("id = 'ann'").unwrap();
        assert_eq!(result(slug), r#"{"label":"p","slug":"ann"}"#);
        assert_eq!(result(Migration::default().unset("id")), "unchanged");
        assert_eq!(rewrite(graph, &set("slug = id").unset("id"), r#"{"id":7}"#), r#"{"slug":"ann"}"#);
        assert!(result(set("slug = id, id = 7")).contains("named `id`"));
        assert!(result(set("id = id")).contains("named `id`"));
        assert!(result(set("label = NULL")).contains("cannot change the label"));
        let deep =
            format!(r#"{{"a":{}{}}}"#, "[".repeat(PROPERTY_NESTING_MAX), "]".repeat(PROPERTY_NESTING_MAX));
        assert!(rewrite(graph, &set("a = [a]"), &deep).contains("is nested more than"));
        let large = format!(r#"{{"a":"{}"}}"#, "x".repeat(VERTEX_MAX_BYTES / 2));
        assert!(rewrite(graph, &set("b = a"), &large).contains("the maximum is"));
    }
}
