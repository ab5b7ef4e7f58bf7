//! Formats times by the patterns of SQLite, MySQL and PostgreSQL. The latter two are translated into the first.

use super::calendar::Moment;

/// The largest number of bytes that one byte of a pattern becomes.
pub(super) const GROWTH_MAX: usize = 8;

const MONTHS: [&str; 12] = [
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
];
const WEEKDAYS: [&str; 7] = ["Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"];
/// PostgreSQL's patterns with their codes in `strftime`. A pattern precedes those with which it starts.
const TEMPLATES: [(&str, char); 19] = [
    ("YYYY", 'Y'),
    ("YY", 'y'),
    ("IYYY", 'G'),
    ("IW", 'V'),
    ("Q", 'q'),
    ("MONTH", 'B'),
    ("MON", 'b'),
    ("MM", 'm'),
    ("DAY", 'A'),
    ("DY", 'a'),
    ("DDD", 'j'),
    ("DD", 'd'),
    ("HH24", 'H'),
    ("HH12", 'I'),
    ("HH", 'I'),
    ("MI", 'M'),
    ("SS", 'S'),
    ("AM", 'p'),
    ("PM", 'p'),
];

/// Returns the text for `%code` in `strftime`.
fn field(time: Moment, code: char) -> Option<String> {
    let day = time.day();
    let seconds = time.time_ms() / 1000;
    let two_digits = match code {
        'y' => day.year % 100,
        'm' => day.month,
        'd' => day.day,
        'H' => seconds / 3600,
        'I' => (seconds / 3600 + 11) % 12 + 1,
        'M' => seconds / 60 % 60,
        'S' => seconds % 60,
        'W' => (time.day_of_year() + 6 - time.weekday()) / 7,
        'U' => (time.day_of_year() + 6 - (time.weekday() + 1) % 7) / 7,
        'V' => (time.thursday().day_of_year() + 6) / 7,
        'Y' => return Some(format!("{:04}", day.year)),
        'G' => return Some(format!("{:04}", time.thursday().day().year)),
        'q' => return Some(((day.month + 2) / 3).to_string()),
        'e' => return Some(format!("{:2}", day.day)),
        'j' => return Some(format!("{:03}", time.day_of_year())),
        'f' => return Some(format!("{:02}.{:03}", seconds % 60, time.time_ms() % 1000)),
        's' => return Some(time.ms.div_euclid(1000).to_string()),
        'w' => return Some(((time.weekday() + 1) % 7).to_string()),
        'u' => return Some((time.weekday() + 1).to_string()),
        'p' => return Some(if seconds < 12 * 3600 { "AM" } else { "PM" }.to_owned()),
        'B' => return Some(MONTHS[day.month as usize - 1].to_owned()),
        'b' => return Some(MONTHS[day.month as usize - 1][..3].to_owned()),
        'A' => return Some(WEEKDAYS[time.weekday() as usize].to_owned()),
        'a' => return Some(WEEKDAYS[time.weekday() as usize][..3].to_owned()),
        'F' => return strftime(time, "%Y-%m-%d"),
        'T' => return strftime(time, "%H:%M:%S"),
        'R' => return strftime(time, "%H:%M"),
        '%' => return Some("%".to_owned()),
        _ => return None,
    };
    Some(format!("{two_digits:02}"))
}

fn unpadded(text: &str) -> String {
    text.parse::<i64>().map_or_else(|_| text.to_owned(), |number| number.to_string())
}

fn replace_codes(pattern: &str, field: &dyn Fn(char) -> Option<String>) -> Option<String> {
    let mut text = String::new();
    let mut chars = pattern.chars();
    while let Some(c) = chars.next() {
        match c {
            '%' => text += &field(chars.next()?)?,
            _ => text.push(c),
        }
    }
    Some(text)
}

/// SQLite's `strftime`. Returns `None` for an unknown code.
pub(super) fn strftime(time: Moment, pattern: &str) -> Option<String> {
    replace_codes(pattern, &|code| field(time, code))
}

/// MySQL's `date_format`. Returns `None` for an unknown code.
pub(super) fn date_format(time: Moment, pattern: &str) -> Option<String> {
    replace_codes(pattern, &|code| match code {
        'Y' | 'y' | 'm' | 'd' | 'H' | 'I' | 'S' | 'T' | 'p' | 'j' | 'w' | 'a' | 'b' | '%' => {
            field(time, code)
        }
        'M' => field(time, 'B'),
        'W' => field(time, 'A'),
        'h' => field(time, 'I'),
        'i' => field(time, 'M'),
        's' => field(time, 'S'),
        'v' => field(time, 'V'),
        'x' => field(time, 'G'),
        'c' => field(time, 'm').map(|month| unpadded(&month)),
        'e' => field(time, 'd').map(|day| unpadded(&day)),
        'k' => field(time, 'H').map(|hour| unpadded(&hour)),
        'l' => field(time, 'I').map(|hour| unpadded(&hour)),
        _ => None,
    })
}

/// PostgreSQL's `to_char`, without its padding of names. Returns `None` for an unknown pattern.
pub(super) fn to_char(time: Moment, pattern: &str) -> Option<String> {
    let starts_with =
        |text: &str, word: &str| text.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word));
    let mut text = String::new();
    let mut rest = pattern;
    while let Some(first) = rest.chars().next() {
        if let Some(quoted) = rest.strip_prefix('"') {
            let (literal, after) = quoted.split_once('"')?;
            text += literal;
            rest = after;
        } else if first.is_ascii_alphabetic() && first != 'T' {
            let is_unpadded = starts_with(rest, "FM");
            rest = if is_unpadded { &rest[2..] } else { rest };
            let (template, code) = TEMPLATES.iter().find(|(template, _)| starts_with(rest, template))?;
            let (written, after) = rest.split_at(template.len());
            let value = field(time, *code)?;
            let value = if is_unpadded { unpadded(&value) } else { value };
            text += &match written {
                _ if written == *template => value.to_uppercase(),
                _ if written.starts_with(char::is_lowercase) => value.to_lowercase(),
                _ => value,
            };
            rest = after;
        } else {
            text.push(first);
            rest = &rest[first.len_utf8()..];
        }
    }
    Some(text)
}
