use super::*;
use proptest::prelude::*;

fn commands(text: &str) -> Vec<ScriptCommand> {
    parse(text.as_bytes())
        .unwrap_or_else(|error| panic!("{text}: {error}"))
        .into_iter()
        .map(|step| step.act)
        .collect()
}

fn error(text: &str) -> String {
    parse(text.as_bytes()).expect_err(text).to_string()
}

#[test]
fn commands_words_and_comments() {
    let script = "# counts\nget /a; put '/b c' \"x\\n\\x00\\\"\"\nincr n -2 # down\nincr n\ndel \\#a\nrange a\\ b\nrange";
    let key = |text: &'static str| Bytes::from_static(text.as_bytes());
    assert_eq!(
        commands(script),
        [
            ScriptCommand::Get { key: key("/a") },
            ScriptCommand::Put { key: key("/b c"), value: key("x\n\0\"") },
            ScriptCommand::Incr { key: key("n"), by: -2 },
            ScriptCommand::Incr { key: key("n"), by: 1 },
            ScriptCommand::Del { key: key("#a") },
            ScriptCommand::Range { start: Some(key("a b")), end: None },
            ScriptCommand::Range { start: None, end: None },
        ]
    );
}

#[test]
fn branches_on_one_line_or_many() {
    let one = commands("if /a == 1 and absent /b then put /b 2; get /a else get /b end");
    let many = commands("if /a == 1 and absent /b\nthen\n  put /b 2\n  get /a\nelse\n  get /b\nend\n");
    assert_eq!(one.len(), 1);
    assert_eq!(
        format!("{one:?}").replace(|c: char| c.is_ascii_digit(), ""),
        format!("{many:?}").replace(|c: char| c.is_ascii_digit(), "")
    );
    let ScriptCommand::If { conditions, then, otherwise } = &one[0] else { panic!() };
    assert_eq!((conditions.len(), then.len(), otherwise.len()), (2, 2, 1));
    let nested = commands("if exists a; then if version a == 7; then del a; end; end");
    assert!(nested[0].writes() && !commands("if exists a then get a end")[0].writes());
}

#[test]
fn quoted_word_is_not_a_keyword() {
    let ScriptCommand::If { conditions, .. } =
        &commands("if absent == x and 'end' == y then put k end; end")[0]
    else {
        panic!()
    };
    assert_eq!(conditions[0], Condition::Is { key: "absent".into(), value: "x".into() });
    assert_eq!(commands("put k end"), [ScriptCommand::Put { key: "k".into(), value: "end".into() }]);
    assert!(error("'get' a").contains("`get` is not a command"));
}

#[test]
fn errors_report_line_and_column() {
    for (text, expected) in [
        ("get /a\npit /b 1", "line 2, column 1: `pit` is not a command"),
        ("put /ä", "line 1, column 7: missing argument; usage: put KEY VALUE"),
        ("put /ä two words", "line 1, column 12: unexpected argument `words`"),
        ("incr n x", "line 1, column 8: `x` is not a whole number"),
        ("get \"a\\q\"", "line 1, column 7: unknown escape sequence"),
        ("\n  get 'a", "line 2, column 7: this quote is never closed"),
        ("if a = 1 then get a end", "line 1, column 6: expected `==`"),
        ("if absent a get a end", "line 1, column 13: expected `then`"),
        ("if absent a then get a", "line 1, column 23: the `if` at line 1, column 1 has no `end`"),
        ("get a; end", "line 1, column 8: this keyword has no matching `if`"),
        ("if version a == now then end", "line 1, column 17: `now` is not a timestamp"),
    ] {
        assert!(error(text).starts_with(expected), "{text:?}: {}", error(text));
    }
}

#[test]
fn incomplete_input_is_distinguished_from_errors() {
    for (text, unfinished) in [
        ("if absent a", true),
        ("if absent a then put a 1\n", true),
        ("put a 'x\n", true),
        ("put a", false),
        ("if absent a then pit", false),
    ] {
        assert_eq!(parse(text.as_bytes()).unwrap_err().unfinished, unfinished, "{text}");
    }
}

#[test]
fn depth_and_length_are_bounded() {
    let deep = |depth| "if exists a then ".repeat(depth) + &" end".repeat(depth);
    assert!(parse(deep(DEPTH_MAX).as_bytes()).is_ok());
    assert!(error(&deep(DEPTH_MAX + 1)).contains("at most"));
    assert!(parse(&vec![b'#'; SCRIPT_MAX_BYTES + 1]).is_err());
}

#[test]
fn line_ends_do_not_change_a_script() {
    for text in ["# note\nput a \\\n  1\nif exists a\nthen put b 'x\ny' end\n", "put b \"x\ny\"\nget b\\\nc"]
    {
        for end in ["\r\n", "\r"] {
            assert_eq!(parse(text.replace('\n', end).as_bytes()), parse(text.as_bytes()), "{end:?}");
        }
    }
    for value in ["x\r\ny", "x\ry"] {
        let put = ScriptCommand::Put { key: "k".into(), value: value.into() };
        assert_eq!(commands(&format!("put k '{value}'\n")), [put], "these are not the script's line ends");
    }
}

#[test]
fn keywords_are_case_insensitive_and_keys_are_not() {
    assert_eq!(
        commands("IF Absent A AND EXISTS b THEN PUT A End; RANGE a ELSE Incr N END"),
        commands("if absent A and exists b then put A End; range a else incr N end")
    );
    let range = ScriptCommand::Range { start: Some("AND".into()), end: Some("END".into()) };
    let ScriptCommand::If { then, .. } = &commands("if exists a then range AND END end")[0] else { panic!() };
    assert_eq!((&then[0].act, &commands("RANGE AND END")[0]), (&range, &range));
}

#[test]
fn an_apostrophe_does_not_swallow_the_next_line() {
    let error = parse(b"put /n1 O'Brien\nput /n2 O'Neil\n").unwrap_err();
    assert!(error.to_string().starts_with("line 1, column 10: this quote opens inside a word"), "{error}");
    assert!(!error.unfinished);
    // This is how programs quote an apostrophe for a shell.
    for text in ["put k 'it'\\''s\nok'", "put k 'it'\"'\"'s\nok'"] {
        assert_eq!(commands(text), [ScriptCommand::Put { key: "k".into(), value: "it's\nok".into() }]);
    }
}

#[test]
fn likely_quoting_mistakes_are_refused() {
    let refusal = |word: &str| read(format!("put k {word}\n").as_bytes(), &Environment::default()).err();
    for (word, stored) in [
        (r#"{"a":1}"#, "{a:1}"),
        (r#""{"a":1}""#, "{a:1}"),
        ("O'Brien; put j O'Neil", "OBrien; put j ONeil"),
        ("'it''s'", "its"),
        (r#""C:\temp\new""#, "C:\temp\new"),
        (r"C:\temp", "C:temp"),
        ("\\ ", " "),
        ("“x”", "“x”"),
        ("$HOME", "$HOME"),
    ] {
        assert!(refusal(word).unwrap().what.contains(&format!("read as `{stored}`")), "{word}");
    }
    for word in
        [r#"'{"a":1}'"#, r#""a\nb""#, r#""C:\\temp""#, r"'C:\temp'", "/u/'a b'/c", "$5", r"a\ b", "it’s"]
    {
        assert_eq!(refusal(word), None, "{word}");
    }
}

#[test]
fn a_prefix_in_the_place_of_a_key_is_refused() {
    let read = |text: &str| read(text.as_bytes(), &Environment::default());
    for (text, hint) in [
        ("range '/shop/'", "`range /shop/ /shop0`"),
        ("if exists a then range user:* end", "`range user: 'user;'`"),
        ("del /shop/*", "--prefix /shop/`"),
    ] {
        assert!(read(text).unwrap_err().what.contains(hint), "{text}");
    }
    read("range; range /; range a; range /shop/ /shop0; del /shop/1; del '/shop/'; del '/shop/*'").unwrap();
}

#[test]
fn invisible_characters_and_invalid_utf8_are_rejected() {
    let read = |text: &[u8]| read(text, &Environment::default()).map_err(|error| error.to_string());
    assert!(read("incr /n\u{a0}5".as_bytes()).unwrap_err().contains("a no-break space (U+00A0)"));
    assert!(read(b"\nput k Zo\xeb").unwrap_err().starts_with("line 2, column 7: this word is not UTF-8"));
    assert!(read("\u{feff}\u{a0} put k '1\u{a0}km'".as_bytes()).is_ok() && read(b"# Zo\xeb").is_ok());
    assert!(parse(b"put k Zo\xeb").is_ok());
}

#[test]
fn only_lock_variables_are_expanded() {
    let variables = BTreeMap::from([(VARIABLES[0], Bytes::from("a b;'"))]);
    let environment = Environment { variables, lines_before: 6 };
    let key = |word: &str| match read(format!("get {word}").as_bytes(), &environment) {
        Ok(steps) => match &steps[0].act {
            ScriptCommand::Get { key } => String::from_utf8_lossy(key).into_owned(),
            other => panic!("{other:?}"),
        },
        Err(error) => error.to_string(),
    };
    for word in ["$NODENOMAD_LOCK_KEY", "\"$NODENOMAD_LOCK_KEY\"", "${NODENOMAD_LOCK_KEY}"] {
        assert_eq!(key(word), "a b;'");
    }
    for word in ["'$NODENOMAD_LOCK_KEY'", "\\$NODENOMAD_LOCK_KEY", "\"\\$NODENOMAD_LOCK_KEY\""] {
        assert_eq!(key(word), "$NODENOMAD_LOCK_KEY");
    }
    assert_eq!(key("$NODENOMAD_LOCK_KEYS/$HOME"), "$NODENOMAD_LOCK_KEYS/$HOME");
    assert!(key("$NODENOMAD_LOCK_HOLDER").starts_with("line 7, column 5: $NODENOMAD_LOCK_HOLDER is not set"));
}

proptest! {
    #[test]
    fn any_bytes_can_be_quoted(value in prop::collection::vec(any::<u8>(), 0..40)) {
        let mut script = b"put k \"".to_vec();
        script.extend(value.iter().flat_map(|byte| format!("\\x{byte:02x}").into_bytes()));
        script.push(b'"');
        let value = Bytes::from(value);
        prop_assert_eq!(&parse(&script).unwrap()[0].act, &ScriptCommand::Put { key: "k".into(), value });
    }

    #[test]
    fn quoted_words_round_trip(bytes in prop_oneof!["[a-z '\"\\\\;#\n]{0,6}".prop_map(String::into_bytes), prop::collection::vec(any::<u8>(), 0..9)]) {
        let script = format!("range {}", quoted(&bytes));
        let range = ScriptCommand::Range { start: Some(Bytes::from(bytes)), end: None };
        prop_assert_eq!(&parse(script.as_bytes()).unwrap()[0].act, &range, "{}", script);
        let put = format!("put k {}", &script["range ".len()..]);
        prop_assert_eq!(read(put.as_bytes(), &Environment::default()), parse(put.as_bytes()));
    }

    #[test]
    fn arbitrary_input_does_not_panic(text in "[a-z #;'\"\\\\\n\r=${}\u{a0}]{0,60}|(if |then |else |end |and |absent |a |== ){0,12}") {
        let _ = (parse(text.as_bytes()), read(text.as_bytes(), &Environment::default()));
    }
}

#[test]
fn an_addition_has_optional_bounds() {
    let add = |min, max| ScriptCommand::Add { key: "n".into(), by: -1, min, max };
    assert_eq!(
        commands("add n -1; add n -1 min 0; add n -1 MAX 9; add n -1 min -2 max 9"),
        [add(None, None), add(Some(0), None), add(None, Some(9)), add(Some(-2), Some(9))]
    );
    for wrong in ["add n", "add n 1 min", "add n 1 min x", "add n 1 0", "add n 1 min 2 max 1"] {
        assert!(parse(wrong.as_bytes()).is_err(), "{wrong}");
    }
}
