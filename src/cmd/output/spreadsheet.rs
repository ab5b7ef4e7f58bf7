//! What spreadsheets do to tables: they run some text as a formula, and they add rows of totals.
//!
//! A spreadsheet runs a cell that starts with `=`, `+`, `-` or `@`. An export puts an apostrophe before such text, and an
//! import removes it. In locales whose delimiter is the semicolon, a spreadsheet ignores the quotes of a comma-separated
//! file, so a cell can also start after a semicolon, a tab or a line break inside a value.

use std::borrow::Cow;

const CELL_ENDS: [char; 4] = [';', '\t', '\n', '\r'];
const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];
/// How spreadsheets and their users caption totals, in lower case.
const TOTAL_CAPTIONS: [&str; 14] = [
    "total",
    "totals",
    "grand total",
    "subtotal",
    "sum",
    "summe",
    "gesamt",
    "gesamtergebnis",
    "ergebnis",
    "totale",
    "totaal",
    "итого",
    "合计",
    "合計",
];

/// The parts of a text that could become cells, each with whether it needs an apostrophe. Apostrophes at the start of a
/// part do not change the answer, which makes [`guard`] reversible.
fn parts(text: &str) -> impl Iterator<Item = (&str, bool)> {
    text.split_inclusive(CELL_ENDS).enumerate().map(|(index, part)| {
        let start = part.trim_start_matches(|c: char| c == '\'' || c == '"' || c.is_whitespace());
        let starts_with_control = index == 0 && part.trim_start_matches('\'').starts_with(['\t', '\r']);
        (part, starts_with_control || start.starts_with(FORMULA_STARTS))
    })
}

/// Adds an apostrophe wherever a formula could start.
pub fn guard(text: &str) -> String {
    parts(text).flat_map(|(part, is_formula)| [if is_formula { "'" } else { "" }, part]).collect()
}

/// Reverses [`guard`].
pub fn unguard(text: &str) -> Cow<'_, str> {
    if !text.contains('\'') {
        return Cow::Borrowed(text);
    }
    let parts =
        parts(text).map(|(part, is_formula)| part.strip_prefix('\'').filter(|_| is_formula).unwrap_or(part));
    Cow::Owned(parts.collect())
}

/// Whether the text is a word such as `Total`. A word in lower case is more likely to be data.
pub fn is_total_caption(text: &str) -> bool {
    !text.starts_with(char::is_lowercase)
        && TOTAL_CAPTIONS.contains(&text.trim_end_matches(':').to_lowercase().as_str())
}

/// Returns the CSV cell for a text: guarded, and in quotes unless it is a plain word.
pub fn text_cell(text: &str) -> String {
    // An import refuses a caption of totals unless it is in quotes.
    let (guarded, is_plain) = (guard(text), |c: char| c.is_alphanumeric() || "_/:.-".contains(c));
    if guarded.chars().all(is_plain) && !is_total_caption(text) { guarded } else { quote(&guarded) }
}

/// Encloses a CSV cell in quotes.
pub fn quote(text: &str) -> String {
    format!("\"{}\"", text.replace('"', "\"\""))
}
