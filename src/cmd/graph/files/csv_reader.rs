//! Reads vertices and edges from a CSV or TSV table.
//!
//! The header names the columns: `id` and `label` for vertices, and `from`, `to` and `type` for edges, or the explicit
//! forms of [`Column`]. Every other column is a property, with an optional type as in `zip:string`. An empty cell is a
//! missing property.
//!
//! Gephi uses the plain names otherwise: `Label` is the caption of a vertex, and `Type` the direction of an edge.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::{Discriminant, discriminant};

use serde_json::Value as Json;
use tokio::io::AsyncBufRead;

use super::column::{Column, Mapping, Role, Structure, ValueType};
use super::property::{PropertyType, infer};
use super::record::{Context, Record, UNDIRECTED, ambiguous};
use crate::input::cells::{Cell, Dialect, is_padding, text_of, totals_caption};
use crate::input::detect::splits;
use crate::input::lines::Lines;
use crate::input::numbers::resembles_number;
use crate::input::rows::{ROW_HINT, Rows};
use crate::output::failure::Failure;
use nodenomad_graph::Element;
use nodenomad_model::wording::counted;
use nodenomad_view::escape;

const MAYBE_CAPTION: &str =
    "--map Label=name if the column holds Gephi's captions, or --map Label=:LABEL if it holds labels";
const MAYBE_DIRECTION: &str =
    "--type NAME if the column holds Gephi's directions, or --map COLUMN=:TYPE if it holds edge types";

/// The columns of Neo4j's `apoc.export.csv`, and their meanings.
const APOC_COLUMNS: [(&str, &str); 5] =
    [("_id", ":ID"), ("_labels", ":LABEL"), ("_start", ":START_ID"), ("_end", ":END_ID"), ("_type", ":TYPE")];

/// The columns of a table and how its cells are written.
pub struct Header {
    dialect: Dialect,
    cells: Vec<Cell>,
    columns: Vec<Column>,
    /// The columns `Id` and `Label` have the same letter case as in Gephi's files.
    may_have_captions: bool,
    /// The table has Gephi's column `timeset`.
    is_gephi: bool,
    /// APOC writes a colon before each label.
    is_apoc: bool,
    /// The values of the column `type` that Gephi could have meant as a direction.
    directions: &'static [&'static str],
}

pub struct CsvReader<R> {
    pub rows: Rows<R>,
    header: Header,
    /// The columns that have had a warning.
    warned: BTreeSet<usize>,
    /// The type of the first value in each column without a declared type.
    first_types: BTreeMap<usize, Discriminant<Json>>,
}

impl Header {
    /// Returns the header if the line names the columns of vertices or edges.
    pub fn parse(line: &[u8], delimiters: &[u8], mapping: &Mapping) -> Option<Header> {
        let headers = splits(line, delimiters, true).filter_map(|(dialect, cells)| {
            let texts: Vec<String> = cells.iter().map(|cell| text_of(cell).into_owned()).collect();
            Header::new(dialect, cells, &texts, mapping)
        });
        headers.max_by_key(|header| (header.cells.len(), header.dialect.delimiter == b','))
    }

    fn new(dialect: Dialect, cells: Vec<Cell>, texts: &[String], mapping: &Mapping) -> Option<Header> {
        let names: Vec<&str> = texts.iter().map(|text| text.trim_matches(is_padding)).collect();
        let has = |declared: &[Option<Column>], role: Role| {
            let mut undeclared = names.iter().zip(declared).filter(|(_, column)| column.is_none());
            declares(declared, role) || undeclared.any(|(name, _)| Role::named(name) == Some(role))
        };
        // The ends decide which other roles fit. This trial uses a copy, so that it marks no rule as used.
        let trial = declared_columns(texts, &mapping.clone(), &Role::is_end);
        let has_edges = (declares(&trial, Role::From) || !declares(&trial, Role::Id))
            && has(&trial, Role::From)
            && has(&trial, Role::To);
        let has_both = has_edges && declares(&trial, Role::Id);
        let declared = declared_columns(texts, mapping, &|role| has_both || role.is_of_edges() == has_edges);
        if !has_edges && !has(&declared, Role::Id) {
            return None;
        }
        let roles: &[Role] =
            if has_edges { &[Role::From, Role::Type, Role::To] } else { &[Role::Id, Role::Label] };
        let is_plain = |role: Role| roles.contains(&role) && !declares(&declared, role);
        let is_like_gephi = is_plain(Role::Label) && names.contains(&"Id") && names.contains(&"Label");
        let is_gephi = names.contains(&"timeset");
        let has_captions = is_like_gephi && is_gephi;
        let columns =
            names.iter().zip(&declared).map(|(name, declared)| match (declared, Role::named(name)) {
                (Some(column), _) => column.clone(),
                (None, Some(Role::Label)) if has_captions => Column::text(name),
                (None, Some(role)) if is_plain(role) => Column::Structure(Structure::plain(role)),
                (None, _) if name.is_empty() => Column::Unnamed,
                (None, _) => Column::Property((*name).to_owned(), None),
            });
        let mut columns: Vec<Column> = columns.collect();
        let may_have_captions = is_like_gephi && !has_captions;
        // `directed` and `DIRECTED` are common edge types in graphs of films.
        let directions: &'static [&'static str] = match is_plain(Role::Type) {
            true if names.contains(&"Source") => &["Undirected", "undirected", "Directed"],
            true => &["Undirected", "undirected"],
            false => &[],
        };
        resolve_overlaps(&mut columns, names.contains(&":RANK"));
        Some(Header {
            dialect,
            cells,
            columns,
            may_have_captions,
            is_gephi,
            is_apoc: is_apoc(texts, mapping),
            directions,
        })
    }

    fn check_unique(&self) -> Result<(), Failure> {
        let (mut roles, mut names) = (BTreeSet::new(), BTreeSet::new());
        let repeated = self.columns.iter().position(|column| match column {
            Column::Structure(structure) => !roles.insert(structure.role) && !structure.is_list,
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

fn declares(declared: &[Option<Column>], role: Role) -> bool {
    declared.iter().flatten().any(|column| column.role() == Some(role))
}

/// Whether a table has APOC's columns. A column `id` keeps its meaning, unless `--map` gives it another.
fn is_apoc(texts: &[String], mapping: &Mapping) -> bool {
    let is_mapped = |text: &str| mapping.rules().iter().any(|rule| rule.name == text);
    APOC_COLUMNS.iter().all(|(name, _)| texts.iter().any(|text| text == name))
        && !texts.iter().any(|text| Role::named(text) == Some(Role::Id) && !is_mapped(text))
}

/// The meaning that `--map` or its own header gives to each column. A plain name has none yet.
fn declared_columns(texts: &[String], mapping: &Mapping, fits: &dyn Fn(Role) -> bool) -> Vec<Option<Column>> {
    let is_for_loader = texts.iter().any(|text| Column::explicit(text).is_some_and(|it| it.role().is_some()));
    let has_gremlin_edges = texts.iter().any(|text| text.trim() == "~from");
    let aliases: &[(&str, &str)] = if is_apoc(texts, mapping) { &APOC_COLUMNS } else { &[] };
    let columns = texts.iter().map(|text| {
        let name = text.trim_matches(is_padding);
        let written = match name {
            "~id" if has_gremlin_edges => Some(Column::text("_id")),
            "~label" if has_gremlin_edges => Some(Column::Structure(Structure::plain(Role::Type))),
            ":label" | ":Label" | ":type" | ":Type" if is_for_loader => {
                Column::explicit(&name.to_ascii_uppercase())
            }
            _ => {
                let alias = aliases.iter().find(|(alias, _)| *alias == name);
                let header = alias.map_or(text.as_str(), |(_, meaning)| *meaning);
                Column::explicit(header).or_else(|| Column::typed(header, is_for_loader))
            }
        };
        let mapped = match &written {
            Some(Column::Property(property, kind)) => {
                let target = mapping.target(name, fits).or_else(|| mapping.target(property, fits));
                target.map(|column| column.or_type(*kind))
            }
            _ => mapping.target(name, fits).cloned(),
        };
        mapped.or(written)
    });
    columns.collect()
}

/// Lets a property's own column win over a named ID. In an export of `nomad`, a semicolon is a part of the label.
fn resolve_overlaps(columns: &mut [Column], is_own_export: bool) {
    let properties = columns.iter().filter_map(|column| match column {
        Column::Property(name, _) => Some(name.clone()),
        _ => None,
    });
    let properties: BTreeSet<String> = properties.collect();
    for column in columns {
        if let Column::Structure(structure) = column {
            structure.copy.take_if(|(name, _)| properties.contains(name.as_str()));
            structure.is_list &= !is_own_export;
        }
    }
}

impl<R: AsyncBufRead + Unpin> CsvReader<R> {
    /// Creates a reader. `lines` must be positioned after the header.
    pub fn new(lines: Lines<R>, header: Header) -> Result<CsvReader<R>, Failure> {
        header.check_unique()?;
        let rows = Rows::new(lines, header.dialect);
        Ok(CsvReader { rows, header, warned: BTreeSet::new(), first_types: BTreeMap::new() })
    }

    /// The property that gets a copy of the ID, as `filmId` does in a table with the column `filmId:ID`.
    pub fn id_property(&self) -> Option<&str> {
        self.header.columns.iter().find_map(|column| match column {
            Column::Structure(Structure { copy: Some((name, _)), .. }) => Some(name.as_str()),
            _ => None,
        })
    }

    pub async fn next(
        &mut self,
        context: &mut Context<'_>,
        warn: &dyn Fn(&str),
    ) -> Result<Option<Element>, Failure> {
        let cells = self.rows.next_data(&self.header.cells, |_, cause| invalid(cause), warn).await?;
        let Some(cells) = cells else { return Ok(None) };
        let mut record = self.record(&cells, warn)?;
        if self.header.may_have_captions && !record.labels.is_empty() {
            return Err(ambiguous("Label", MAYBE_CAPTION));
        }
        self.remove_direction(&mut record, context)?;
        record.finish(context).map(Some).map_err(invalid)
    }

    /// Removes an edge type that is Gephi's direction, if `--type` or the header confirms that reading.
    fn remove_direction(&self, record: &mut Record, context: &mut Context<'_>) -> Result<(), Failure> {
        let is_direction = |text: &mut String| self.header.directions.contains(&text.as_str());
        let Some(direction) = record.field(Role::Type).take_if(is_direction) else { return Ok(()) };
        if context.options.defaults.edge_type.is_none() && !self.header.is_gephi {
            return Err(ambiguous(&direction, MAYBE_DIRECTION));
        }
        if direction != "Directed" {
            context.warn_once(UNDIRECTED);
        }
        Ok(())
    }

    fn record(&mut self, cells: &[Cell], warn: &dyn Fn(&str)) -> Result<Record, Failure> {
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
        let mut record = Record::default();
        for (index, (column, cell)) in columns.iter().zip(cells).enumerate() {
            let text = text_of(cell);
            let text: &str = &text;
            match column {
                _ if text.is_empty() => {}
                Column::Ignored => {}
                Column::Unnamed => self.rows.check_unnamed(index, cell).map_err(invalid)?,
                Column::Structure(structure) if structure.is_list && self.header.is_apoc => {
                    record.set(structure, &text.replace(':', ";")).map_err(invalid)?
                }
                Column::Structure(structure) => record.set(structure, text).map_err(invalid)?,
                Column::Property(name, Some(kind)) => {
                    let has_decimal_comma = *kind == ValueType::from(PropertyType::Float)
                        && self.header.dialect.delimiter == b';';
                    let text = if has_decimal_comma { text.replace(',', ".") } else { text.to_owned() };
                    record.properties.insert(name.clone(), kind.parse(name, &text).map_err(invalid)?);
                }
                Column::Property(name, None) => {
                    let value = infer(text);
                    let shown = |text: &str| escape::short(text.as_bytes(), 40);
                    let options = || {
                        format!("--map {0}={0}:string for text, or {0}={0}:double for numbers", shown(name))
                    };
                    // A query for the text `50667` would miss the number below `01067`.
                    if *self.first_types.entry(index).or_insert(discriminant(&value)) != discriminant(&value)
                    {
                        return Err(Failure::usage(format!(
                            "the type of the column `{}` is ambiguous",
                            shown(name)
                        ))
                        .because(format!("`{}` has another type than its first value", shown(text)))
                        .hint(options()));
                    }
                    if value.is_string()
                        && (resembles_number(text) || text.parse::<f64>().is_ok_and(f64::is_finite))
                        && self.warned.insert(index)
                    {
                        warn(&format!(
                            "line {}: `{}` is stored as text\n  {}",
                            self.rows.line(),
                            shown(text),
                            options()
                        ));
                    }
                    record.properties.insert(name.clone(), value);
                }
            }
        }
        Ok(record)
    }
}

fn invalid(reason: impl Into<String>) -> Failure {
    Failure::usage("invalid row").because(reason).hint(ROW_HINT)
}
