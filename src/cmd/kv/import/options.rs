//! The options that say how a file is read, and how its records become keys.

use clap::ValueEnum;
use serde::Serialize;

use crate::input::cells::parse_delimiter;
use crate::input::lines::EncodingArg;
use crate::input::numbers::DecimalMark;

#[derive(Debug, clap::Args)]
pub struct ImportOptions {
    /// The start of every key, such as /order/
    #[arg(long, value_name = "PREFIX")]
    pub prefix: String,

    /// The column or JSON path, such as user.id, that completes the key; several are joined by / in this order.
    /// By default, the rows are numbered
    #[arg(long, value_name = "COLUMN", value_delimiter = ',')]
    pub key: Vec<String>,

    /// Number the rows from N instead of 1, even if the prefix has numbered rows
    #[arg(long, value_name = "N", conflicts_with = "key")]
    pub start: Option<u64>,

    /// Pad whole numbers in keys with zeros to this width, so that 9 sorts before 10
    #[arg(long, value_name = "DIGITS", value_parser = clap::value_parser!(u8).range(1..=40))]
    pub pad: Option<u8>,

    /// The type of a column: string, integer, number, boolean or json
    #[arg(long = "type", value_name = "COLUMN=TYPE", value_parser = parse_type)]
    pub types: Vec<(String, ColumnType)>,

    /// Treat cells with this text as empty, such as NA
    #[arg(long = "null", value_name = "TEXT", allow_hyphen_values = true)]
    pub nulls: Vec<String>,

    /// The decimal mark of all numbers. By default, it is detected for each column
    #[arg(long, value_name = "MARK")]
    pub decimal: Option<DecimalMark>,

    /// Cell delimiter: one character, or `tab`. By default, tab, comma, semicolon or | is detected
    #[arg(long, value_name = "CHAR", value_parser = parse_delimiter)]
    pub delimiter: Option<u8>,

    /// Skip this many lines before looking for the header
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    pub skip: u64,

    /// Accept a header whose names look like data, such as years
    #[arg(long)]
    pub header: bool,

    #[command(flatten)]
    pub encoding: EncodingArg,

    /// Keep spaces around cells, apostrophes before formulas, and rows of totals, as for a database's export
    #[arg(long)]
    pub raw: bool,
}

/// The JSON type of a column's values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ColumnType {
    String,
    Integer,
    Number,
    Boolean,
    Json,
    /// A quoted cell is text, an array or an object, and any other is a number or a boolean.
    #[value(skip)]
    Mixed,
}

impl ColumnType {
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

fn parse_type(argument: &str) -> Result<(String, ColumnType), String> {
    let parsed = argument
        .rsplit_once('=')
        .and_then(|(column, name)| Some((column.to_owned(), ColumnType::from_str(name, true).ok()?)));
    parsed.ok_or_else(|| "expected COLUMN=string, integer, number, boolean or json".to_owned())
}

/// Finds a name as it is written, or else the only one that differs in letter case.
pub fn find_name(names: &[&str], wanted: &str) -> Option<usize> {
    let wanted = wanted.trim();
    names.iter().position(|name| *name == wanted).or_else(|| {
        let wanted = wanted.to_lowercase();
        let mut similar = (0..names.len()).filter(|index| names[*index].to_lowercase() == wanted);
        similar.next().filter(|_| similar.next().is_none())
    })
}
