//! Derives the warnings of a query from its text, its schema and what the shards have observed.
//!
//! A correct query must not get a warning. A field that no row had is therefore reported only if the schema does not
//! declare it, and either the query has read its whole prefix or the rows have a field of almost the same name. A
//! prefix without rows is reported only if the user can see neither a schema nor a view for it.

use std::collections::BTreeSet;
use std::sync::PoisonError;

use nodenomad_client::data::index_reader::intervals_of;
use nodenomad_client::schema::{JsonType, Shape};
use nodenomad_model::wording::counted;
use nodenomad_net::wire::{ViewList, ViewRequest, admin_request, view_request};
use nodenomad_query::{
    BinaryOp, Expr, Function, Observations, Path, UnaryOp, Value, WARNINGS_MAX, Warning, WarningKind,
    nearest, nearest_within, path_of, paths_in, quoted, type_in_words,
};

use super::compile::Query;
use super::index_lookup::{Access, SCHEMA_TIMEOUT};
use super::key_ranges::with_prefix;
use super::plan::Plan;

/// What is known about a query that has run.
struct Evidence<'a> {
    query: &'a Query,
    observed: &'a Observations,
    /// The fields that the query reads and that no row is known to have.
    unconfirmed: &'a BTreeSet<Path>,
    /// The shape that the schema gives the rows.
    shape: Option<&'a Shape>,
    /// Whether the query has read every row under its prefix.
    has_read_all: bool,
    /// The message and the hint of a type mismatch on the groups.
    on_groups: Option<&'a (String, &'static str)>,
}

/// Returns the warnings of a plan that has run. `has_finished` is false if a `LIMIT` has stopped its scan.
pub(super) async fn diagnose(
    plan: &Plan,
    has_finished: bool,
    read_rows: u64,
    on_groups: Option<&(String, &'static str)>,
) -> Vec<Warning> {
    let query = &plan.query;
    let observed = plan.observed.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let unconfirmed =
        if observed.rows == 0 { paths_in(query.program.exprs()) } else { observed.missing.clone() };
    let has_read_all = has_finished
        && matches!(plan.access, Access::Scan)
        && query.ranges == [with_prefix(query.prefix.as_bytes())];
    let is_empty = has_read_all && read_rows == 0 && !query.is_explain && !query.prefix.is_empty();
    // Most queries find all their fields, and need no request for the schema.
    let mut response = None;
    if is_empty || !unconfirmed.is_empty() {
        let client = plan.client.with_timeout(SCHEMA_TIMEOUT);
        response = client.schema_of(query.prefix.as_bytes()).await.ok();
    }
    let is_unknown_prefix = is_empty && matches!(response, Some(None)) && is_outside_views(plan).await;
    let schema = response.flatten();
    let rows_schema = schema.as_ref().filter(|stored| stored.schema.graph().is_none());
    let shape = rows_schema.and_then(|stored| stored.schema.shapes().pop()).map(|(_, shape)| shape);
    let mut warnings = Vec::from_iter(is_unknown_prefix.then(|| empty_prefix(&query.prefix)));
    let evidence =
        Evidence { query, observed: &observed, unconfirmed: &unconfirmed, shape, has_read_all, on_groups };
    warnings.extend(evidence.warnings());
    warnings.truncate(WARNINGS_MAX);
    warnings
}

/// Whether the prefix is known not to be in the target of a view. The cluster lists only views that the user can see.
async fn is_outside_views(plan: &Plan) -> bool {
    let client = plan.client.with_timeout(SCHEMA_TIMEOUT);
    let list = ViewRequest { body: Some(view_request::Body::List(ViewList {})) };
    let reply = Box::pin(client.admin(admin_request::Body::View(list))).await;
    reply.is_ok_and(|reply| {
        !reply.views.iter().any(|view| plan.query.prefix.starts_with(view.target.as_str()))
    })
}

fn empty_prefix(prefix: &str) -> Warning {
    let message = format!("no row has the prefix {}", Expr::literal(prefix));
    Warning::new(WarningKind::EmptyPrefix, message, Some("check its spelling, case and slashes".to_owned()))
}

fn shape_at<'a>(shape: Option<&'a Shape>, path: &[String]) -> Option<&'a Shape> {
    path.iter().try_fold(shape?, |shape, name| shape.properties.get(name))
}

/// Formats a path as a query writes it.
fn written(path: &[String]) -> String {
    path.iter().map(|name| Expr::Field(name.clone()).to_string()).collect::<Vec<_>>().join(".")
}

/// Whether the expression reads a field outside of the tests that expect it to be missing.
fn relies_on(expr: &Expr, path: &[String]) -> bool {
    match expr {
        Expr::Unary(UnaryOp::IsNull | UnaryOp::IsNotNull, _)
        | Expr::Binary(BinaryOp::Same, ..)
        | Expr::Call(Function::Coalesce | Function::TypeOf, _) => false,
        _ => {
            path_of(expr).is_some_and(|own| own == path)
                || expr.children().into_iter().any(|child| relies_on(child, path))
        }
    }
}

impl Evidence<'_> {
    fn warnings(&self) -> Vec<Warning> {
        // Only the first wrong name of a path is reported.
        let is_known =
            |path: &[String]| !self.unconfirmed.contains(path) || shape_at(self.shape, path).is_some();
        let outermost = self.unconfirmed.iter().filter(|path| is_known(&path[..path.len() - 1]));
        let mut warnings: Vec<Warning> = outermost.filter_map(|path| self.unknown(path)).collect();
        let conditions = self.query.program.filter.iter().flat_map(Expr::conjuncts);
        warnings.extend(conditions.filter_map(|condition| self.never_true(condition)));
        warnings.extend(self.key_outside_prefix());
        let mismatch =
            |message, hint: &str| Warning::new(WarningKind::TypeMismatch, message, Some(hint.to_owned()));
        for ((message, hint), rows) in &self.observed.mismatches {
            warnings.push(mismatch(format!("in {}, {message}", counted(*rows, "row", "rows")), hint));
        }
        warnings.extend(self.on_groups.map(|(message, hint)| mismatch(message.clone(), hint)));
        warnings
    }

    /// The names within `parent` that the schema declares or that rows had.
    fn names_in(&self, parent: &[String]) -> Vec<&str> {
        let declared = shape_at(self.shape, parent).into_iter().flat_map(|shape| shape.properties.keys());
        let present = self.observed.present.iter().filter_map(|path| path.split_last());
        declared
            .chain(present.filter(|(_, own)| *own == parent).map(|(name, _)| name))
            .map(String::as_str)
            .collect()
    }

    fn unknown(&self, path: &[String]) -> Option<Warning> {
        let (name, parent) = path.split_last()?;
        let container = shape_at(self.shape, parent);
        if container.is_some_and(|shape| shape.properties.contains_key(name)) {
            return None;
        }
        let names = self.names_in(parent);
        // In `lower(city) AS city`, the alias is no alternative to the field.
        let aliases =
            self.query.written.aliases.iter().filter(|(_, reads)| parent.is_empty() && !reads.contains(path));
        let aliases: Vec<&str> = aliases.map(|(alias, _)| alias.as_str()).collect();
        let candidates = || names.iter().chain(&aliases).copied();
        let is_alias = aliases.contains(&name.as_str());
        let is_misspelled = nearest_within(name, candidates(), 1).is_some();
        let is_needed = self.query.program.exprs().into_iter().any(|expr| relies_on(expr, path));
        let field = written(path);
        let message = match self.observed.rows {
            _ if container.is_some_and(|shape| shape.is_closed) => format!("the schema has no field {field}"),
            0 if is_misspelled && container.is_some() => {
                format!("the schema does not declare the field {field}")
            }
            1.. if self.has_read_all && (is_needed || is_misspelled) => {
                format!("no row has the field {field}")
            }
            1.. if is_misspelled || is_alias && is_needed => {
                format!("no row that was read has the field {field}")
            }
            _ => return None,
        };
        let qualified = self.unconfirmed.iter().find_map(|other| match other.as_slice() {
            [table, inner] if parent.is_empty() && table == name && names.contains(&inner.as_str()) => {
                Some(inner)
            }
            _ => None,
        });
        let hint = if let Some(inner) = qualified {
            Some(format!("write {inner}, or add the alias {name} after the prefix in FROM"))
        } else if is_alias {
            Some(format!("{field} is a result column; repeat its expression, or use HAVING for an aggregate"))
        } else if let Some(near) = nearest(name, candidates()) {
            Some(format!("did you mean {}?", written(&[parent, &[near.to_owned()][..]].concat())))
        } else {
            let is_quoted = parent.is_empty() && self.query.written.quoted.contains(name);
            is_quoted
                .then(|| format!("double quotes name a field; for text, write {}", Expr::literal(&name[..])))
        };
        Some(Warning::new(WarningKind::UnknownField, message, hint))
    }

    fn never_true(&self, condition: &Expr) -> Option<Warning> {
        use BinaryOp::{Equal, Greater, GreaterOrEqual, In, Less, LessOrEqual, NotEqual};
        let is_null = |expr: &Expr| matches!(expr, Expr::Literal(Value::Null));
        let never = |hint: String| {
            let message = format!("{} is never true", quoted(condition));
            Some(Warning::new(WarningKind::NeverTrue, message, Some(hint)))
        };
        match condition {
            Expr::Binary(Equal | NotEqual | Less | LessOrEqual | Greater | GreaterOrEqual, left, right)
                if is_null(left) || is_null(right) =>
            {
                return never("test for null with IS NULL or IS NOT NULL".to_owned());
            }
            Expr::Unary(UnaryOp::Not, test) => {
                let Expr::Binary(In, _, list) = &**test else { return None };
                let has_null =
                    matches!(list.constant(), Some(Value::List(items)) if items.contains(&Value::Null));
                return if has_null { never("remove the null from the list".to_owned()) } else { None };
            }
            Expr::Call(Function::Between, operands) => {
                if let [_, low, high] = operands.as_slice()
                    && let Some((low, high)) = low.constant().zip(high.constant())
                    && low.compare(&high).is_some_and(|order| order.is_gt())
                {
                    return never("write the lower bound first".to_owned());
                }
            }
            _ => {}
        }
        // An index finds no row for a constant of the wrong type, so the shards cannot report it.
        let (subject, _) = intervals_of(condition).filter(|_| self.observed.rows == 0)?;
        let shape = shape_at(self.shape, &path_of(subject)?)?;
        let constants = condition.children().into_iter().filter_map(Expr::constant);
        let constants: Vec<Value> = constants
            .flat_map(|value| match value {
                Value::List(items) if matches!(condition, Expr::Binary(In, ..)) => items,
                value => vec![value],
            })
            .collect();
        let first =
            constants.first().filter(|_| !constants.iter().any(|value| is_comparable(shape, value)))?;
        never(format!(
            "the schema declares {subject} as {}, but the constant is {}",
            shape.type_names(),
            type_in_words(first)
        ))
    }

    /// Finds `key = 'a'` under the prefix `/user/`.
    fn key_outside_prefix(&self) -> Option<Warning> {
        let prefix = &self.query.prefix;
        let is_outside = |key: &Value| key.as_text().is_some_and(|key| !key.starts_with(prefix.as_str()));
        let mut conditions = self.query.program.filter.iter().flat_map(Expr::conjuncts);
        let condition = conditions.find(|condition| match condition {
            Expr::Binary(BinaryOp::Equal, left, right) => {
                matches!(**left, Expr::Key) && right.constant().is_some_and(|key| is_outside(&key))
            }
            _ => false,
        })?;
        let hint = format!("key is the whole key, which starts with {prefix}");
        Some(Warning::new(WarningKind::NeverTrue, format!("{} is never true", quoted(condition)), Some(hint)))
    }
}

/// Whether a value of this shape can have the type of the constant.
fn is_comparable(shape: &Shape, constant: &Value) -> bool {
    shape.allows(match constant {
        Value::Null => return true,
        Value::Bool(_) => JsonType::Boolean,
        Value::Int(_) | Value::BigInt(_) | Value::Float(_) => JsonType::Integer,
        Value::Text(_) | Value::Bytes(_) => JsonType::String,
        Value::List(_) => JsonType::Array,
        Value::Object(_) => JsonType::Object,
    })
}
