//! The queries that a view can maintain, and the keys and values of its rows.

use nodenomad_model::data::key::{Key, VALUE_MAX_BYTES};
use nodenomad_query::{
    Accumulator, Aggregate, AggregateKind, Builtin, Dialect, EvalError, Expr, Grouping, Output, Parameters,
    Parser, Program, SyntaxError, Value, WorkBudget, json,
};

use crate::compile::Query;
use crate::select::{self, Source};

/// A longer name of a row is cut, and gets a hash of the whole name.
const ROW_NAME_MAX_BYTES: usize = 1024;

/// A query whose result can be updated from the old and new values of the changed keys alone.
#[derive(Clone, Debug)]
pub struct ViewQuery {
    pub(super) text: String,
    pub(super) query: Query,
    /// The query's grouping, with a final `count(*)` that shows when a group has become empty.
    pub(super) grouping: Grouping,
    source: Source,
}

impl ViewQuery {
    /// Parses a statement, and checks that a view can maintain it.
    pub fn parse(text: &str) -> Result<ViewQuery, SyntaxError> {
        let query = Query::parse(text, &Parameters::new())?;
        // This parser has no clock, so it refuses `now()`, which would change the rows without any write.
        let mut parser = Parser::new(text, Dialect::Sql)?;
        let select = select::parse(&mut parser)?;
        let cannot_subtract = |expr: &Expr| match expr {
            Expr::Aggregate(it) => {
                it.distinct
                    || !matches!(it.kind, AggregateKind::Count | AggregateKind::Sum | AggregateKind::Avg)
            }
            _ => Builtin::GroupConcat.is(expr),
        };
        for term in select.columns.iter().map(|column| &column.term) {
            if let Some(aggregate) = term.expr.find(&cannot_subtract) {
                let name = match aggregate {
                    Expr::Builtin(builtin, _) => builtin.name().to_owned(),
                    other => other.to_string(),
                };
                let error =
                    SyntaxError::new(text, term.span.clone(), format!("a view cannot maintain {name}"));
                return Err(error.with_hint("a view supports count, sum and avg, without DISTINCT"));
            }
        }
        let clauses = [
            ("EXPLAIN", select.is_explain),
            ("DISTINCT", select.is_distinct),
            ("AS OF", select.as_of.is_some()),
            ("HAVING", select.having.is_some()),
            ("ORDER BY", !select.order_by.is_empty()),
            ("LIMIT", select.limit.is_some()),
            ("OFFSET", select.offset.is_some()),
        ];
        if let Some((clause, _)) = clauses.into_iter().find(|(_, is_present)| *is_present) {
            let mut parser = Parser::new(text, Dialect::Sql)?;
            while !parser.is_at(clause) && !parser.is_at_end() {
                parser.advance();
            }
            let error = parser.error(format!("a view cannot have {clause}"));
            return Err(error.with_hint("use it in the queries that read the view's rows"));
        }
        let Some(mut grouping) = query.grouping().cloned() else {
            let error = SyntaxError::new(
                text,
                select.columns[0].term.span.clone(),
                "a view needs an aggregate or GROUP BY",
            );
            return Err(error.with_hint("SELECT city, count(*) AS users FROM '/user/' GROUP BY city"));
        };
        grouping.aggregates.push(Aggregate::COUNT_ROWS);
        Ok(ViewQuery { text: text.to_owned(), query, grouping, source: select.source })
    }

    /// Replaces the schema's name after `FROM` by its prefix, so that the view does not depend on the schema.
    pub(super) fn with_prefix(&self, prefix: &str) -> Result<ViewQuery, SyntaxError> {
        let Source { span, alias, .. } = &self.source;
        let name = if alias.is_none() { format!(" AS {}", &self.text[span.clone()]) } else { String::new() };
        let mut text = self.text.clone();
        text.replace_range(span.clone(), &format!("{}{name}", Expr::literal(prefix)));
        ViewQuery::parse(&text)
    }

    /// What the shards run.
    pub(super) fn program(&self) -> Program {
        Program { filter: self.query.program.filter.clone(), output: Output::Groups(self.grouping.clone()) }
    }

    /// Whether a group has a row. Without `GROUP BY`, the only group has a row even if it is empty.
    pub(super) fn has_row(&self, group: &[Accumulator]) -> bool {
        let count = group.last().and_then(|count| count.clone().finish(AggregateKind::Count).ok());
        self.grouping.by.is_empty() || count != Some(Value::Int(0))
    }

    /// Returns a group's row: a JSON object with the columns in their order.
    pub(super) fn row_value(
        &self,
        keys: &[Value],
        group: &[Accumulator],
        budget: &mut WorkBudget,
    ) -> Result<String, EvalError> {
        let slots = self.grouping.finish(keys.to_vec(), group.to_vec())?;
        let (mut fields, mut bytes) = (Vec::new(), 0);
        for (name, output) in self.query.columns.iter().zip(&self.query.group_outputs) {
            let field = format!("{}:{}", Value::from(name.as_str()), output.evaluate_within(&slots, budget)?);
            bytes += field.len();
            if bytes > VALUE_MAX_BYTES {
                return Err(EvalError::TooLarge("a result row"));
            }
            fields.push(field);
        }
        Ok(format!("{{{}}}", fields.join(",")))
    }
}

/// Returns the key of a group's row: the target, and the group's keys joined by `/`. Text is written as it is, unless
/// it could then be confused with other keys. All other values are written as JSON.
pub(super) fn row_key(target: &str, keys: &[Value]) -> Key {
    let is_plain = |text: &str| {
        !text.is_empty()
            && !text.starts_with(['"', '[', '{'])
            && !text.contains(|c: char| c == '/' || c.is_control())
            && json::parse_text(text) == Ok(None)
    };
    let part = |key: &Value| match key {
        Value::Text(text) if is_plain(text) => text.clone(),
        // Their JSON alone would be that of an object.
        Value::Bytes(_) => format!("\"\"{key}"),
        _ => key.to_string(),
    };
    let mut name = if keys.is_empty() {
        "total".to_owned()
    } else {
        keys.iter().map(part).collect::<Vec<_>>().join("/")
    };
    if name.len() > ROW_NAME_MAX_BYTES {
        name = format!(
            "{}#{}",
            &name[..name.floor_char_boundary(ROW_NAME_MAX_BYTES)],
            blake3::hash(name.as_bytes())
        );
    }
    Key::FIRST_USER.sibling(format!("{target}{name}").as_bytes())
}
