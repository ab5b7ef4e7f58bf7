//! Word wrapping of errors and warnings, with a hanging indent below the label.
//!
//! Guarantees: only spaces are replaced with line breaks. A command, and an excerpt with carets below it, stay on one
//! line even if they are too long: the terminal then folds the line, but still copies it as one.
//!
//! Hints mix prose with the commands of any program, so a hint breaks only after a comma, a semicolon or a colon, and
//! never after a quotation has begun. In other lines, that rule applies from the word `nomad` to the next break.

const HINT_LABEL: &str = "try";
const LABELS: [&str; 4] = ["error:", "because:", "warning:", "try:"];

/// Wraps the lines of `text` that start with a label, which may be colored.
pub fn labeled_lines(text: &str, columns: usize) -> String {
    let is_carets = |line: &&str| line.contains('^') && line.chars().all(|c| matches!(c, ' ' | '^'));
    let mut lines = text.split('\n').peekable();
    let mut wrapped = Vec::new();
    while let Some(line) = lines.next() {
        let is_excerpt = lines.peek().is_some_and(is_carets);
        wrapped.push(wrap(line, columns).filter(|_| !is_excerpt).unwrap_or_else(|| line.to_owned()));
    }
    wrapped.join("\n")
}

/// Returns `None` if the line has no label.
fn wrap(line: &str, columns: usize) -> Option<String> {
    let unindented = line.trim_start_matches(' ');
    let (label, message) = unindented.split_once(' ')?;
    let label = Some(without_color(label)).filter(|label| LABELS.contains(label))?;
    let indent = line.len() - unindented.len() + label.len() + 1;
    Some(line[..line.len() - message.len()].to_owned() + &hanging(message, label, indent, columns))
}

/// Wraps the message of `label`, which starts at column `indent`.
pub fn hanging(message: &str, label: &str, indent: usize, columns: usize) -> String {
    let mut text = String::new();
    let mut width = indent;
    for piece in pieces(message, label.trim_end_matches(':') == HINT_LABEL) {
        if width > indent && width + piece.trim_end().chars().count() > columns {
            text = format!("{}\n{}", text.trim_end(), " ".repeat(indent));
            width = indent;
        }
        text.push_str(&piece);
        width += piece.chars().count();
    }
    text
}

/// Splits a message after each space at which a line may break.
fn pieces(message: &str, is_hint: bool) -> Vec<String> {
    let mut pieces = vec![String::new()];
    let mut in_command = is_hint;
    let mut is_quoted = false;
    for spaced in message.split_inclusive(' ') {
        let word = spaced.trim_end();
        pieces.last_mut().expect("the list starts with one piece").push_str(spaced);
        in_command |= word.trim_start_matches(['`', '(']) == "nomad";
        // The apostrophe of a possessive begins no quotation.
        is_quoted |= in_command && word.trim_end_matches("'s").contains(['\'', '"', '`']);
        if !in_command || (!is_quoted && word.ends_with([',', ';', ':'])) {
            pieces.push(String::new());
            in_command = is_hint;
        }
    }
    pieces.retain(|piece| !piece.is_empty());
    pieces
}

/// Removes the escape sequences around a colored word. The first one ends with `m`.
fn without_color(word: &str) -> &str {
    word.strip_suffix("\x1b[0m").and_then(|colored| colored.split_once('m')).map_or(word, |(_, plain)| plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prose_breaks_at_spaces_below_its_label() {
        let text = "\x1b[1;31merror:\x1b[0m cannot read the key /a\nbecause: n2 did not respond in time";
        let expected = "\x1b[1;31merror:\x1b[0m cannot read the\n       key /a\nbecause: n2 did not\n         \
                        respond in\n         time";
        assert_eq!(labeled_lines(text, 22), expected);
        assert_eq!(labeled_lines(text, 80), text);
    }

    #[test]
    fn commands_stay_on_one_line() {
        for (text, expected) in [
            (
                "try: read the node's log, or convert it: iconv -f X -t UTF-8 FILE",
                "try: read the node's log,\n     or convert it:\n     iconv -f X -t UTF-8 FILE",
            ),
            (
                "warning: to cancel it, run nomad node undrain n4; it is safe",
                "warning: to cancel it,\n         run\n         nomad node undrain n4;\n         it is safe",
            ),
        ] {
            assert_eq!(labeled_lines(text, 22), expected);
        }
    }

    #[test]
    fn quotations_excerpts_and_unlabeled_lines_are_unchanged() {
        for text in [
            "try: nomad sql 'select a, b, c from t'",
            "try: nomad txn run \"put /a 1; put /b 2\"",
            "because: put /a 1; put /b 2; pit /c 3\n                             ^",
            "a line that has no label and is long",
        ] {
            assert_eq!(labeled_lines(text, 22), text);
        }
    }
}
