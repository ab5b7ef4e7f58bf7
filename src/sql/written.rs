//! Keeps the details of a statement's text that its warnings need and that compiling it loses.

use std::collections::BTreeSet;

use nodenomad_query::{Expr, Parser, Path, TokenKind, paths_in};

use super::key_ranges::narrow;
use super::select::{Naming, Select};

/// How a statement writes its names.
#[derive(Clone, Debug)]
pub(super) struct Written {
    /// The names in double quotes.
    pub(super) quoted: BTreeSet<String>,
    /// The aliases of the result's columns, each with the fields that its expression reads.
    pub(super) aliases: Vec<(String, BTreeSet<Path>)>,
    /// The aliases that follow a field without `AS`, as a field does after a missing comma.
    pub(super) bare_aliases: Vec<String>,
    /// `key` and `value`, each with its meaning, if the statement may have meant a field.
    pub(super) columns: Vec<(&'static str, &'static str)>,
    /// Whether the statement has `ORDER BY value`.
    pub(super) sorts_by_value: bool,
}

impl Written {
    /// `parser` has parsed `select`.
    pub(super) fn new(select: &Select, parser: &mut Parser<'_>) -> Written {
        let mut quoted = BTreeSet::new();
        parser.reset(0);
        while !parser.is_at_end() {
            if let TokenKind::Name(name) = parser.advance().kind {
                quoted.insert(name);
            }
        }
        let named =
            select.columns.iter().filter(|column| !matches!(column.naming, Naming::Star | Naming::Fields));
        let terms = named.map(|column| &column.term).chain(&select.filter).chain(&select.group_by);
        let terms = terms.chain(&select.having).chain(select.order_by.iter().map(|(term, _)| term));
        let exprs: Vec<Expr> = terms.map(|term| term.clone().unqualified().expr).collect();
        let uses = |is_column: fn(&Expr) -> bool| exprs.iter().any(|expr| expr.find(&is_column).is_some());
        // A condition that selects a part of the prefix shows that the statement means the row's key.
        let selects_keys = || {
            let ranges = narrow(&select.source.prefix, select.filter.as_ref().map(|filter| &filter.expr));
            !ranges.is_empty() && ranges != narrow(&select.source.prefix, None)
        };
        let key = (uses(|expr| matches!(expr, Expr::Key)) && !selects_keys()).then_some(("key", "key"));
        let value = uses(|expr| matches!(expr, Expr::Document)).then_some(("value", "whole value"));
        let aliases = select.columns.iter().filter(|column| column.has_alias());
        let bare = aliases
            .clone()
            .filter(|it| it.naming == Naming::BareAlias && matches!(it.term.expr, Expr::Field(_)));
        Written {
            quoted,
            sorts_by_value: select.order_by.iter().any(|(term, _)| matches!(term.expr, Expr::Document))
                && aliases.clone().all(|column| column.name != "value"),
            aliases: aliases.map(|column| (column.name.clone(), paths_in(vec![&column.term.expr]))).collect(),
            bare_aliases: bare.map(|column| column.name.clone()).collect(),
            columns: key.into_iter().chain(value).collect(),
        }
    }
}
