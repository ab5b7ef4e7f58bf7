//! Numbers as spreadsheets write them: with a decimal point or a decimal comma, and with grouped digits.

/// Characters that group digits with either decimal mark.
const GROUP_MARKS: [char; 5] = [' ', '\u{a0}', '\u{202f}', '\'', '’'];
const MINUS_SIGNS: [char; 2] = ['-', '−'];

/// The character before a fraction. The other one groups digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum DecimalMark {
    Point,
    Comma,
}

/// Converts a finite number to JSON. The digits are copied, so nothing is rounded.
pub fn to_json(text: &str, mark: DecimalMark) -> Option<String> {
    let (decimal, group) = if mark == DecimalMark::Point { ('.', ',') } else { (',', '.') };
    let sign = if text.starts_with(MINUS_SIGNS) { "-" } else { "" };
    let unsigned = text.strip_prefix(MINUS_SIGNS).or(text.strip_prefix('+')).unwrap_or(text);
    if !unsigned.starts_with(|c: char| c.is_ascii_digit() || c == decimal) {
        return None;
    }
    let (mantissa, exponent) = unsigned.split_at(unsigned.find(['e', 'E']).unwrap_or(unsigned.len()));
    let (whole, fraction) = match mantissa.split_once(decimal) {
        Some((whole, fraction)) => (whole, Some(fraction)),
        None => (mantissa, None),
    };
    let groups: Vec<&str> = whole.split(|c: char| c == group || GROUP_MARKS.contains(&c)).collect();
    let is_grouped = groups[0].len() <= 3
        && !groups[0].starts_with('0')
        && groups[1..].iter().all(|digits| digits.len() == 3)
        && exponent.is_empty();
    let is_whole =
        whole.is_empty() || (groups.iter().copied().all(is_digits) && (groups.len() == 1 || is_grouped));
    if !is_whole || !fraction.is_none_or(is_digits) {
        return None;
    }
    let digits = groups.concat();
    let digits = Some(digits.trim_start_matches('0')).filter(|digits| !digits.is_empty()).unwrap_or("0");
    let point = if fraction.is_some() { "." } else { "" };
    let json = format!("{sign}{digits}{point}{}{exponent}", fraction.unwrap_or_default());
    json.parse::<f64>().is_ok_and(f64::is_finite).then_some(json)
}

/// Whether the text consists of one or more ASCII digits.
pub fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Whether text is a number in some notation, such as `1,5`, `1 000`, `12%` or `007`.
pub fn resembles_number(text: &str) -> bool {
    let is_numeric = |c: char| c.is_numeric() || c.is_whitespace() || ",.'".contains(c);
    let digits = text.trim_matches(|c| "+-−%$€£()".contains(c));
    digits.chars().all(is_numeric) && digits.contains(char::is_numeric)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_read_with_either_decimal_mark() {
        for (text, with_point, with_comma) in [
            ("-12", "-12", "-12"),
            ("+007", "7", "7"),
            ("1.50", "1.50", ""),
            ("−0,125", "", "-0.125"),
            (".5", "0.5", ""),
            ("1,234", "1234", "1.234"),
            ("1.234.567,8", "", "1234567.8"),
            ("1\u{a0}234,5", "", "1234.5"),
            ("1'234.5", "1234.5", ""),
            ("1.234E+03", "1.234E+03", ""),
            ("1e-05", "1e-05", "1e-05"),
        ] {
            let read = [DecimalMark::Point, DecimalMark::Comma].map(|mark| to_json(text, mark));
            assert_eq!(read.map(Option::unwrap_or_default), [with_point, with_comma], "{text}");
        }
        for text in ["", "-", ".", "1.", "1e", "1e999", "inf", "NaN", "--1", "1,23,4", "31.01.2026", "5 kg"] {
            assert_eq!(
                to_json(text, DecimalMark::Point).or(to_json(text, DecimalMark::Comma)),
                None,
                "{text}"
            );
        }
    }
}
