//! Chooses the indexes that can serve a query, for all query languages.
//!
//! An index applies if the conditions fix its first fields to lists of values. The next field can have a range, or
//! give the order. Each branch of an `OR` can use another index. The result only lists candidates: there are no
//! statistics, so the client counts their entries to decide between them.
//!
//! A lookup can list rows that do not match, so the caller still applies the whole filter, and still sorts.
//!
//! ## Invariants and what guards each
//!
//! - Every candidate lists all matching rows, and no row after a possible stop sorts before an earlier row: guarded by
//!   `schema::tests::indexes::every_candidate_finds_the_matching_rows`.

use std::collections::BTreeSet;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_query::{Dialect, Expr};

use super::column::Column;
use super::conditions::{column_of, restriction_of};
use super::definition::IndexedField;
use super::index::{BOOLEAN, COMPOUND, Index, NULL, ROW_SORTED_BYTES, Span, TEXT, sorted_bytes};
use super::stored::StoredSchema;

/// Maximum number of ranges in a lookup, because each costs a request.
const RANGES_MAX: usize = 256;
/// Maximum number of conditions that are considered in one conjunction.
const CONDITIONS_MAX: usize = 32;
/// Maximum number of `OR`s over several fields that are considered.
const UNIONS_MAX: usize = 4;

/// What a query wants from the rows of a schema, or from the vertices with one label.
#[derive(Clone, Copy, Debug)]
pub struct IndexRequest<'a> {
    /// Empty for plain rows.
    pub label: &'a str,
    /// The condition on the stored documents.
    pub filter: Option<&'a Expr>,
    /// The sort keys, if only the first rows are needed. The key of the row breaks ties.
    pub order: &'a [SortKey],
    /// The language, which determines how values of different types sort.
    pub dialect: Dialect,
    /// The timestamp of the snapshot. Read the schema after choosing it.
    pub at: Timestamp,
}

/// One term of `ORDER BY`.
#[derive(Clone, Debug)]
pub struct SortKey {
    /// The value to sort by.
    pub expr: Expr,
    /// Whether large values come first.
    pub descending: bool,
    /// Whether nulls come before all values.
    pub nulls_first: bool,
}

/// The ways to find the rows of a query.
#[derive(Clone, Debug, Default)]
pub struct IndexChoice {
    /// Lookups that each list all matching rows. The most promising is first.
    pub lookups: Vec<IndexLookup>,
    /// An index that lists the matching rows in the order of the result.
    pub ordered: Option<OrderedLookup>,
}

/// Ranges of index entries.
#[derive(Clone, Debug)]
pub struct IndexLookup {
    /// The names of the indexes. An `OR` can have several.
    pub names: BTreeSet<String>,
    /// The entries to read.
    pub ranges: Vec<KeyRange>,
    /// Whether each range has at most one entry.
    pub is_unique: bool,
    /// Whether the conditions fix the first field.
    pub is_exact: bool,
    /// Whether a row can occur several times.
    pub can_repeat: bool,
    /// The paths of the fields whose conditions the ranges reflect.
    fields: BTreeSet<Vec<String>>,
}

/// Ranges of index entries in the order of a result. Adjacent entries whose order the index does not decide form a
/// *group*: they are equal in the sorted fields, or start with the same long text, or hold arrays or objects.
#[derive(Clone, Debug)]
pub struct OrderedLookup {
    /// The entries, with the ranges in the order in which they are read.
    pub lookup: IndexLookup,
    /// Whether each range is read backwards.
    pub descending: bool,
    /// Whether rows without an entry may follow the last entry.
    pub is_partial: bool,
    /// Where the sorted fields start in the key of an entry.
    offset: usize,
    sorted_fields: usize,
    /// Whether only the key of the row breaks ties, in both the index and the result.
    ties_by_key: bool,
}

/// A condition on a column, as sorted and disjoint spans of encoded values.
#[derive(Clone)]
struct Restriction {
    column: Column,
    spans: Vec<Span>,
}

struct ReadyIndex<'s> {
    definition: &'s IndexedField,
    layout: Index,
}

/// How the conditions narrow an index.
struct Narrowed {
    /// The combinations of encoded values of the first fields.
    prefixes: Vec<Vec<u8>>,
    fixed: usize,
    /// The spans of the next field.
    spans: Option<Vec<Span>>,
    has_null: bool,
}

impl StoredSchema {
    /// Returns the indexes that can serve a request.
    #[doc(hidden)]
    pub fn choose_indexes(&self, request: &IndexRequest<'_>) -> IndexChoice {
        let records = self.record.indexes.iter();
        let indexes: Vec<ReadyIndex<'_>> = records
            .filter(|index| index.label == request.label && (1..=request.at.0).contains(&index.ready_at))
            .filter_map(|index| {
                Some(ReadyIndex { definition: self.definition_of(index)?, layout: self.index_of(index) })
            })
            .collect();
        if indexes.is_empty() {
            return IndexChoice::default();
        }
        let terms = request.filter.map(Expr::conjuncts).unwrap_or_default();
        let known = restrictions(&terms);
        let mut all = lookups(&indexes, &known);
        all.extend(compound_ors(&terms).filter_map(|branches| union(&indexes, &known, branches)));
        all.sort_by_key(IndexLookup::rank);
        if all.first().is_some_and(|best| best.is_unique) {
            all.truncate(1);
            return IndexChoice { lookups: all, ordered: None };
        }
        let ordered = indexes.iter().filter_map(|index| index.ordered(&known, request));
        let ordered = ordered.min_by_key(|it| (it.lookup.rank(), it.is_partial, !it.ties_by_key));
        // A lookup that reflects no further condition cannot have fewer entries.
        let complete = ordered.as_ref().filter(|it| !it.is_partial).map(|it| &it.lookup);
        let mut lookups: Vec<IndexLookup> = Vec::new();
        for lookup in all {
            if !lookups.iter().chain(complete).any(|better| better.covers(&lookup)) {
                lookups.push(lookup);
            }
        }
        IndexChoice { lookups, ordered }
    }
}

impl IndexChoice {
    /// Returns the most promising candidate, if there is one.
    pub fn best(&self) -> Option<&IndexLookup> {
        self.lookups.first().or(self.ordered.as_ref().map(|order| &order.lookup))
    }
}

impl IndexLookup {
    /// Whether a condition narrows the entries of a single index.
    pub fn is_narrowed(&self) -> bool {
        !self.fields.is_empty()
    }

    /// Names the indexes, as in `the index on (tenant, email)`.
    pub fn describe(&self) -> String {
        let names: Vec<&str> = self.names.iter().map(String::as_str).collect();
        format!("the {} on {}", if names.len() == 1 { "index" } else { "indexes" }, names.join(" and "))
    }

    /// Lower is more promising.
    fn rank(&self) -> (bool, bool, usize, usize) {
        let fields = if self.is_unique { 0 } else { usize::MAX - self.fields.len() };
        (!self.is_unique, !self.is_exact, fields, self.ranges.len())
    }

    fn covers(&self, other: &IndexLookup) -> bool {
        other.is_narrowed() && other.fields.is_subset(&self.fields)
    }
}

impl OrderedLookup {
    /// Returns the range of an entry's group, and whether the entry is at its final position within that group. `row`
    /// is the name of the entry's row.
    pub fn group_of(&self, entry: &Key, row: &[u8]) -> (KeyRange, bool) {
        let fields = entry.as_bytes().get(self.offset..).unwrap_or_default();
        let (length, is_exact) = sorted_bytes(fields, self.sorted_fields);
        let start = &entry.name()[..entry.name().len() - fields.len() + length];
        let mut end = start.to_vec();
        while end.pop_if(|last| *last == u8::MAX).is_some() {}
        if let Some(last) = end.last_mut() {
            *last += 1;
        }
        let group = KeyRange::new(entry.sibling(start), Some(entry.sibling(&end)));
        (group, is_exact && self.ties_by_key && row.len() < ROW_SORTED_BYTES)
    }
}

fn restrictions(terms: &[&Expr]) -> Vec<Restriction> {
    let encoded = terms.iter().filter_map(|term| {
        let (column, intervals) = restriction_of(term).filter(|(_, all)| all.len() <= RANGES_MAX)?;
        let spans = intervals.iter().map(Span::of).collect::<Option<_>>()?;
        Some(Restriction { column, spans: Span::merged(spans) })
    });
    encoded.chain(compound_ors(terms).flat_map(implied_restrictions)).take(CONDITIONS_MAX).collect()
}

/// Returns the branches of each `OR` that is more than a list of values or ranges of one column.
fn compound_ors<'e>(terms: &[&'e Expr]) -> impl Iterator<Item = &'e [Expr]> {
    let all = terms.iter().copied().filter_map(|term| match term {
        Expr::Or(branches) if restriction_of(term).is_none() => Some(&branches[..]),
        _ => None,
    });
    all.take(UNIONS_MAX)
}

/// An `OR` restricts the columns that all its branches restrict. For example, the usual condition for a next page,
/// `a < 5 OR (a = 5 AND key < 'k')`, implies `a <= 5`.
fn implied_restrictions(branches: &[Expr]) -> Vec<Restriction> {
    let each: Vec<Vec<Restriction>> =
        branches.iter().map(|branch| restrictions(&branch.conjuncts())).collect();
    let implied = each.first().into_iter().flatten().filter_map(|Restriction { column, .. }| {
        let spans: Vec<Vec<Span>> =
            each.iter().map(|known| spans_of(column, known)).collect::<Option<_>>()?;
        Some(Restriction { column: column.clone(), spans: Span::merged(spans.concat()) })
    });
    implied.filter(|it| it.spans.len() <= RANGES_MAX).collect()
}

fn lookups(indexes: &[ReadyIndex<'_>], known: &[Restriction]) -> Vec<IndexLookup> {
    let all = indexes.iter().filter_map(|index| Some(index.lookup(&index.narrow(known)?)));
    all.filter(IndexLookup::is_narrowed).collect()
}

/// Combines the best lookup of each branch of an `OR`. `outer` has the conditions that hold in all branches.
fn union(indexes: &[ReadyIndex<'_>], outer: &[Restriction], branches: &[Expr]) -> Option<IndexLookup> {
    let mut all = IndexLookup {
        names: BTreeSet::new(),
        ranges: Vec::new(),
        is_unique: true,
        is_exact: true,
        can_repeat: true,
        fields: BTreeSet::new(),
    };
    let mut pending: Vec<&Expr> = branches.iter().collect();
    let mut parts = 0;
    while let Some(branch) = pending.pop() {
        if let Expr::Or(nested) = branch {
            pending.extend(nested);
            continue;
        }
        let own = restrictions(&branch.conjuncts());
        let is_narrowed = |lookup: &IndexLookup| own.iter().any(|it| lookup.fields.contains(&it.column.path));
        let candidates = lookups(indexes, &[&own[..], outer].concat());
        let best = candidates.into_iter().filter(is_narrowed).min_by_key(IndexLookup::rank)?;
        parts += best.ranges.len().max(1);
        if parts > RANGES_MAX {
            return None;
        }
        all.names.extend(best.names);
        all.ranges.extend(best.ranges);
        all.is_unique &= best.is_unique;
        all.is_exact &= best.is_exact;
    }
    Some(all)
}

/// Returns the spans that all conditions on a column allow, or `None` if there is no such condition.
fn spans_of(column: &Column, known: &[Restriction]) -> Option<Vec<Span>> {
    let all = known.iter().filter(|it| it.column == *column).map(|it| it.spans.clone());
    match column.is_array {
        // Different items can satisfy the conditions.
        true => all.min_by_key(Vec::len),
        false => all.reduce(|some, others| Span::overlap(&some, &others)),
    }
}

impl ReadyIndex<'_> {
    /// Returns `None` if a matching row may have no entry in the narrowed ranges.
    fn narrow(&self, known: &[Restriction]) -> Option<Narrowed> {
        let columns = &self.definition.columns;
        let mut narrowed = Narrowed { prefixes: vec![Vec::new()], fixed: 0, spans: None, has_null: false };
        for column in columns {
            let Some(spans) = spans_of(column, known) else { break };
            if narrowed.prefixes.len() * spans.len() > RANGES_MAX {
                break;
            }
            narrowed.has_null |= spans.iter().any(Span::has_null);
            if !spans.iter().all(Span::is_point) {
                narrowed.spans = Some(spans);
                break;
            }
            let prefixes = narrowed.prefixes.iter();
            let longer =
                prefixes.flat_map(|prefix| spans.iter().map(move |it| [&prefix[..], &it.start].concat()));
            narrowed.prefixes = longer.collect();
            narrowed.fixed += 1;
        }
        // A row with an empty array has no entry.
        let misses_rows = columns[narrowed.fixed..].iter().any(|column| column.is_array)
            || (narrowed.has_null && self.definition.omits_nulls);
        (!misses_rows).then_some(narrowed)
    }

    fn lookup(&self, narrowed: &Narrowed) -> IndexLookup {
        let IndexedField { label, field, columns, is_unique, .. } = self.definition;
        let all = [Span::all()];
        let spans = narrowed.spans.as_deref().unwrap_or(&all);
        let prefixes = narrowed.prefixes.iter();
        let ranges = prefixes.flat_map(|prefix| spans.iter().map(move |span| self.layout.span(prefix, span)));
        let used = &columns[..narrowed.fixed + usize::from(narrowed.spans.is_some())];
        let name = match (columns.len(), label.is_empty()) {
            (1, _) => self.definition.path(),
            (_, true) => format!("({field})"),
            (_, false) => format!("{label}({field})"),
        };
        IndexLookup {
            names: BTreeSet::from([name]),
            ranges: ranges.collect(),
            is_unique: *is_unique && narrowed.fixed == columns.len() && !narrowed.has_null,
            is_exact: narrowed.fixed > 0,
            can_repeat: narrowed.prefixes.len() > 1 && columns.iter().any(|column| column.is_array),
            fields: used.iter().map(|column| column.path.clone()).collect(),
        }
    }

    fn ordered(&self, known: &[Restriction], request: &IndexRequest<'_>) -> Option<OrderedLookup> {
        let IndexedField { columns, omits_nulls, .. } = self.definition;
        let single = |column: &Column| {
            let [span] = <[Span; 1]>::try_from(spans_of(column, known)?).ok()?;
            span.is_point().then_some(span.start)
        };
        let values: Vec<Vec<u8>> = columns.iter().map_while(single).collect();
        let rest = &columns[values.len()..];
        // A sort key with a single value has no effect.
        let varies = |key: &&SortKey| column_of(&key.expr).is_none_or(|column| single(&column).is_none());
        let keys: Vec<&SortKey> = request.order.iter().filter(varies).collect();
        let first = *keys.first()?;
        let is_sql = matches!(request.dialect, Dialect::Sql);
        // Only the first sorted field can be read in another order of types than the stored one.
        let is_stored_order =
            |key: &SortKey| is_sql && key.descending == first.descending && key.nulls_first != key.descending;
        let is_sorted = |(n, (key, column)): &(usize, (&&SortKey, &Column))| {
            column_of(&key.expr).as_ref() == Some(*column) && (*n == 0 || is_stored_order(key))
        };
        let sorted_fields = keys.iter().zip(rest).enumerate().take_while(is_sorted).count();
        if sorted_fields == 0 || rest.iter().any(|column| column.is_array) {
            return None;
        }
        let spans = spans_of(&rest[0], known);
        let is_partial = *omits_nulls && spans.as_ref().is_none_or(|spans| spans.iter().any(Span::has_null));
        if is_partial && (first.nulls_first || spans.is_some()) {
            return None;
        }
        let prefix = values.concat();
        let allowed = spans.clone().unwrap_or_else(|| vec![Span::all()]);
        let mut ranges = Vec::new();
        for types in type_order(first, is_sql).into_iter().filter(|types| !(*omits_nulls && types.has_null()))
        {
            let mut parts = Span::overlap(&[types], &allowed);
            if first.descending {
                parts.reverse();
            }
            ranges.extend(parts.iter().map(|span| self.layout.span(&prefix, span)));
        }
        let offset = self.layout.all().start.as_bytes().len() + prefix.len();
        let narrowed = Narrowed { prefixes: vec![prefix], fixed: values.len(), spans, has_null: false };
        let next = keys.get(sorted_fields);
        Some(OrderedLookup {
            lookup: IndexLookup { ranges, ..self.lookup(&narrowed) },
            descending: first.descending,
            is_partial,
            offset,
            sorted_fields,
            ties_by_key: sorted_fields == rest.len()
                && next.is_none_or(|key| matches!(key.expr, Expr::Key) && !key.descending),
        })
    }
}

/// Divides all values into spans of types, in the order in which a sort key puts them.
fn type_order(key: &SortKey, is_sql: bool) -> Vec<Span> {
    let mut spans = match is_sql {
        true => vec![Span::of_types(BOOLEAN, COMPOUND)],
        false => vec![
            Span::of_types(COMPOUND, COMPOUND),
            Span::of_types(TEXT, TEXT),
            Span::of_types(BOOLEAN, TEXT - 1),
        ],
    };
    if key.descending {
        spans.reverse();
    }
    spans.insert(if key.nulls_first { 0 } else { spans.len() }, Span::of_types(NULL, NULL));
    spans
}
