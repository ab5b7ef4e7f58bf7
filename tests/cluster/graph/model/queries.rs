//! Random sequences of Cypher clauses. The model applies each clause to a table, by trying every vertex and every path.

use std::collections::{BTreeMap, BTreeSet};

use nodenomad_graph::{Edge, GraphSnapshot};
use serde_json::json;

use super::{Hop, LABELS, Model, cypher, sorted_rows};

/// A clause that yields more rows is left out.
const ROWS_MAX: usize = 60;

/// The IDs of the variables `v0`, `v1` and so on. `None` is null.
type Row<'m> = Vec<Option<&'m str>>;

struct Table<'m> {
    width: usize,
    rows: Vec<Row<'m>>,
}

/// A vertex of a pattern.
struct End {
    variable: usize,
    label: Option<&'static str>,
    n: Option<u64>,
}

struct Chain {
    left: End,
    hop: Hop,
    right: End,
}

impl End {
    /// Names only the variables below `named`.
    fn text(&self, named: usize) -> String {
        let name = if self.variable < named { format!("v{}", self.variable) } else { String::new() };
        let label = self.label.map(|label| format!(":{label}")).unwrap_or_default();
        let n = self.n.map(|n| format!(" {{n: {n}}}")).unwrap_or_default();
        format!("({name}{label}{n})")
    }
}

fn text_of(chains: &[Chain], named: usize) -> String {
    let text = |chain: &Chain| chain.left.text(named) + &chain.hop.pattern() + &chain.right.text(named);
    Vec::from_iter(chains.iter().map(text)).join(", ")
}

fn ids(width: usize) -> String {
    Vec::from_iter((0..width).map(|variable| format!("v{variable}.id"))).join(", ")
}

impl Model {
    fn below(&self, count: usize) -> usize {
        self.rng.between(0, count as u64) as usize
    }

    fn n_of(&self, id: Option<&str>) -> Option<u64> {
        self.vertices[id?].properties.get("n")?.as_u64()
    }

    /// Uses one of `width` variables, or adds one.
    fn random_end(&self, width: &mut usize, may_reuse: bool) -> End {
        let variable = if may_reuse && *width > 0 { self.below(*width) } else { *width };
        *width = (*width).max(variable + 1);
        let label = self.one_in(3).then(|| self.pick(&LABELS));
        End { variable, label, n: (label.is_some() && self.one_in(3)).then(|| self.rng.between(0, 4)) }
    }

    /// Returns chains, and the number of variables after them.
    fn random_chains(&self, mut width: usize, count: usize) -> (Vec<Chain>, usize) {
        let mut chains = Vec::new();
        for index in 0..count {
            let reuses_left = self.one_in(2);
            let left = self.random_end(&mut width, reuses_left);
            let right = self.random_end(&mut width, !reuses_left || self.one_in(3));
            let length = (index == 0 && self.one_in(3)).then(|| self.pick(&[(0, 1), (1, 2)]));
            chains.push(Chain { left, hop: Hop { length, ..self.random_hop() }, right });
        }
        (chains, width)
    }

    fn bind<'m>(&'m self, row: &Row<'m>, end: &End, id: &'m str) -> Option<Row<'m>> {
        let mut row = row.clone();
        if end.variable == row.len() {
            row.push(Some(id));
        }
        let fits = row[end.variable] == Some(id)
            && end.label.is_none_or(|label| self.vertices[id].label.as_deref() == Some(label))
            && end.n.is_none_or(|n| self.n_of(Some(id)) == Some(n));
        fits.then_some(row)
    }

    /// Every way to extend a row by chains that share no edge.
    fn matches<'m>(&'m self, row: &Row<'m>, chains: &[Chain]) -> Vec<Row<'m>> {
        let mut found: Vec<(Row<'m>, Vec<&'m Edge>)> = vec![(row.clone(), Vec::new())];
        for chain in chains {
            for (row, used) in std::mem::take(&mut found) {
                for start in self.vertices.keys() {
                    let Some(row) = self.bind(&row, &chain.left, start) else { continue };
                    let mut walks = Vec::new();
                    self.extend(&(Vec::new(), used.clone()), start, &chain.hop, 0, &mut walks);
                    for (ends, edges) in walks {
                        found.extend(self.bind(&row, &chain.right, ends[0]).map(|row| (row, edges)));
                    }
                }
            }
        }
        found.into_iter().map(|(row, _)| row).collect()
    }

    /// Returns a clause with a pattern, and the table after it.
    fn random_pattern_clause<'m>(&'m self, table: &Table<'m>) -> (String, Table<'m>) {
        let kind = self.below(if table.width == 0 { 2 } else { 6 });
        let count = if kind < 3 && self.one_in(3) { 2 } else { 1 };
        let (chains, width) = self.random_chains(table.width, count);
        let pattern = text_of(&chains, width);
        let last = width - 1;
        let wanted = self.one_in(2);
        let mut rows = Vec::new();
        for row in &table.rows {
            let mut found = self.matches(row, &chains);
            match kind {
                0 => rows.extend(found),
                1 => {
                    found.retain(|found| self.n_of(found[last]).is_some_and(|n| n != 1));
                    if found.is_empty() {
                        found.push([&row[..], &vec![None; width - table.width][..]].concat());
                    }
                    rows.extend(found);
                }
                2 => rows.extend((found.len() % 2 == usize::from(wanted)).then(|| row.clone())),
                3 | 4 => rows.extend((found.is_empty() != wanted).then(|| row.clone())),
                _ => rows.extend(found.iter().map(|found| [&row[..], &found[last..]].concat())),
            }
        }
        let not = if wanted { "" } else { "NOT " };
        let repeats_new = chains[0].left.variable == chains[0].right.variable && width > table.width;
        let (text, width) = match kind {
            0 => (format!("MATCH {pattern}"), width),
            1 => (format!("OPTIONAL MATCH {pattern} WHERE v{last}.n <> 1"), width),
            2 => (format!("WITH * WHERE COUNT {{ {pattern} }} % 2 = {}", u8::from(wanted)), table.width),
            3 if !repeats_new => {
                (format!("WITH * WHERE {not}{}", text_of(&chains, table.width)), table.width)
            }
            3 | 4 => (format!("WITH * WHERE {not}EXISTS {{ MATCH {pattern} }}"), table.width),
            _ => (format!("UNWIND [{pattern} | v{last}] AS v{}", table.width), table.width + 1),
        };
        (text, Table { width, rows })
    }

    /// Returns a clause that follows no edge, and the table after it. The table must have a variable.
    fn random_table_clause<'m>(&'m self, table: &Table<'m>) -> (String, Table<'m>) {
        let Table { width, rows } = table;
        let a = self.below(*width);
        let b = self.below(*width);
        let pairs = rows.iter().map(|row| vec![row[a], row[b]]);
        let (text, width, rows) = match self.below(6) {
            0 => (
                format!("WITH DISTINCT v{a} AS v0, v{b} AS v1"),
                2,
                Vec::from_iter(BTreeSet::from_iter(pairs)),
            ),
            1 => {
                let text = format!("WITH v{a} AS v0, collect(v{b}) AS list UNWIND list AS v1 WITH v0, v1");
                (text, 2, pairs.filter(|pair| pair[1].is_some()).collect())
            }
            2 => {
                let mut counts = BTreeMap::<Option<&str>, usize>::new();
                pairs.for_each(|pair| *counts.entry(pair[0]).or_default() += usize::from(pair[1].is_some()));
                let rows = counts.into_iter().filter(|(_, count)| *count != 1).map(|(id, _)| vec![id]);
                (format!("WITH v{a} AS v0, count(v{b}) AS n WHERE n <> 1 WITH v0"), 1, rows.collect())
            }
            3 => {
                let mut rows = rows.clone();
                rows.sort_by_key(|row| Vec::from_iter(row.iter().map(|id| (id.is_none(), *id))));
                let text = format!("WITH * ORDER BY {} SKIP 1 LIMIT 7", ids(*width));
                (text, *width, rows.into_iter().skip(1).take(7).collect())
            }
            kind => {
                let test = match kind {
                    4 => format!("{{n: v{a}.n}})"),
                    _ => format!(") WHERE v{width}.n IN [0, 5] OR v{width}.n > 2"),
                };
                let fits = |own: Option<u64>, other: Option<u64>| match kind {
                    4 => own.is_some() && own == other,
                    _ => matches!(own, Some(0 | 3)),
                };
                let end = End { variable: *width, label: Some("x"), n: None };
                let mut joined = Vec::new();
                for row in rows {
                    let found = self
                        .vertices
                        .keys()
                        .filter(|id| fits(self.n_of(Some(id.as_str())), self.n_of(row[a])));
                    joined.extend(found.filter_map(|id| self.bind(row, &end, id)));
                }
                (format!("MATCH (v{width}:x {test}"), width + 1, joined)
            }
        };
        (text, Table { width, rows })
    }

    pub(super) async fn compare_clauses(&self, snapshot: &GraphSnapshot) {
        let mut table = Table { width: 0, rows: vec![Vec::new()] };
        let mut clauses = String::new();
        for _ in 0..5 {
            let (text, next) = match table.width == 0 || !self.one_in(3) {
                true => self.random_pattern_clause(&table),
                false => self.random_table_clause(&table),
            };
            // An empty table would hide the faults of the later clauses.
            if next.rows.len() <= ROWS_MAX && (!next.rows.is_empty() || self.one_in(8)) {
                clauses += &format!("{text} ");
                table = next;
            }
        }
        let (result, expected) = match self.below(4) {
            kind if kind == 0 || table.width == 0 => ("count(*)".to_owned(), json!([[table.rows.len()]])),
            1 => (format!("DISTINCT {}", ids(table.width)), json!(BTreeSet::from_iter(&table.rows))),
            _ => (ids(table.width), json!(table.rows)),
        };
        let text = format!("{clauses}RETURN {result}");
        let found = cypher(snapshot, &text).await;
        assert_eq!(
            sorted_rows(&found),
            sorted_rows(&expected),
            "{text} on {:?} {:?}",
            self.vertices,
            self.edges
        );

        let mut all =
            Vec::from_iter(self.vertices.values().filter(|vertex| vertex.label.as_deref() == Some("x")));
        all.sort_by_key(|vertex| self.n_of(Some(vertex.id.as_str())).unwrap_or(u64::MAX));
        let first = Vec::from_iter(all.iter().take(2).map(|vertex| [&vertex.id]));
        let text = "MATCH (a:x) RETURN a.id ORDER BY a.n, a.id LIMIT 2";
        assert_eq!(cypher(snapshot, text).await, json!(first), "{:?}", self.vertices);
    }
}
