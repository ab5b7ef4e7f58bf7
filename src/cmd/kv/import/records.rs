//! Turns the records of a table or of JSON into keys and values. The input can be read any number of times.

use bytes::Bytes;
use nodenomad_client::schema::Shape;
use nodenomad_model::data::key::VALUE_MAX_BYTES;
use tokio::task::coop::consume_budget;

use super::column::Column;
use super::inference::Survey;
use super::json_paths;
use super::options::ImportOptions;
use super::table::{Stream, Table, TextCell, shown};
use crate::input::detect::{Format, detect};
use crate::input::json_values::{JsonValues, ValuePosition};
use crate::input::lines::Lines;
use crate::input::numbers::is_digits;
use crate::input::spool::Spool;
use crate::output::failure::Failure;
use crate::output::format::validate_user_key;
use crate::output::json_text::compact;
use crate::output::progress::{Progress, Unit};
use crate::output::ui::{Ui, json};

/// A file whose column types are known.
pub struct Input<'o> {
    spool: Spool,
    options: &'o ImportOptions,
    /// Empty for JSON.
    pub columns: Vec<Column>,
}

pub struct Row {
    pub key: Bytes,
    pub value: Bytes,
}

/// One pass over the rows of an input, with a progress bar.
pub struct Pass<'i> {
    input: &'i Input<'i>,
    reader: Reader,
    progress: Progress,
    /// Whether the key column holds whole keys. The first record decides.
    has_whole_keys: Option<bool>,
}

enum Reader {
    Json(Box<JsonValues<Stream>>),
    Table(Box<Table>),
}

/// A record of either format.
struct Record {
    key_parts: Vec<String>,
    /// The names, and the values as JSON text. A missing field has no value.
    fields: Vec<(String, Option<String>)>,
}

impl<'o> Input<'o> {
    /// Reads a table to find its types. Reports all warnings.
    pub async fn survey(
        ui: &Ui,
        mut spool: Spool,
        options: &'o ImportOptions,
        shape: Option<&Shape>,
        warn: &dyn Fn(&str),
    ) -> Result<Input<'o>, Failure> {
        // In other encodings, the second byte of a character can look like a bracket or a backslash.
        let encoding = options.encoding.get();
        if (encoding == encoding_rs::UTF_8 || encoding.is_single_byte())
            && let Some(divided) = spool.with_array_in_lines().await?
        {
            ui.note("the array is on one line, so messages count each of its items as a line");
            spool = divided;
        }
        let mut input = Input { spool, options, columns: Vec::new() };
        let mut table = match input.reader(warn).await? {
            Reader::Table(table) => table,
            Reader::Json(mut values) => {
                let Some(first) = values.next().await? else { return Ok(input) };
                if !values.is_array()
                    && values.next().await?.is_none()
                    && let Some(failure) = json_paths::explain_wrapper(&first, &options.key)
                {
                    return Err(failure);
                }
                if !options.types.is_empty() || !options.nulls.is_empty() || options.decimal.is_some() {
                    return Err(Failure::usage("--type, --null and --decimal apply only to tables")
                        .because("the input is JSON, whose values are stored as they are")
                        .hint("omit these options, and convert the values with jq"));
                }
                return Ok(input);
            }
        };
        let mut survey = Survey::new(&table.header);
        let mut progress = Progress::start(ui, "finding types", Unit::Bytes, Some(input.spool.size()));
        while let Some((position, row)) = table.next(options, warn).await? {
            // The next pass reports invalid rows.
            if let Ok(cells) = row {
                survey.add(position.line, &cells);
            }
            advance(&mut progress, table.rows.bytes()).await;
        }
        progress.finish();
        input.columns = survey.columns(options, shape, warn)?;
        Ok(input)
    }

    pub async fn pass(&self, ui: &Ui, label: &str) -> Result<Pass<'_>, Failure> {
        let reader = self.reader(&|_| {}).await?;
        let progress = Progress::start(ui, label, Unit::Bytes, Some(self.spool.size()));
        Ok(Pass { input: self, reader, progress, has_whole_keys: None })
    }

    async fn reader(&self, warn: &dyn Fn(&str)) -> Result<Reader, Failure> {
        let mut lines = Lines::with_encoding(self.spool.stream()?, self.options.encoding);
        while lines.number() < self.options.skip && lines.next().await?.is_some() {}
        Ok(match detect(&mut lines, self.options, self.options.delimiter, warn).await? {
            Format::Document(()) => Reader::Json(Box::new(JsonValues::new(lines))),
            Format::Table(header) => Reader::Table(Box::new(Table::new(lines, header, self.options)?)),
        })
    }
}

async fn advance(progress: &mut Progress, bytes: u64) {
    progress.set_position(bytes);
    // Reading a file never yields, so Ctrl-C would have to wait for its end.
    consume_budget().await;
}

impl Pass<'_> {
    /// Returns the next row or the reason why its record is invalid, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<(ValuePosition, Result<Row, String>)>, Failure> {
        let options = self.input.options;
        let (position, record) = match &mut self.reader {
            Reader::Json(values) => {
                let Some(text) = values.next().await? else { return Ok(None) };
                advance(&mut self.progress, values.bytes()).await;
                (values.position(), Record::from_json(&text, &options.key))
            }
            Reader::Table(table) => {
                let Some((position, row)) = table.next(options, &|_| {}).await? else { return Ok(None) };
                advance(&mut self.progress, table.rows.bytes()).await;
                (
                    position,
                    row.and_then(|cells| Record::from_cells(&cells, &table.header.keys, &self.input.columns)),
                )
            }
        };
        Ok(Some((position, record.and_then(|record| self.row(record, position)))))
    }

    fn row(&mut self, mut record: Record, position: ValuePosition) -> Result<Row, String> {
        let ImportOptions { prefix, key: key_names, pad, start, .. } = self.input.options;
        if key_names.is_empty() {
            let number = u128::from(start.unwrap_or(1)) + u128::from(position.number) - 1;
            record.key_parts.push(number.to_string());
        }
        if let Some(empty) = record.key_parts.iter().position(|part| part.trim().is_empty()) {
            return Err(format!("the key column {} is empty", shown(&key_names[empty])));
        }
        // As in the result of a query, `key` is then the row's key, and `value` is its whole value.
        let is_named_key = *key_names == ["key"];
        let is_whole = is_named_key && record.key_parts[0].starts_with(prefix.as_str());
        let has = |wanted: &str| record.fields.iter().any(|(name, _)| name == wanted);
        if is_named_key && (has("ts_text") || (is_whole && has("value") && has("ttl"))) {
            return Err("the record is a key with its metadata; use `nomad kv batch`".to_owned());
        }
        if is_named_key && !is_whole && record.key_parts[0].starts_with('/') && prefix.ends_with('/') {
            return Err(format!("the key {} does not begin with the prefix", shown(&record.key_parts[0])));
        }
        if *self.has_whole_keys.get_or_insert(is_whole) != is_whole {
            return Err("only some of the keys begin with the prefix".to_owned());
        }
        let key = if is_whole {
            record.fields.retain(|(name, _)| name != "key");
            record.key_parts.concat()
        } else {
            let parts = record.key_parts.iter().map(|part| padded(part, *pad));
            format!("{prefix}{}", parts.collect::<Result<Vec<String>, String>>()?.join("/"))
        };
        let value = match &record.fields[..] {
            [(name, value)] if is_whole && name == "value" => {
                let value = value.as_deref().unwrap_or("null");
                // A query returns a value that is not JSON as text.
                serde_json::from_str::<String>(value).unwrap_or_else(|_| value.to_owned())
            }
            fields => {
                let members = fields
                    .iter()
                    .filter_map(|(name, value)| Some(json(name, false) + ":" + value.as_deref()?));
                format!("{{{}}}", members.collect::<Vec<String>>().join(","))
            }
        };
        if value.len() > VALUE_MAX_BYTES {
            return Err(format!("the value has {} bytes, but the limit is {VALUE_MAX_BYTES}", value.len()));
        }
        let key = validate_user_key(key.as_bytes()).map_err(|failure| failure.one_line())?;
        Ok(Row { key, value: value.into() })
    }
}

fn padded(part: &str, pad: Option<u8>) -> Result<String, String> {
    match pad.map(usize::from).filter(|_| is_digits(part)) {
        Some(width) if part.len() > width => {
            Err(format!("{} has more digits than --pad {width}", shown(part)))
        }
        Some(width) => Ok(format!("{part:0>width$}")),
        None => Ok(part.to_owned()),
    }
}

impl Record {
    fn from_cells(cells: &[TextCell], keys: &[usize], columns: &[Column]) -> Result<Record, String> {
        let mut fields = Vec::new();
        for (column, cell) in columns.iter().zip(cells).filter(|(column, _)| !column.name.is_empty()) {
            fields.push((column.name.clone(), column.convert(cell)?));
        }
        let key_part = |&at: &usize| match columns[at].is_null(&cells[at]) {
            true => String::new(),
            false => cells[at].text.clone(),
        };
        Ok(Record { key_parts: keys.iter().map(key_part).collect(), fields })
    }

    fn from_json(text: &[u8], keys: &[String]) -> Result<Record, String> {
        let members = json_paths::members(text).map_err(|error| {
            // The error counts lines from the start of the record.
            format!(
                "the record is not a JSON object: {}",
                error.to_string().replace("at line", "at its line")
            )
        })?;
        let key_part = |key: &String| json_paths::key_part(&members, key);
        let key_parts = keys.iter().map(key_part).collect::<Result<Vec<String>, String>>()?;
        let fields = members.into_iter().map(|(name, value)| (name, Some(compact(value.get()))));
        Ok(Record { key_parts, fields: fields.collect() })
    }
}
