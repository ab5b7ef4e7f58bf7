//! The fuzz targets of the SQL parser and of the programs that shards receive.

use nodenomad_query::{PageBuilder, Parameters, Program};

use super::compile::Query;

const ROWS: [&[u8]; 3] = [br#"{"a": 1, "b": "x", "c": [1.5, {"d": null}]}"#, br#"{"a": -9e300}"#, b"\xff"];
const QUERIES: [&str; 5] = [
    "SELECT date(u.a, '+1 month') d, group_concat(b ORDER BY a) FROM u WHERE a > now() - INTERVAL '2 days' GROUP BY d",
    "SELECT * FROM '/u/' AS OF '-3m' WHERE key >= '/u/a' AND b LIKE 'x%' ORDER BY key DESC LIMIT 5 OFFSET 1",
    "SELECT b, count(*) AS n, avg(a), count(DISTINCT c[0]) FROM '' GROUP BY 1 HAVING n > $1 ORDER BY 2 NULLS LAST",
    "SELECT DISTINCT CASE WHEN a IN (1, 2) THEN substr(b, -1) ELSE CAST(a AS TEXT) || 'é' END FROM '/' -- c",
    "EXPLAIN SELECT {x: -a % 3, \"y\": c[1].d IS NOT NULL}, round(a / 2.5e0, 1) FROM '/' WHERE a BETWEEN 0 AND 9;",
];

fn parameters() -> Parameters {
    Parameters::from([("1".to_owned(), 1.into())])
}

fn run(program: Program, extra_row: &[u8]) {
    let mut page = PageBuilder::new(program.clone());
    if ROWS.iter().chain([&extra_row]).all(|row| page.add(0, b"/u/a", row, None).is_ok()) {
        let data = program.decode_page(&page.finish()).expect("a page that was built can be decoded");
        assert!(data.rows.len() + data.groups.len() <= ROWS.len() + 1);
    }
}

/// Parses the input as a query, and runs its program.
pub fn query(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    match Query::parse(&text, &parameters()) {
        Ok(query) => run(query.program, input),
        Err(error) => {
            assert!(text.get(error.span.clone()).is_some() || error.span.len() == 1, "{error:?}");
            assert_eq!(error.excerpt(&text).lines().last().map(|carets| carets.ends_with('^')), Some(true));
        }
    }
}

/// Valid queries, and JSON documents.
pub fn query_samples() -> Vec<Vec<u8>> {
    QUERIES.iter().map(|text| text.as_bytes()).chain(ROWS).map(<[u8]>::to_vec).collect()
}

/// Decodes the input as a program and as one of its pages, and runs the program.
pub fn program(input: &[u8]) {
    if let Ok(program) = Program::decode(input) {
        _ = program.decode_page(&input.to_vec().into());
        run(program, input);
    }
}

/// Valid programs.
pub fn program_samples() -> Vec<Vec<u8>> {
    let encode = |text| Query::parse(text, &parameters()).expect("the samples are valid").program.encode();
    QUERIES.map(encode).to_vec()
}
