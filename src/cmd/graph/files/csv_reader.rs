//! Reads vertices and edges from a CSV or TSV table.
//!
//! The header names the columns: `id` and `label` for vertices, and `from`, `to` and `type` for edges, or Neo4j's
//! `:ID`, `:LABEL`, `:START_ID`, `:END_ID` and `:TYPE`. Every other column is a property, with an optional type as in
//! `zip:string`. An empty cell is a missing property.

use std::collections::{BTreeMap, BTreeSet};

use tokio::io::AsyncBufRead;

use super::property::{PropertyType, infer};
use crate::input::cells::{Cell, Dialect, is_padding, text_of, totals_caption};
use crate::input::detect::splits;
use crate::input::lines::{Lines, SAVE_AS_UTF8};
use crate::input::numbers::resembles_number;
use crate::input::rows::{ROW_HINT, Rows};
use crate::output::failure::Failure;
use nodenomad_graph::{Edge, EdgeId, Element, Properties, RecordDefaults, Vertex};
use nodenomad_model::wording::counted;
use nodenomad_view::escape;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Id,
    Label,
    From,
    Type,
    To,
    Rank,
    ExpiresAtMs,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Column {
    /// A part of the graph's structure, and the text that precedes each of its values.
    Structure(Role, String),
    Property(String, Option<PropertyType>),
    Ignored,
    Unnamed,
}

/// The columns of a table and how its cells are written.
pub struct Header {
    dialect: Dialect,
    cells: Vec<Cell>,
    columns: Vec<Column>,
}

pub struct CsvReader<R> {
    pub rows: Rows<R>,
    header: Header,
    /// The columns that have had a warning.
    warned: BTreeSet<usize>,
    /// For each column without a type, whether its first value was a number.
    is_numeric: BTreeMap<usize, bool>,
}

/// Parses a Neo4j column such as `:START_ID(Person)`. The name in parentheses becomes a prefix of the IDs.
fn explicit_column(name: &str) -> Option<Column> {
    let (_, role) = name.trim().rsplit_once(':')?;
    let (role, space) = role.strip_suffix(')').and_then(|role| role.split_once('(')).unwrap_or((role, ""));
    let role = match role {
        "ID" => Role::Id,
        "LABEL" => Role::Label,
        "START_ID" => Role::From,
        "TYPE" => Role::Type,
        "END_ID" => Role::To,
        "RANK" => Role::Rank,
        "EXPIRES_AT_MS" => Role::ExpiresAtMs,
        "IGNORE" => return Some(Column::Ignored),
        _ => return None,
    };
    Some(Column::Structure(role, if space.is_empty() { String::new() } else { format!("{space}/") }))
}

fn plain_role(name: &str) -> Option<Role> {
    match name.trim_matches(is_padding).to_ascii_lowercase().as_str() {
        "id" => Some(Role::Id),
        "label" => Some(Role::Label),
        "from" | "source" | "src" => Some(Role::From),
        "type" => Some(Role::Type),
        "to" | "target" | "dst" => Some(Role::To),
        _ => None,
    }
}

fn property_column(name: &str) -> Column {
    match name.rsplit_once(':').and_then(|(name, kind)| Some((name, PropertyType::named(kind)?))) {
        Some((name, kind)) => Column::Property(name.to_owned(), Some(kind)),
        None if name.trim().is_empty() => Column::Unnamed,
        None => Column::Property(name.trim_matches(is_padding).to_owned(), None),
    }
}

impl Header {
    /// Returns the header if the line names the columns of vertices or edges.
    pub fn parse(line: &[u8], delimiters: &[u8]) -> Option<Header> {
        let headers = splits(line, delimiters, true).filter_map(|(dialect, cells)| {
            let columns = {
                let texts = cells.iter().map(text_of).collect::<Option<Vec<_>>>()?;
                columns(&texts.iter().map(|text| &**text).collect::<Vec<&str>>())?
            };
            Some(Header { dialect, cells, columns })
        });
        headers.max_by_key(|header| (header.cells.len(), header.dialect.delimiter == b','))
    }

    fn check_unique(&self) -> Result<(), Failure> {
        let (mut roles, mut names) = (BTreeSet::new(), BTreeSet::new());
        let repeated = self.columns.iter().position(|column| match column {
            Column::Structure(role, _) => !roles.insert(*role),
            Column::Property(name, _) => !names.insert(name),
            Column::Ignored | Column::Unnamed => false,
        });
        match repeated.map(|at| escape::short(&self.cells[at].text, 40)) {
            Some(name) => Err(Failure::usage(format!("the column `{name}` repeats an earlier column"))
                .hint("rename the column, or name it :IGNORE")),
            None => Ok(()),
        }
    }
}

fn columns(names: &[&str]) -> Option<Vec<Column>> {
    let explicit: Vec<_> = names.iter().map(|name| explicit_column(name)).collect();
    let has_explicit =
        |role| explicit.iter().any(|column| matches!(column, Some(Column::Structure(of, _)) if *of == role));
    let has = |role| has_explicit(role) || names.iter().any(|name| plain_role(name) == Some(role));
    let has_edges = (has_explicit(Role::From) || !has_explicit(Role::Id)) && has(Role::From) && has(Role::To);
    let roles: &[Role] =
        if has_edges { &[Role::From, Role::Type, Role::To] } else { &[Role::Id, Role::Label] };
    let columns = names.iter().zip(&explicit).map(|(name, explicit)| {
        let role = plain_role(name).filter(|role| roles.contains(role) && !has_explicit(*role));
        explicit
            .clone()
            .or(role.map(|role| Column::Structure(role, String::new())))
            .unwrap_or(property_column(name))
    });
    (has_edges || has(Role::Id)).then(|| columns.collect())
}

impl<R: AsyncBufRead + Unpin> CsvReader<R> {
    /// Creates a reader. `lines` must be positioned after the header.
    pub fn new(lines: Lines<R>, header: Header) -> Result<CsvReader<R>, Failure> {
        header.check_unique()?;
        let rows = Rows::new(lines, header.dialect);
        Ok(CsvReader { rows, header, warned: BTreeSet::new(), is_numeric: BTreeMap::new() })
    }

    pub async fn next(
        &mut self,
        defaults: &RecordDefaults,
        warn: &dyn Fn(&str),
    ) -> Result<Option<Element>, Failure> {
        let cells = self.rows.next_data(&self.header.cells, |_, cause| invalid(cause), warn).await?;
        cells.map(|cells| self.element(&cells, defaults, warn)).transpose()
    }

    fn element(
        &mut self,
        cells: &[Cell],
        defaults: &RecordDefaults,
        warn: &dyn Fn(&str),
    ) -> Result<Element, Failure> {
        let columns = &self.header.columns;
        let named = columns.iter().rposition(|column| *column != Column::Unnamed).map_or(0, |last| last + 1);
        // A lone cell is usually a note or a row with another delimiter, and must not become a vertex.
        if cells.iter().skip(named).any(|cell| !cell.is_blank()) || (cells.len() == 1 && named > 1) {
            return Err(invalid(format!(
                "the table has {}, but the row has {}",
                counted(named, "column", "columns"),
                cells.len()
            )));
        }
        if let Some(caption) = totals_caption(cells) {
            return Err(Failure::usage("the row looks like a spreadsheet's totals")
                .because(format!("it has only `{caption}` and numbers"))
                .hint(format!("delete the row; if it is data, write \"{caption}\" in double quotes")));
        }
        let (mut structure, mut properties) = (<[Option<String>; 7]>::default(), Properties::new());
        for (index, (column, cell)) in columns.iter().zip(cells).enumerate() {
            let text =
                text_of(cell).ok_or_else(|| invalid("the text is not valid UTF-8").hint(SAVE_AS_UTF8))?;
            let text: &str = &text;
            let mut warn_once = |message: String| {
                if self.warned.insert(index) {
                    warn(&format!("line {}: {message}", self.rows.line()));
                }
            };
            match column {
                _ if text.is_empty() => {}
                Column::Ignored => {}
                Column::Unnamed => warn_once(format!("column {} has no name and is not imported", index + 1)),
                Column::Structure(role, prefix) => {
                    structure[*role as usize] = Some(format!("{prefix}{text}"))
                }
                Column::Property(name, Some(kind)) => {
                    let has_decimal_comma =
                        *kind == PropertyType::Float && self.header.dialect.delimiter == b';';
                    let text = if has_decimal_comma { text.replace(',', ".") } else { text.to_owned() };
                    properties.insert(name.clone(), kind.parse(name, &text).map_err(invalid)?);
                }
                Column::Property(name, None) => {
                    let value = infer(text);
                    if value.as_str().is_some_and(resembles_number) {
                        let (name, text) =
                            (escape::short(name.as_bytes(), 40), escape::short(text.as_bytes(), 40));
                        warn_once(format!(
                            "`{text}` is stored as text; name the column `{name}:string` to confirm that, or \
                             `{name}:double` for numbers"
                        ));
                    } else if *self.is_numeric.entry(index).or_insert(value.is_number()) != value.is_number()
                    {
                        let name = escape::short(name.as_bytes(), 40);
                        warn_once(format!("the column `{name}` has both numbers and other values"));
                    }
                    properties.insert(name.clone(), value);
                }
            }
        }
        assemble(structure, properties, defaults).map_err(invalid)
    }
}

fn assemble(
    structure: [Option<String>; 7],
    properties: Properties,
    defaults: &RecordDefaults,
) -> Result<Element, String> {
    let [id, label, from, edge_type, to, rank, expires_at_ms] = structure;
    let number = |text: Option<String>| {
        text.map(|text| text.parse().map_err(|_| format!("`{text}` is not a non-negative integer")))
            .transpose()
    };
    match (id, from, to) {
        (_, Some(from), Some(to)) => {
            let edge_type = edge_type.or_else(|| defaults.edge_type.clone());
            let edge_type = edge_type.ok_or("the edge has no type; add a `type` column, or pass --type")?;
            let id = EdgeId { from, edge_type, to, rank: number(rank)?.unwrap_or(0) };
            Ok(Element::Edge(Edge { id, properties, expires_at_ms: number(expires_at_ms)? }))
        }
        (Some(id), None, None) => {
            Ok(Element::Vertex(Vertex { id, label: label.or_else(|| defaults.label.clone()), properties }))
        }
        _ => Err("the row needs either a vertex ID or both ends of an edge".to_owned()),
    }
}

fn invalid(reason: impl Into<String>) -> Failure {
    Failure::usage("invalid row").because(reason).hint(ROW_HINT)
}
