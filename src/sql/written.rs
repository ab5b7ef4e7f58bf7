//! Keeps the details of a statement's text that its checks and warnings need and that compiling it loses.

use std::collections::BTreeSet;

use nodenomad_query::{Expr, Function, Parser, Path, TokenKind, paths_in};

use super::select::{Naming, Select, Term};

/// How a statement writes its names.
#[derive(Clone, Debug)]
pub(super) struct Written {
    /// The names in double quotes.
    pub(super) quoted: BTreeSet<String>,
    /// The aliases of the result's columns, each with the fields that its expression reads.
    pub(super) aliases: Vec<(String, BTreeSet<Path>)>,
    pub(super) hiding: HidingWords,
}

/// The words of a statement that could also name fields.
#[derive(Clone, Debug, Default)]
pub(super) struct HidingWords {
    /// The spellings of `key` and `value`, each with whether the statement computes with that column.
    pub(super) columns: Vec<(String, bool)>,
    /// The aliases that follow a field without `AS`, as a field does after a missing comma.
    pub(super) aliases: Vec<String>,
}

/// Whether an expression uses a column for more than its type.
fn computes_with(expr: &Expr, is_column: fn(&Expr) -> bool) -> bool {
    !matches!(expr, Expr::Call(Function::TypeOf, _))
        && (is_column(expr) || expr.children().into_iter().any(|child| computes_with(child, is_column)))
}

impl HidingWords {
    fn new(select: &Select, column_words: &BTreeSet<String>) -> HidingWords {
        let is_bare = |term: &Term| matches!(term.expr, Expr::Key | Expr::Document);
        let is_alias = |term: &Term| {
            is_bare(term)
                && select.columns.iter().any(|it| it.has_alias() && it.name == term.expr.to_string())
        };
        let results = select.columns.iter().map(|column| &column.term).filter(|term| !is_bare(term));
        let keys = select.group_by.iter().chain(select.order_by.iter().map(|(term, _)| term));
        let terms =
            results.chain(keys.filter(|term| !is_alias(term))).chain(&select.filter).chain(&select.having);
        let exprs: Vec<Expr> = terms.map(|term| term.clone().unqualified().expr).collect();
        let columns = column_words.iter().filter_map(|word| {
            let is_column: fn(&Expr) -> bool = match word.eq_ignore_ascii_case("key") {
                true => |expr| matches!(expr, Expr::Key),
                false => |expr| matches!(expr, Expr::Document),
            };
            let is_computed = exprs.iter().any(|expr| computes_with(expr, is_column));
            let names_result = select.columns.iter().any(|it| it.has_alias() && it.name == *word)
                && !select.columns.iter().any(|it| is_column(&it.term.expr));
            (is_computed || !names_result).then(|| (word.clone(), is_computed))
        });
        let aliases = select
            .columns
            .iter()
            .filter(|it| it.naming == Naming::BareAlias && matches!(it.term.expr, Expr::Field(_)));
        HidingWords { columns: columns.collect(), aliases: aliases.map(|it| it.name.clone()).collect() }
    }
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
        let aliases = select.columns.iter().filter(|column| column.has_alias());
        Written {
            quoted,
            aliases: aliases.map(|column| (column.name.clone(), paths_in(vec![&column.term.expr]))).collect(),
            hiding: HidingWords::new(select, parser.column_words()),
        }
    }
}
