use super::{Parameters, Query};

fn parse(text: &str) -> Result<Query, super::SyntaxError> {
    Query::parse(text, &Parameters::from([("p".to_owned(), "/u/".into())]))
}

/// Each case is a query in which `^` marks the position of the error, and the error's message.
fn check_errors(cases: &[(&str, &str)]) {
    let errors = cases.iter().map(|(marked, message)| {
        let error = parse(&marked.replace('^', "")).err().map(|error| (error.span.start, error.message));
        (marked, error, Some((marked.find('^').unwrap(), (*message).to_owned())))
    });
    let wrong: Vec<_> = errors.filter(|(_, actual, expected)| actual != expected).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn unsupported_syntax_is_refused_by_name() {
    check_errors(&[
        ("^DELETE FROM '/u/'", "DELETE is not supported"),
        ("^WITH a AS (SELECT 1) SELECT 1", "WITH is not supported"),
        ("SELECT a FROM '/u/' ^JOIN '/v/' ON a = b", "a join is not supported"),
        ("SELECT a FROM '/u/' u ^LEFT JOIN '/v/' v", "a join is not supported"),
        ("SELECT a FROM '/u/'^, '/v/'", "a join is not supported"),
        ("SELECT u.a FROM person AS u ^JOIN b", "a join is not supported"),
        ("SELECT a FROM ^(SELECT 1)", "a subquery is not supported"),
        ("SELECT a FROM '/u/' ^UNION SELECT 1", "UNION is not supported"),
        ("SELECT sum(a) ^OVER () FROM '/u/'", "a window function is not supported"),
        ("SELECT a FROM '/u/'; ^SELECT 1", "a second statement is not supported"),
    ]);
    for (column, refused, alternative) in [
        ("sum(a) OVER ()", "a window function", "ORDER BY with LIMIT"),
        ("ROW_NUMBER() OVER (ORDER BY a)", "a window function", "ORDER BY with LIMIT"),
        ("IIF(a > 1, 1, 0)", "the function IIF", "CASE WHEN"),
        ("a GLOB 'x*'", "the operator GLOB", "LIKE or ILIKE"),
    ] {
        let error = parse(&format!("SELECT {column} FROM '/u/'")).unwrap_err();
        assert_eq!(error.message, format!("{refused} is not supported"));
        assert!(error.hint.as_deref().is_some_and(|hint| hint.starts_with(alternative)), "{error:?}");
    }
}

#[test]
fn mistakes_are_reported_at_their_position() {
    check_errors(&[
        ("SELECT a ^FORM '/u/'", "expected `,`, AS or FROM, found `FORM`"),
        ("SELECT a FROM '/u/' ^WHRE a = 1", "expected a clause or the end of the query, found `WHRE`"),
        (
            "SELECT a FROM ^WHERE a",
            "expected a key prefix in single quotes, or the name of a schema, found `WHERE`",
        ),
        ("SELECT a FROM ^'_/nodes/'", "keys that start with _/ are cluster metadata"),
        ("SELECT a FROM '/u/' GROUP ^a", "expected BY, found `a`"),
        ("SELECT a FROM '/u/' LIMIT 1 ^WHERE a", "WHERE is out of place"),
        ("SELECT a FROM '/u/' LIMIT ^-1", "LIMIT needs an integer of at least 0"),
        ("SELECT a FROM '/u/' ORDER BY ^2", "there is no column 2; the query has 1"),
        ("SELECT a, ^a FROM '/u/'", "two columns are named a"),
        ("SELECT ^a, count(*) FROM '/u/'", "a is neither in GROUP BY nor inside an aggregate"),
        ("SELECT ^a / 2 FROM '/u/' GROUP BY a / 2.0", "a is neither in GROUP BY nor inside an aggregate"),
        ("SELECT sum(a) AS a, ^a + 1 FROM '/u/'", "a is neither in GROUP BY nor inside an aggregate"),
        ("SELECT a FROM '/u/' WHERE ^count(*) > 1", "the aggregate count is not allowed in WHERE"),
        ("SELECT DISTINCT a FROM '/u/' ORDER BY ^b", "with DISTINCT, ORDER BY can use only selected columns"),
    ]);
}

#[test]
fn aliases_cannot_multiply_a_parameter_without_bound() {
    let objects = super::Value::from_stored(format!("[{}0]", r#"{"":0},"#.repeat(2000)).as_bytes()).unwrap();
    let parameters = Parameters::from([("p".to_owned(), objects)]);
    let copies = |count| format!("SELECT $p AS a FROM '' ORDER BY [{}]", vec!["a"; count].join(","));
    assert!(Query::parse(&copies(2), &parameters).unwrap().memory_bytes() > 3 << 20);
    assert!(Query::parse(&copies(50), &parameters).unwrap_err().message.contains("too large"));
}

#[test]
fn conditions_on_the_key_narrow_the_scan() {
    for (filter, expected) in [
        ("a = 1", "/u/../u0"),
        ("key > '/u/b' AND '/u/d' >= key", r"/u/b\x00../u/d\x00"),
        ("key LIKE '/u/a_c%'", "/u/a../u/b"),
        ("key IN ('/u/b', '/v/', '/u/a', '/u/b')", r"/u/a../u/a\x00 /u/b../u/b\x00"),
        ("key = '/u/a' OR a = 1", "/u/../u0"),
        ("key NOT BETWEEN '/u/a' AND '/u/b'", "/u/../u0"),
        ("key < '/a'", ""),
    ] {
        let ranges = parse(&format!("SELECT * FROM $p WHERE {filter}")).unwrap().ranges.into_iter();
        let ranges = ranges.map(|it| {
            format!("{}..{}", it.start.name().escape_ascii(), it.end.unwrap().name().escape_ascii())
        });
        assert_eq!(ranges.collect::<Vec<_>>().join(" "), expected, "{filter}");
    }
}

#[test]
fn as_of_applies_the_offset_of_a_time() {
    let as_of = |time: &str| {
        let text = format!("SELECT a FROM '/u/' AS OF {time}");
        let mut parser = nodenomad_query::Parser::new(&text, nodenomad_query::Dialect::Sql).unwrap();
        super::select::parse(&mut parser).ok().and_then(|select| select.as_of)
    };
    let at = |ms| Some(super::select::AsOf::At(nodenomad_model::clock::time::Timestamp::from_ms(ms)));
    assert_eq!(as_of("'2026-12-26T00:51:00.411+02:00'"), at(1_798_239_060_411));
    for time in [
        "'2026-12-25T22:51:00Z'",
        "'2026-12-25 22:51:00'",
        "'2026-12-26T00:51:00+02:00'",
        "'2026-12-25T17:51:00.000-05:00'",
        "'2026-12-26 4:21 +0530'",
        "1798239060",
    ] {
        assert_eq!(as_of(time), at(1_798_239_060_000), "{time}");
    }
    for time in
        ["'2026-12-25T22:51:00.1+2'", "'2026-12-25T22:51:00.1+24:00'", "'2026-12-25T22:51.5Z'", "12345"]
    {
        assert_eq!(as_of(time), None, "{time}");
    }
}

#[test]
fn a_view_refuses_what_it_cannot_maintain() {
    let view = |text: &str| super::views::ViewQuery::parse(text).map_err(|error| error.message);
    for (text, message) in [
        ("SELECT count(*) FROM '/u/' WHERE at > now()", "the current time is not available here"),
        ("SELECT count(*) FROM '/u/' WHERE at > date('now')", "the current time is not available here"),
        ("SELECT group_concat(a) FROM '/u/'", "a view cannot maintain group_concat"),
    ] {
        assert_eq!(view(text).err().as_deref(), Some(message), "{text}");
    }
}

#[test]
fn every_function_but_typeof_computes_with_a_column() {
    for (function, is_computed) in [("typeof", false), ("lower", true), ("date", true)] {
        let query = parse(&format!("SELECT {function}(value) FROM '/u/'")).unwrap();
        assert_eq!(query.written.hiding.columns, [("value".to_owned(), is_computed)], "{function}");
    }
}
