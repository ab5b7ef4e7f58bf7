//! Type inference for the columns of a table, from all of their cells.
//!
//! `--type` decides first, and then the schema. Any other column holds numbers, booleans or JSON only if all its cells
//! do, and otherwise text. In a file that quotes all text and nothing else, the quotes decide instead. A column with two
//! plausible readings is an error. Only the first cell of each kind is kept, so memory does not grow with the rows.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::column::{Column, is_boolean};
use super::options::{ColumnType, ImportOptions, find_name};
use super::table::{Header, TextCell, shown};
use crate::input::numbers::{DecimalMark, resembles_number, to_json};
use crate::output::csv::is_nested_json;
use crate::output::failure::Failure;
use nodenomad_client::schema::Shape;

/// A whole number with more digits is an ID: spreadsheets and JavaScript would round it.
const NUMBER_DIGITS_MAX: usize = 15;
/// What other programs write for a missing value, in lower case.
const PLACEHOLDERS: [&str; 16] = [
    "na",
    "n/a",
    "nan",
    "null",
    "none",
    "\\n",
    "-",
    "inf",
    "-inf",
    "infinity",
    "-infinity",
    "#n/a",
    "#div/0!",
    "#value!",
    "#ref!",
    "#num!",
];

/// What a cell looks like.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// Quotes around nothing but white space, or around a text of `--null`.
    Blank,
    Number,
    /// A valid JSON number that is more likely an ID, such as `1234567890123456` or `12e3`.
    IdOrNumber,
    /// Digits that a number would not keep, such as `007` or `+4930123`.
    Id,
    /// An IPv4 address that is also a number with grouped digits, such as `192.168.178.101`.
    Address,
    /// A number or a date in a notation that is not converted, such as `12%` or `31/01/2026`.
    Numeral,
    Boolean,
    Nested,
    Placeholder,
    Text,
}

/// What a number reveals about the decimal mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    /// It is valid only with this mark, as `1,5` is.
    Certain(DecimalMark),
    /// This character is either its decimal mark or groups its digits, as in `1,234`.
    Ambiguous(DecimalMark),
}

/// What the quotes of a file mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Quoting {
    /// Nothing, because every cell has them.
    All,
    /// They mark text.
    Text,
    /// They protect special characters, and distinguish an empty text from a missing value.
    Minimal,
}

struct Sample {
    line: u64,
    /// The start of the cell, formatted for a message.
    shown: String,
}

/// The first cell of each sort in one column. The flag says whether the cell is in quotes.
#[derive(Default)]
struct Samples {
    kinds: BTreeMap<(Kind, bool), Sample>,
    evidence: BTreeMap<(Evidence, bool), Sample>,
    /// The first number that has a point, and the first that has a comma.
    marks: BTreeMap<(DecimalMark, bool), Sample>,
    /// The number of addresses, less the number of other numbers with a point or a comma.
    address_surplus: i64,
    /// A null as databases write it.
    null: Option<Sample>,
    /// The number of cells with text, less the number of other cells.
    text_surplus: i64,
    /// Whether a number is negative or has a fraction, unlike an ID.
    has_quantity: bool,
}

/// What the rows of a table reveal about its columns.
pub struct Survey {
    names: Vec<String>,
    delimiter: u8,
    columns: Vec<Samples>,
    /// Whether all names but the first are in quotes, as `-o csv` writes them.
    is_query_result: bool,
    has_unquoted_cell: bool,
    has_needless_quotes: bool,
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {} has {}", self.line, self.shown)
    }
}

impl Survey {
    pub fn new(header: &Header) -> Survey {
        let mut survey = Survey {
            names: header.names.clone(),
            delimiter: header.dialect.delimiter,
            columns: header.names.iter().map(|_| Samples::default()).collect(),
            is_query_result: header
                .cells
                .iter()
                .enumerate()
                .all(|(index, cell)| cell.is_quoted == (index > 0)),
            has_unquoted_cell: false,
            has_needless_quotes: false,
        };
        for (name, cell) in header.names.iter().zip(&header.cells) {
            survey.note_quotes(name, cell.is_quoted);
        }
        survey
    }

    pub fn add(&mut self, line: u64, cells: &[TextCell]) {
        for (index, cell) in cells.iter().enumerate() {
            self.note_quotes(&cell.text, cell.is_quoted);
            if (cell.text.is_empty() || cell.is_null_text) && !cell.is_quoted {
                continue;
            }
            let (kind, evidence) = classify(cell, self.is_query_result);
            let sample =
                || Sample { line, shown: shown(&cell.text) + if cell.is_quoted { " in quotes" } else { "" } };
            let samples = &mut self.columns[index];
            samples.kinds.entry((kind, cell.is_quoted)).or_insert_with(sample);
            if let Some(evidence) = evidence {
                samples.evidence.entry((evidence, cell.is_quoted)).or_insert_with(sample);
                samples.address_surplus += if kind == Kind::Address { 1 } else { -1 };
                for (character, mark) in [('.', DecimalMark::Point), (',', DecimalMark::Comma)] {
                    if cell.text.contains(character) {
                        samples.marks.entry((mark, cell.is_quoted)).or_insert_with(sample);
                    }
                }
            }
            if !cell.is_quoted && matches!(cell.text.as_str(), "NULL" | "\\N") {
                samples.null.get_or_insert_with(sample);
            }
            samples.text_surplus += if kind == Kind::Text { 1 } else { -1 };
            samples.has_quantity |= evidence.is_some() || cell.text.starts_with('-');
        }
    }

    fn note_quotes(&mut self, text: &str, is_quoted: bool) {
        // Excel also quotes other delimiters, and SQLite quotes spaces, apostrophes and everything beyond ASCII.
        let is_plain =
            |byte: u8| byte.is_ascii_graphic() && byte != self.delimiter && !b"\"',;".contains(&byte);
        let is_needless = is_quoted && !text.is_empty() && text.bytes().all(is_plain);
        self.has_needless_quotes |= is_needless;
        self.has_unquoted_cell |= !is_quoted && !text.is_empty();
    }

    fn quoting(&self) -> Quoting {
        let is_unquoted_text = |(kind, is_quoted, _): (Kind, bool, &Sample)| {
            !is_quoted && !matches!(kind, Kind::Number | Kind::IdOrNumber | Kind::Boolean | Kind::Placeholder)
        };
        let has_unquoted_text =
            self.columns.iter().any(|samples| samples.resolved_kinds().any(is_unquoted_text));
        match self.has_unquoted_cell {
            false => Quoting::All,
            true if self.has_needless_quotes && !has_unquoted_text => Quoting::Text,
            true => Quoting::Minimal,
        }
    }

    /// Decides how each column is read. `shape` describes the rows of the prefix, if it has a schema.
    pub fn columns(
        &self,
        options: &ImportOptions,
        shape: Option<&Shape>,
        warn: &dyn Fn(&str),
    ) -> Result<Vec<Column>, Failure> {
        let given = self.given_types(options)?;
        let quoting = self.quoting();
        let mut columns = Vec::new();
        let mut evidence = Vec::new();
        let mut marks = Vec::new();
        for (index, samples) in self.columns.iter().enumerate() {
            let name = self.field_name(index, shape);
            let field = shape.and_then(|shape| shape.properties.get(name));
            let declared = given.get(&index).copied().or(field.and_then(declared_type));
            let column_type = match declared {
                _ if name.is_empty() => ColumnType::String,
                Some(declared) => declared,
                None => samples.infer(name, quoting, self.is_query_result && self.names.len() > 1, warn)?,
            };
            let is_number = |is_quoted: bool| match column_type {
                ColumnType::Integer | ColumnType::Number => true,
                other => other == ColumnType::Mixed && !is_quoted,
            };
            let found = samples.evidence.iter().filter(|((_, is_quoted), _)| is_number(*is_quoted));
            evidence.push(found.map(|((it, _), sample)| (*it, sample)).collect::<BTreeMap<_, _>>());
            let found = samples
                .marks
                .iter()
                .filter(|((_, is_quoted), _)| declared.is_none() && is_number(*is_quoted));
            marks.push(found.map(|((it, _), sample)| (*it, sample)).collect::<BTreeMap<_, _>>());
            let is_nullable = field.is_some_and(|field| field.types.iter().any(|it| it.name() == "null"));
            columns.push(Column {
                name: name.to_owned(),
                column_type,
                is_inferred: declared.is_none() && samples.kinds.keys().any(|(kind, _)| *kind != Kind::Blank),
                mark: options.decimal.unwrap_or(DecimalMark::Point),
                has_empty_texts: quoting != Quoting::All,
                has_quoted_texts: quoting == Quoting::Text
                    && matches!(column_type, ColumnType::String | ColumnType::Mixed),
                needs_null: is_nullable && shape.is_some_and(|shape| shape.required.contains(name)),
            });
        }
        if options.decimal.is_none() {
            let in_file = Vec::from_iter(evidence.iter().flat_map(certain_marks).collect::<BTreeSet<_>>());
            let usual = if self.delimiter == b';' { DecimalMark::Comma } else { DecimalMark::Point };
            for ((column, evidence), marks) in columns.iter_mut().zip(&evidence).zip(&marks) {
                column.mark = decimal_mark(&column.name, evidence, &in_file, usual)?;
                // Without a fraction in its column, `80,443` could also be a list or a code. So could `1,2` in a file
                // whose delimiter does not suggest decimal commas.
                let is_doubtful = !marks.contains_key(&column.mark)
                    || (column.mark == DecimalMark::Comma && usual != column.mark);
                if let Some(sample) =
                    marks.get(&column.mark).or(marks.values().next()).filter(|_| is_doubtful)
                {
                    return Err(ambiguous_type(&column.name)
                        .because(format!("{sample}, which is either one number or a list or code"))
                        .hint(
                            "--type COLUMN=string for text; --type COLUMN=number or --decimal for numbers",
                        ));
                }
            }
        }
        Ok(columns)
    }

    fn given_types(&self, options: &ImportOptions) -> Result<BTreeMap<usize, ColumnType>, Failure> {
        let names: Vec<&str> = self.names.iter().map(String::as_str).collect();
        let types = options.types.iter().map(|(name, column_type)| match find_name(&names, name) {
            Some(index) => Ok((index, *column_type)),
            None => Err(Failure::usage(format!("the table has no column {}", shown(name)))
                .hint("--type with a name from the header")),
        });
        types.collect()
    }

    /// Returns the column's name in the letter case of the schema, unless another column has a claim to that field.
    fn field_name<'n>(&'n self, index: usize, shape: Option<&'n Shape>) -> &'n str {
        let name = self.names[index].as_str();
        let Some(shape) = shape else { return name };
        let fields: Vec<&str> = shape.properties.keys().map(String::as_str).collect();
        let names: Vec<&str> = self.names.iter().map(String::as_str).collect();
        let field = find_name(&fields, name).map(|at| fields[at]);
        field.filter(|field| find_name(&names, field) == Some(index)).unwrap_or(name)
    }
}

fn classify(cell: &TextCell, is_query_result: bool) -> (Kind, Option<Evidence>) {
    if cell.is_null_text {
        return (Kind::Blank, None);
    }
    let text = cell.text.trim();
    let evidence = match (to_json(text, DecimalMark::Point), to_json(text, DecimalMark::Comma)) {
        (None, None) => return (kind_of_text(cell), None),
        (Some(_), None) => Some(Evidence::Certain(DecimalMark::Point)),
        (None, Some(_)) => Some(Evidence::Certain(DecimalMark::Comma)),
        (with_point, with_comma) if with_point == with_comma => None,
        _ if text.contains('.') => Some(Evidence::Ambiguous(DecimalMark::Point)),
        _ => Some(Evidence::Ambiguous(DecimalMark::Comma)),
    };
    let kind = match text.trim_start_matches(['-', '−']).as_bytes() {
        [b'+', ..] | [b'0', b'0'..=b'9', ..] => Kind::Id,
        _ if text.split('.').map(|part| part.parse::<u8>().is_ok()).eq([true; 4]) => Kind::Address,
        // Telephone numbers have spaces too.
        _ if text.contains(' ') => Kind::Numeral,
        digits if digits.iter().all(u8::is_ascii_digit) => match text.parse::<i64>() {
            _ if digits.len() <= NUMBER_DIGITS_MAX => Kind::Number,
            Err(_) if !is_query_result => Kind::Id,
            _ => Kind::IdOrNumber,
        },
        digits if digits.iter().all(u8::is_ascii_alphanumeric) => Kind::IdOrNumber,
        _ => Kind::Number,
    };
    (kind, evidence)
}

fn kind_of_text(cell: &TextCell) -> Kind {
    match cell.text.trim() {
        "" => Kind::Blank,
        text if is_boolean(text) => Kind::Boolean,
        text if PLACEHOLDERS.iter().any(|known| known.eq_ignore_ascii_case(text)) => Kind::Placeholder,
        text if text.split('/').all(resembles_number) => Kind::Numeral,
        _ if !cell.is_marked_as_text && is_nested_json(&cell.text) => Kind::Nested,
        _ => Kind::Text,
    }
}

/// The type that a schema gives a field. Returns `None` if the field can hold both text and other values.
fn declared_type(field: &Shape) -> Option<ColumnType> {
    let types: Vec<&str> = field.types.iter().map(|it| it.name()).filter(|name| *name != "null").collect();
    match types[..] {
        [] => field.choices.iter().any(|choice| choice.as_text().is_some()).then_some(ColumnType::String),
        ["string"] => Some(ColumnType::String),
        ["integer"] => Some(ColumnType::Integer),
        ["number"] | ["integer", "number"] => Some(ColumnType::Number),
        ["boolean"] => Some(ColumnType::Boolean),
        _ if types.contains(&"string") => None,
        _ => Some(ColumnType::Json),
    }
}

impl Samples {
    /// Addresses are text, unless the rest of their column shows that they are amounts such as `1.200.000.000`.
    fn resolved_kinds(&self) -> impl Iterator<Item = (Kind, bool, &Sample)> {
        let has_amounts =
            self.address_surplus < 0 || self.marks.keys().any(|(mark, _)| *mark == DecimalMark::Comma);
        let address = if has_amounts { Kind::Number } else { Kind::Numeral };
        self.kinds.iter().map(move |(&(kind, is_quoted), sample)| {
            (if kind == Kind::Address { address } else { kind }, is_quoted, sample)
        })
    }

    /// Only the result of a query can have several types in one column. Elsewhere, quotes around `01067` say nothing
    /// about `50667`.
    fn infer(
        &self,
        name: &str,
        quoting: Quoting,
        can_mix: bool,
        warn: &dyn Fn(&str),
    ) -> Result<ColumnType, Failure> {
        let mut kinds: BTreeMap<Kind, &Sample> = BTreeMap::new();
        for (kind, is_quoted, sample) in self.resolved_kinds() {
            let kind = match (kind, quoting) {
                (Kind::Nested, _) => kind,
                (_, Quoting::Text) if is_quoted => Kind::Text,
                (Kind::IdOrNumber, Quoting::Text) => Kind::Number,
                (Kind::Blank, _) => continue,
                _ => kind,
            };
            kinds.entry(kind).or_insert(sample);
        }
        let column = shown(name);
        let list: Vec<Kind> = kinds.keys().copied().collect();
        let is_gap = quoting == Quoting::Text || matches!(list[..], [Kind::Number | Kind::Boolean, _]);
        if let Some(sample) = kinds.get(&Kind::Placeholder).copied().filter(|_| is_gap).or(self.null.as_ref())
        {
            return Err(ambiguous_type(name)
                .because(format!("{sample}, which is either text or a missing value"))
                .hint("--null TEXT to treat such cells as empty, or --type COLUMN=string"));
        }
        let doubt = match list[..] {
            [Kind::Number] => return Ok(ColumnType::Number),
            [Kind::Boolean] => return Ok(ColumnType::Boolean),
            [Kind::Nested] => return Ok(ColumnType::Json),
            [_, _, ..] if quoting == Quoting::Text && can_mix => return Ok(ColumnType::Mixed),
            [_, .., last] if quoting == Quoting::Text => Some(kinds[&last]),
            // Some programs quote every value, but not the header.
            _ if quoting == Quoting::Text => {
                self.kinds.get(&(Kind::Number, true)).filter(|_| self.kinds.len() == 1)
            }
            // A few titles such as `1984` do not suggest that the column should hold numbers.
            _ if self.text_surplus > 0 => None,
            [.., last @ (Kind::IdOrNumber | Kind::Id)] if self.has_quantity => Some(kinds[&last]),
            [Kind::Number | Kind::Boolean, .., last] if last > Kind::Id => Some(kinds[&last]),
            [.., Kind::Numeral] => Some(kinds[&Kind::Numeral]),
            _ => None,
        };
        if let Some(sample) = doubt {
            warn(&format!("the column {column} is stored as text, because {sample}; --type sets its type"));
        }
        Ok(ColumnType::String)
    }
}

fn ambiguous_type(name: &str) -> Failure {
    Failure::usage(format!("the type of the column {} is ambiguous", shown(name)))
}

fn certain_marks(evidence: &BTreeMap<Evidence, &Sample>) -> Vec<DecimalMark> {
    let marks = [DecimalMark::Point, DecimalMark::Comma].into_iter();
    marks.filter(|mark| evidence.contains_key(&Evidence::Certain(*mark))).collect()
}

/// Chooses the decimal mark of a column from its own numbers, or else from the marks of the other columns and the mark
/// that is usual with the file's delimiter.
fn decimal_mark(
    name: &str,
    evidence: &BTreeMap<Evidence, &Sample>,
    in_file: &[DecimalMark],
    usual: DecimalMark,
) -> Result<DecimalMark, Failure> {
    let is_only_mark = |mark: DecimalMark| evidence.keys().all(|it| *it == Evidence::Ambiguous(mark));
    match (&certain_marks(evidence)[..], in_file) {
        _ if evidence.is_empty() => Ok(usual),
        (&[mark], _) => Ok(mark),
        ([], []) if is_only_mark(usual) => Ok(usual),
        ([], &[mark]) if mark == usual || is_only_mark(mark) => Ok(mark),
        _ => {
            let samples: Vec<String> = evidence.values().take(2).map(ToString::to_string).collect();
            Err(Failure::usage(format!("the decimal mark of the column {} is ambiguous", shown(name)))
                .because(samples.join(", and "))
                .hint("--decimal point, --decimal comma, or --type COLUMN=string"))
        }
    }
}
