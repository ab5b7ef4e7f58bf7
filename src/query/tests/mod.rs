use proptest::prelude::*;

use super::sum::ExactSum;
use super::*;

mod builtins;

const ROW: &str =
    r#"{"n": 7, "x": 2.5, "s": "Köln", "t": true, "z": null, "key": 1, "l": [1, "a"], "o": {"p": 3}}"#;

fn evaluate(text: &str, dialect: Dialect) -> String {
    let row = StoredValue::parse(b"/k", ROW.as_bytes()).unwrap();
    let expr = match Parser::parse_scalar(text, dialect) {
        Ok(expr) => expr,
        Err(error) => return error.to_string(),
    };
    let result = expr.evaluate(&row).map(|value| value.to_string());
    // A shard must compute the same from the encoded program and the extracted fields.
    let program = Program { filter: None, output: Output::Rows(vec![expr.clone()]) };
    let mut page = PageBuilder::new(Program::decode(&program.encode()).unwrap());
    let added = page.add(0, b"/k", ROW.as_bytes(), None);
    let remote = added.map(|_| program.decode_page(&page.finish()).unwrap().rows[0].values[0].to_string());
    assert_eq!(remote, result, "{text}");
    result.unwrap_or_else(|error| error.to_string())
}

fn check(dialect: Dialect, cases: &[(&str, &str)]) {
    let results = cases.iter().map(|(text, expected)| (text, evaluate(text, dialect), expected));
    let wrong: Vec<_> = results.filter(|(_, actual, expected)| actual != **expected).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn sql_expressions_have_the_documented_values() {
    check(
        Dialect::Sql,
        &[
            ("1 + 2 * 3 - -4", "11"),
            ("[n / 2, n / 2.0, -n % 4, n / 0, 2 ^ 3]", "[3,3.5,-3,null,8.0]"),
            ("[n > x, n = 7.0, n = '7', z = z, missing IS NULL]", "[true,true,null,null,true]"),
            ("9007199254740993 > 9007199254740992.0", "true"),
            ("[z AND false, z OR true, z AND true, NOT z, NOT n = 7]", "[false,true,null,null,false]"),
            ("[n IN (1, 7), n IN (1, z), n NOT IN (1, 2), 'a' IN l]", "[true,null,true,true]"),
            ("[n BETWEEN 1 AND 7, n NOT BETWEEN z AND 3]", "[true,true]"),
            ("[s LIKE 'K_l%', s LIKE 'k%', s ILIKE 'k%', 'aXbXc' LIKE '%X_']", "[true,false,true,true]"),
            ("['5%' LIKE '5!%' ESCAPE '!', '55' LIKE '5!%' ESCAPE '!']", "[true,false]"),
            ("[z IS DISTINCT FROM 1, z IS NOT TRUE, t IS TRUE]", "[true,true,true]"),
            (r#"[key, "key", value.key, o.p, l[-1], l[2], o['p']]"#, r#"["/k",1,1,3,"a",null,3]"#),
            ("s || '''' || n + 1", r#""Köln'8""#),
            ("[length(s), substr(s, 2, 2), substr(s, -1), instr(s, 'l')]", r#"[4,"öl","n",3]"#),
            (
                "[round(x), round(1234.567, 1), CAST(' 12 ' AS INTEGER), typeof(l)]",
                r#"[3.0,1234.6,12,"array"]"#,
            ),
            ("[CASE WHEN z THEN 1 WHEN t THEN 2 END, CASE z WHEN z THEN 1 ELSE 0 END]", "[2,0]"),
            ("coalesce(z, nullif(n, 7), 'none') -- comment", r#""none""#),
            ("-9223372036854775808", "-9223372036854775808"),
            ("9223372036854775807 + 1", "numeric overflow in +"),
            ("1e308 * 10", "numeric overflow in *"),
            ("[12345678901234567891 > 12345678901234567890, 10000000000000000000 = 1e19]", "[true,true]"),
            ("[9223372036854775808 > 9223372036854775807, 9223372036854775808 < -1.5]", "[true,false]"),
            (
                "[round(12345678901234567891), 12345678901234567891 || '']",
                r#"[12345678901234567891,"12345678901234567891"]"#,
            ),
            ("12345678901234567891 - 1", "numeric overflow in -"),
            ("[key(), value().n, value.n]", r#"["/k",7,7]"#),
        ],
    );
}

#[test]
fn cypher_has_its_own_quotes_equality_and_addition() {
    check(
        Dialect::Cypher,
        &[
            (r#""a\"\n" + 'b' // comment"#, r#""a\"\nb""#),
            ("[n = '7', n <> '7', [1, z] = [1, z], 2 IN l, `n`, key]", "[false,true,null,false,7,1]"),
            ("[l + 2, {a: n}.a, s STARTS WITH 'K', t XOR t]", r#"[[1,"a",2],7,true,false]"#),
        ],
    );
}

#[test]
fn syntax_errors_have_a_position_and_name_what_is_expected() {
    check(
        Dialect::Sql,
        &[
            ("n >", "line 1, column 4: expected an expression, found the end of the text"),
            ("'ö' ||\n  (n", "line 2, column 5: expected `)`, found the end of the text"),
            ("s = 'a", "line 1, column 5: the closing ' is missing"),
            ("1 < n < 9", "line 1, column 7: a chain of comparisons is not supported"),
            ("n IN (SELECT 1)", "line 1, column 7: a subquery is not supported"),
            ("now()", "line 1, column 1: the current time is not available here"),
            ("abs(1, 2)", "line 1, column 1: abs takes 1 argument, not 2"),
            ("sum(n)", "line 1, column 1: the aggregate sum is not allowed in this expression"),
            ("$city", "line 1, column 1: the parameter $city has no value"),
        ],
    );
    let error = Parser::parse_scalar("n + FROM", Dialect::Sql).unwrap_err();
    assert_eq!(error.excerpt("n + FROM"), "n + FROM\n    ^^^^");
}

#[test]
fn deep_and_large_expressions_are_refused() {
    for (before, after) in
        [("(", ")"), ("NOT ", ""), ("- ", ""), ("", "+n"), ("", ".a"), ("[", "]"), ("", " IS NULL")]
    {
        let nested = |levels| format!("{}n{}", before.repeat(levels), after.repeat(levels));
        assert!(!evaluate(&nested(NESTING_MAX - 1), Dialect::Sql).contains("levels"), "{before}{after}");
        assert!(evaluate(&nested(5000), Dialect::Sql).contains("more than 64 levels"), "{before}{after}");
    }
    assert_eq!(evaluate(&["n = 1"; 5000].join(" OR "), Dialect::Sql), "false");
    let grow = |text| format!("replace({text}, 'a', '{}')", "a".repeat(1000));
    let huge = grow(grow(grow("'a'".to_owned())));
    assert_eq!(evaluate(&huge, Dialect::Sql), "an intermediate result is too large to evaluate");
    assert!(Program::decode(&[vec![1], [10, 0].repeat(100_000)].concat()).is_err());
    assert_eq!(json::parse("[".repeat(100_000).as_bytes()), Ok(None));
}

#[test]
fn the_deepest_expressions_fit_half_the_stack_of_a_thread() {
    let deepest = || {
        // Each level passes through all rules of the grammar.
        let open = "n OR n XOR n AND NOT n LIKE n || n + n * n ^ -CASE WHEN ";
        assert!(evaluate(&open.repeat(1000), Dialect::Sql).contains("more than 64 levels"));
        let (open, close) = ("[".repeat(json::DEPTH_MAX), "]".repeat(json::DEPTH_MAX));
        let lists = format!("{}value{}", "[".repeat(NESTING_MAX - 1), "]".repeat(NESTING_MAX - 1));
        let program = returning(&[lists.as_str()]);
        let mut page = PageBuilder::new(Program::decode(&program.encode()).unwrap());
        page.add(0, b"k", (open + &close).as_bytes(), None).unwrap();
        let text = program.decode_page(&page.finish()).unwrap().rows[0].values[0].to_string();
        assert_eq!(text.len(), 2 * (json::DEPTH_MAX + NESTING_MAX - 1));
    };
    std::thread::Builder::new().stack_size(1 << 20).spawn(deepest).unwrap().join().unwrap();
}

fn returning(columns: &[&str]) -> Program {
    let columns = columns.iter().map(|text| Parser::parse_scalar(text, Dialect::Sql).unwrap());
    Program { filter: None, output: Output::Rows(columns.collect()) }
}

#[test]
fn the_work_for_one_row_is_bounded() {
    let add = |columns: &[&str], value: &str| {
        PageBuilder::new(returning(columns)).add(0, b"k", value.as_bytes(), None)
    };
    // All columns share one budget, and an operand counts even if the result is small.
    let text = "x".repeat(1 << 20);
    assert_eq!(add(&["value = value"; 100], &text), Ok(true));
    assert_eq!(add(&["value = value"; 200], &text), Err(EvalError::TooLarge("the work for one row")));
    assert_eq!(add(&["[value] IS NULL"; 40], &text), Err(EvalError::TooLarge("an intermediate result")));

    // An object takes a hundred times as much memory as text, and all fields share one limit.
    let objects = format!("[{}0]", r#"{"":0},"#.repeat(50_000));
    let document = format!(r#"{{"a": {objects}, "b": {objects}}}"#);
    assert_eq!(add(&["a IS NULL"], &document), Ok(true));
    assert_eq!(add(&["a IS NULL", "b IS NULL"], &document), Err(EvalError::TooLarge("a JSON value")));
    let object = Value::from_stored(br#"{"":0}"#).unwrap();
    assert!(object.size() > 600);
    let filter = Some(Expr::Literal(Value::List(vec![object; 30_000])));
    assert!(Program::decode(&Program { filter, ..returning(&[]) }.encode()).is_err());

    let constant = |text: &str| Parser::parse_scalar(text, Dialect::Sql).unwrap().constant();
    assert_eq!(constant("'a' || 1"), Some("a1".into()));
    assert_eq!(constant(&format!("replace('{0}', 'a', '{0}')", "a".repeat(1000))), None);
}

fn documents() -> impl Strategy<Value = String> {
    let leaf =
        prop::sample::select(vec!["0", "-12", "1.5", "2e3", "true", "null", r#""é\n\ud83d\ude00""#, r#""""#]);
    let name = || prop::sample::select(vec!["a", "b", "\\u0061"]);
    leaf.prop_map(str::to_owned).prop_recursive(3, 12, 4, move |value| {
        let field = (name(), value.clone()).prop_map(|(name, value)| format!("\"{name}\" : {value}"));
        prop_oneof![
            prop::collection::vec(value, 0..3).prop_map(|items| format!("[{}]", items.join(","))),
            prop::collection::vec(field, 0..4).prop_map(|fields| format!("{{ {}}}", fields.join(", "))),
        ]
    })
}

proptest! {
    #[test]
    fn extraction_agrees_with_a_full_parse(document in documents(), damage in any::<Option<prop::sample::Index>>()) {
        let mut document = document.into_bytes();
        if let Some(damage) = damage {
            document.remove(damage.index(document.len()));
        }
        let parsed = json::parse(&document).unwrap();
        let reference = serde_json::from_slice::<serde_json::Value>(&document);
        // serde_json refuses unpaired surrogates.
        if reference.is_ok() || !document.windows(2).any(|pair| pair == b"\\u") {
            prop_assert_eq!(&parsed, &reference.ok().map(Value::from));
        }
        let program = Program { filter: None, output: Output::Rows(vec![Expr::Field("a".to_owned())]) };
        let mut page = PageBuilder::new(program.clone());
        page.add(0, b"k", &document, None).unwrap();
        prop_assert_eq!(page.not_json(), u64::from(parsed.is_none()));
        let field = parsed.and_then(|document| document.get("a").cloned()).unwrap_or_default();
        prop_assert_eq!(&program.decode_page(&page.finish()).unwrap().rows[0].values, &[field]);
    }

    #[test]
    fn sums_are_exact_in_any_order(
        terms in prop::collection::vec((any::<i32>(), 0..80u32), 1..40),
        noise in prop::collection::vec(-1e30..1e30f64, 0..10),
    ) {
        let sum_of = |terms: &mut dyn Iterator<Item = f64>| {
            let mut sum = ExactSum::default();
            terms.for_each(|term| sum.add(&Value::Float(term)).unwrap());
            sum
        };
        let exact: Vec<i128> = terms.iter().map(|(digits, shift)| i128::from(*digits) << shift).collect();
        let expected = Value::Float(exact.iter().sum::<i128>() as f64);
        let mut sum = sum_of(&mut noise.iter().copied().chain(exact.iter().rev().map(|term| *term as f64)));
        sum.merge(&sum_of(&mut noise.iter().rev().copied()), -1).unwrap();
        prop_assert_eq!(sum.total().unwrap(), expected.clone());
        prop_assert_eq!(sum_of(&mut exact.iter().map(|term| *term as f64)).total().unwrap(), expected);
    }
}
