use super::check;
use crate::calendar::{DAY_MS, Day};
use crate::{Dialect, Moment, Output, Parser, Program, nearest};

#[test]
fn the_calendar_counts_every_day_once() {
    let mut day = Day { year: 1599, month: 1, day: 1 };
    for number in day.number()..(Day { year: 2401, ..day }).number() {
        assert_eq!(Moment::from_ms(number * DAY_MS).unwrap().day(), day);
        let is_leap = day.year % 4 == 0 && (day.year % 100 != 0 || day.year % 400 == 0);
        let lengths = [31, 28 + i64::from(is_leap), 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
        day = match day {
            Day { month: 12, day: 31, .. } => Day { year: day.year + 1, month: 1, day: 1 },
            _ if day.day == lengths[day.month as usize - 1] => Day { month: day.month + 1, day: 1, ..day },
            _ => Day { day: day.day + 1, ..day },
        };
    }
    assert_eq!(Day { year: 1970, month: 1, day: 1 }.number(), 0);
}

#[test]
fn times_have_the_values_of_the_dialect_that_names_them() {
    check(
        Dialect::Sql,
        &[
            (
                "[date('2024-03-01T01:00+02:00'), date(1709251200), date(1709251200000)]",
                r#"["2024-02-29","2024-03-01","2024-03-01"]"#,
            ),
            (
                "[datetime(-1), time('2024-03-01 4:05:06.7'), date(s), date(z)]",
                r#"["1969-12-31 23:59:59","04:05:06",null,null]"#,
            ),
            ("date('2024-02-10', 'start of month', '+1 month', '-1 day')", r#""2024-02-29""#),
            (
                "[date('2023-01-31', '+1 month'), date('2024-03-01', 'weekday 0')]",
                r#"["2023-03-03","2024-03-03"]"#,
            ),
            (
                "[DATE '2023-01-31' + INTERVAL '1 month', DATE '2024-03-01' - 1]",
                r#"["2023-02-28","2024-02-29"]"#,
            ),
            (
                "[date_sub('2024-03-01', INTERVAL n HOUR), '2024-03-01' + n * INTERVAL '1' YEAR]",
                r#"["2024-02-29 17:00:00","2031-03-01"]"#,
            ),
            ("strftime('%Y-%m %j %w %W %s', '2024-03-01')", r#""2024-03 061 5 09 1709251200""#),
            (
                "[date_format('2024-03-01', '%W, %M %e'), to_char('2024-03-01', 'Mon FMDD, YYYY')]",
                r#"["Friday, March 1","Mar 1, 2024"]"#,
            ),
            ("[year('2021-01-03'), EXTRACT(WEEK FROM '2021-01-03'), dayofweek('2021-01-03')]", "[2021,53,1]"),
            (
                "[date_trunc('quarter', '2024-06-30'), date_trunc('week', '2024-03-03')]",
                r#"["2024-04-01 00:00:00","2024-02-26 00:00:00"]"#,
            ),
            (
                "[DATE '2024-03-01' - '2024-02-01', datediff('2024-03-02 01:00', '2024-03-01 23:00')]",
                "[29,1]",
            ),
            (
                "[timestampdiff(YEAR, '2000-03-02', '2024-03-01'), julianday('2000-01-01 12:00')]",
                "[23,2451545.0]",
            ),
            ("EXTRACT(DAY FROM TIMESTAMP '2024-03-03 12:00' - '2024-03-01')", "2"),
            ("['2024-03-01T00:00:00Z' = DATE '2024-03-01', 1709251200 < '2024-03-02'::date]", "[true,true]"),
            (
                "[date(0) BETWEEN '1970-01-01' AND 1, date(0) > '1970', 0 IN (DATE '1970-01-01')]",
                "[true,true,true]",
            ),
            ("[date, timestamp, interval - 1, DATE '9999-12-31' + 1]", "[null,null,null,null]"),
            ("[concat(s, z, n), concat_ws('-', n, z, x)]", r#"["Köln7","7-2.5"]"#),
            (
                "DATE '2023-02-29'",
                "line 1, column 1: '2023-02-29' is not a time such as '2026-01-31' or '2026-01-31T12:00:00Z'",
            ),
            (
                "date(n, 'localtime')",
                "line 1, column 1: 'localtime' is not a supported modifier, such as '+1 day'",
            ),
        ],
    );
}

#[test]
fn a_builtin_is_encoded_with_its_own_tag() {
    let filter = Some(Parser::parse_scalar("date(at)", Dialect::Sql).unwrap());
    let program = Program { filter, output: Output::Rows(Vec::new()) };
    assert!(program.has_builtins());
    assert_eq!(program.encode()[..2], [1, 14]);
}

#[test]
fn the_nearest_name_is_a_likely_misspelling() {
    let known = ["id", "city", "name", "first_name", "line1", "quantity"];
    for (name, expected) in [
        ("City", Some("city")),
        ("nmae", Some("name")),
        ("firstName", Some("first_name")),
        ("quanity", Some("quantity")),
        ("ip", None),
        ("line2", None),
        ("last_login", None),
    ] {
        assert_eq!(nearest(name, known), expected, "{name}");
    }
}
