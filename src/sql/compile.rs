//! Resolves the names in a statement, and divides its work between the shards and the client.
//!
//! A result row is computed with its sort keys appended, and they are removed after sorting. Without grouping, the
//! shards compute these rows. With grouping, they compute partial groups, and the client computes the rows from the
//! merged groups.

use std::collections::BTreeSet;

use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_query::{Dialect, Expr, Grouping, Output, Parameters, Parser, Program, SyntaxError};

use super::key_ranges;
use super::select::{self, AsOf, Column, Direction, Naming, Select, Term};
use super::written::Written;

/// Maximum total memory of the expressions that replace aliases and column numbers, in bytes.
const EXPANSION_MAX_BYTES: usize = 4 << 20;

/// A parsed `SELECT` statement. It can be run any number of times.
#[derive(Clone, Debug)]
pub struct Query {
    pub(super) is_explain: bool,
    pub(super) columns: Vec<String>,
    /// The position of `value.*`, until the query is planned.
    pub(super) all_fields: Option<usize>,
    pub(super) prefix: String,
    /// The schema that `FROM` names. Until the query is planned, its prefix is empty.
    pub(super) schema: Option<String>,
    pub(super) written: Written,
    pub(super) ranges: Vec<KeyRange>,
    pub(super) as_of: Option<AsOf>,
    /// What the shards run.
    pub(super) program: Program,
    /// For a grouped query, the expressions that compute a row from the slots of a group.
    pub(super) group_outputs: Vec<Expr>,
    pub(super) having: Option<Expr>,
    /// Whether equal rows must be removed after grouping.
    pub(super) deduplicates: bool,
    pub(super) order: Order,
    pub(super) limit: Option<u64>,
    pub(super) offset: u64,
}

/// The order of the result.
#[derive(Clone, Debug)]
pub(super) enum Order {
    Unspecified,
    /// The order in which the shards store the rows, so nothing is sorted.
    Key {
        descending: bool,
    },
    /// For each sort key, its position in the row, its text and its direction.
    Sorted(Vec<(usize, String, Direction)>),
}

/// Replaces references to result columns by their expressions.
struct Resolver<'a> {
    text: &'a str,
    columns: &'a [Column],
    expanded_bytes: usize,
}

impl Query {
    /// Parses a statement. Each `$name` in it stands for the value of that parameter.
    pub fn parse(text: &str, parameters: &Parameters) -> Result<Query, SyntaxError> {
        let mut parser = Parser::new(text, Dialect::Sql)?.with_parameters(parameters).with_clock();
        let mut select = select::parse(&mut parser)?;
        // After `AS Value`, `ORDER BY Value` means that column, although it is parsed as the built-in one.
        for (term, _) in
            select.order_by.iter_mut().filter(|(it, _)| matches!(it.expr, Expr::Key | Expr::Document))
        {
            let name = &text[term.span.clone()];
            if select.columns.iter().any(|column| column.has_alias() && column.name == name) {
                term.expr = Expr::Field(name.to_owned());
            }
        }
        let written = Written::new(&select, &mut parser);
        compile(text, select, written)
    }

    /// The names of the result's columns. `value.*` is one name here, and is expanded in [`Rows`](crate::Rows).
    pub fn columns(&self) -> &[String] {
        &self.columns
    }

    /// The key prefix after `FROM`. It is empty if `FROM` names a schema.
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Whether the statement starts with `EXPLAIN`. Its result is then the steps of its plan.
    pub fn is_explain(&self) -> bool {
        self.is_explain
    }

    /// Returns the statement with `EXPLAIN` in front of it.
    pub fn explained(self) -> Query {
        Query { is_explain: true, ..self }
    }

    /// Restricts the statement to the keys after this one. Unlike the condition `key > $after`, this also works among
    /// keys that are not UTF-8.
    pub fn after(mut self, key: &Key) -> Query {
        self.restrict(&KeyRange::new(key.successor(), None));
        self
    }

    pub(super) fn restrict(&mut self, keys: &KeyRange) {
        self.ranges.iter_mut().for_each(|range| *range = range.intersection(keys));
        self.ranges.retain(|range| !range.is_empty());
    }

    /// The expressions that the shards and the client evaluate.
    pub(super) fn exprs(&self) -> Vec<&Expr> {
        self.program.exprs().into_iter().chain(&self.group_outputs).chain(&self.having).collect()
    }

    /// Estimates the bytes of memory that the statement's expressions and key ranges occupy.
    pub fn memory_bytes(&self) -> usize {
        let ranges = self.ranges.iter().map(|range| size_of::<KeyRange>() + 2 * range.start.as_bytes().len());
        let on_groups = self.group_outputs.iter().chain(&self.having).map(Expr::size);
        self.program.size() + ranges.chain(on_groups).sum::<usize>()
    }

    pub(super) fn grouping(&self) -> Option<&Grouping> {
        if let Output::Groups(grouping) = &self.program.output { Some(grouping) } else { None }
    }

    /// What each slot of a group stands for.
    pub(super) fn group_slots(&self) -> Vec<Expr> {
        let Some(grouping) = self.grouping() else { return Vec::new() };
        let aggregates = grouping.aggregates.iter().map(|it| Expr::Aggregate(Box::new(it.clone())));
        grouping.by.iter().cloned().chain(aggregates).collect()
    }

    /// The number of rows, including the skipped ones, after which the result ends.
    pub(super) fn rows_needed(&self) -> Option<u64> {
        self.limit.map(|limit| limit.saturating_add(self.offset))
    }
}

fn compile(text: &str, select: Select, written: Written) -> Result<Query, SyntaxError> {
    let mut resolver = Resolver { text, columns: &select.columns, expanded_bytes: 0 };
    resolver.check_names()?;
    let mut group_by = Vec::new();
    for term in &select.group_by {
        let key = resolver.reference(term)?.expr;
        if key.has_aggregate() {
            return Err(resolver.error(term, "GROUP BY cannot refer to an aggregate".to_owned()));
        }
        group_by.push(key);
    }
    let having = select.having.as_ref().map(|term| resolver.expand(term)).transpose()?;

    let mut outputs: Vec<Term> = select.columns.iter().map(|column| column.term.clone()).collect();
    let mut texts: Vec<String> = outputs.iter().map(|output| output.expr.to_string()).collect();
    let all_fields = select.columns.iter().position(|column| column.naming == Naming::Fields);
    if let Some(position) = all_fields {
        // This output will be replaced, so no sort key can share it.
        texts[position].clear();
    }
    let mut sort_keys = Vec::new();
    for (term, direction) in &select.order_by {
        let term = resolver.reference(term)?;
        let name = term.expr.to_string();
        let position = texts.iter().position(|text| *text == name).unwrap_or_else(|| {
            texts.push(name.clone());
            outputs.push(term);
            outputs.len() - 1
        });
        sort_keys.push((position, name, *direction));
    }
    if let Some(extra) = outputs.get(select.columns.len()).filter(|_| select.is_distinct) {
        return Err(resolver.error(extra, "with DISTINCT, ORDER BY can use only selected columns".to_owned()));
    }

    let aggregates =
        !group_by.is_empty() || having.is_some() || outputs.iter().any(|it| it.expr.has_aggregate());
    if select.is_distinct && !aggregates {
        group_by = outputs.iter().map(|output| output.expr.clone()).collect();
    }
    let is_grouped = aggregates || select.is_distinct;
    if let Some(position) = all_fields {
        let has_ordinal = select.order_by.iter().any(|(term, _)| term.ordinal > Some(position as u64));
        if is_grouped || has_ordinal {
            let message = "value.* cannot be combined with grouping, DISTINCT or column numbers".to_owned();
            return Err(resolver.error(&outputs[position], message).with_hint("name the fields"));
        }
    }
    let order = match sort_keys.first() {
        None => Order::Unspecified,
        Some((position, _, direction)) if !is_grouped && matches!(outputs[*position].expr, Expr::Key) => {
            outputs.truncate(select.columns.len());
            Order::Key { descending: direction.descending }
        }
        Some(_) => Order::Sorted(sort_keys),
    };
    let (output, group_outputs, having) = if is_grouped {
        let mut grouping = Grouping { by: group_by, aggregates: Vec::new() };
        let mut group_outputs = Vec::new();
        for (position, term) in outputs.into_iter().enumerate() {
            group_outputs.push(resolver.lift(&mut grouping, term, position >= select.columns.len())?);
        }
        let having = having.map(|term| resolver.lift(&mut grouping, term, true)).transpose()?;
        (Output::Groups(grouping), group_outputs, having)
    } else {
        (Output::Rows(outputs.into_iter().map(|output| output.expr).collect()), Vec::new(), None)
    };

    let filter = select.filter.map(|filter| filter.expr);
    Ok(Query {
        is_explain: select.is_explain,
        columns: select.columns.into_iter().map(|column| column.name).collect(),
        all_fields,
        ranges: key_ranges::narrow(&select.source.prefix, filter.as_ref()),
        prefix: select.source.prefix,
        schema: select.source.schema,
        written,
        as_of: select.as_of,
        program: Program { filter, output },
        group_outputs,
        having,
        deduplicates: select.is_distinct && aggregates,
        order,
        limit: select.limit,
        offset: select.offset.unwrap_or(0),
    })
}

pub(super) fn uses_field(expr: &Expr, name: &str) -> bool {
    expr.find(&|expr| matches!(expr, Expr::Field(field) if field == name)).is_some()
}

impl<'a> Resolver<'a> {
    fn error(&self, term: &Term, message: String) -> SyntaxError {
        SyntaxError::new(self.text, term.span.clone(), message)
    }

    /// The columns whose alias can only mean the column. In `lower(city) AS city`, the name is also a field.
    fn unambiguous_aliases(&self) -> impl Iterator<Item = &'a Column> + use<'a> {
        self.columns
            .iter()
            .filter(|column| column.has_alias() && !uses_field(&column.term.expr, &column.name))
    }

    fn check_names(&self) -> Result<(), SyntaxError> {
        let mut names = BTreeSet::new();
        if let Some(Column { name, term, .. }) = self.columns.iter().find(|it| !names.insert(&it.name)) {
            return Err(self
                .error(term, format!("two columns are named {name}"))
                .with_hint("rename one with AS"));
        }
        Ok(())
    }

    /// Resolves a term of `GROUP BY` or `ORDER BY`, which can be the number or the name of a column.
    fn reference(&mut self, term: &Term) -> Result<Term, SyntaxError> {
        let columns = self.columns;
        let column = match (term.ordinal, &term.expr) {
            (Some(number), _) => {
                let column = (number as usize).checked_sub(1).and_then(|index| columns.get(index));
                let message = || format!("there is no column {number}; the query has {}", columns.len());
                Some(column.ok_or_else(|| self.error(term, message()))?)
            }
            (None, Expr::Field(name)) => columns.iter().find(|it| it.has_alias() && it.name == *name),
            (None, Expr::Key | Expr::Document) => {
                columns.iter().find(|it| it.has_alias() && it.name == term.expr.to_string())
            }
            _ => None,
        };
        let Some(column) = column else { return self.expand(term) };
        let expr = self.copy(column).unwrap_or_else(|| term.expr.clone());
        self.bounded(Term { expr, ..term.clone() })
    }

    /// Replaces the aliases in an expression. Within an aggregate, a name is always a field.
    fn expand(&mut self, term: &Term) -> Result<Term, SyntaxError> {
        let (mut term, aliases) = (term.clone(), self.unambiguous_aliases().collect::<Vec<_>>());
        term.expr.rewrite(&mut |expr| match expr {
            Expr::Aggregate(_) => Some(expr.clone()),
            Expr::Field(name) => self.copy(aliases.iter().find(|column| column.name == *name)?),
            _ => None,
        });
        self.bounded(term)
    }

    /// Returns a column's expression, or `None` once too much has been copied.
    fn copy(&mut self, column: &Column) -> Option<Expr> {
        (self.expanded_bytes <= EXPANSION_MAX_BYTES).then(|| {
            self.expanded_bytes += column.term.expr.size();
            column.term.expr.clone()
        })
    }

    fn bounded(&self, term: Term) -> Result<Term, SyntaxError> {
        match self.expanded_bytes > EXPANSION_MAX_BYTES {
            true => Err(self.error(&term, "the query is too large once its aliases are replaced".to_owned())),
            false => Ok(term.unqualified()),
        }
    }

    /// With `sees_aliases`, a name that is no grouped field means its column, as `p` does after `sum(p) AS p`.
    fn lift(
        &mut self,
        grouping: &mut Grouping,
        mut term: Term,
        sees_aliases: bool,
    ) -> Result<Expr, SyntaxError> {
        grouping.lift(&mut term.expr);
        if sees_aliases && term.expr.first_column().is_some() {
            let columns = self.columns;
            term.expr.rewrite(&mut |expr| match expr {
                Expr::Field(name) => self.copy(columns.iter().find(|it| it.has_alias() && it.name == *name)?),
                _ => None,
            });
            term = self.bounded(term)?;
            grouping.lift(&mut term.expr);
        }
        match term.expr.first_column() {
            Some(column) => Err(self
                .error(&term, format!("{column} is neither in GROUP BY nor inside an aggregate"))
                .with_hint(format!("add it to GROUP BY, or write min({column})"))),
            None => Ok(term.expr),
        }
    }
}
