//! Files as people and programs save them, and the rows or the errors that they give.

use std::cell::RefCell;

use clap::Parser;

use super::*;
use crate::output::csv::CsvLines;
use crate::output::ui::ColorChoice;
use nodenomad_client::schema::Schema;
use nodenomad_query::Value;

#[derive(Parser)]
struct TestCli {
    #[command(flatten)]
    options: ImportOptions,
}

/// Each row as `KEY VALUE`, and all warnings; or the error.
type Outcome = Result<(Vec<String>, String), String>;

async fn import_with(file: &[u8], flags: &str, schemas: &[StoredSchema]) -> Outcome {
    let options = TestCli::parse_from(format!("x --prefix /p/ {flags}").split_whitespace()).options;
    let saved = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(saved.path(), file).unwrap();
    let ui = Ui::new(None, ColorChoice::Never, true, false);
    let warnings = RefCell::new(String::new());
    let warn = |text: &str| warnings.borrow_mut().push_str(text);
    let mut rows = Vec::new();
    let read = async {
        let spool = Spool::open(saved.path()).await?;
        let input = Input::survey(&ui, spool, &options, shape_of(schemas, "/p/"), &warn).await?;
        check::check(&ui, &input, schemas).await?;
        let mut pass = input.pass(&ui, "reading").await?;
        while let Some((_, row)) = pass.next().await? {
            let Row { key, value } = row.unwrap();
            rows.push(format!("{} {}", str::from_utf8(&key).unwrap(), str::from_utf8(&value).unwrap()));
        }
        Ok::<(), Failure>(())
    };
    read.await.map_err(|failure| failure.render(str::to_owned))?;
    Ok((rows, warnings.take()))
}

async fn import(file: &str, flags: &str) -> Outcome {
    import_with(file.as_bytes(), flags, &[]).await
}

#[tokio::test]
async fn every_form_of_a_table_gives_the_same_rows() {
    let plain = "id,name,price\n1,Zoë,1234.5\n2,Bo,-2\n";
    let texts = [
        plain.to_owned(),
        plain.replace('\n', "\r\n"),
        plain.replace('\n', "\r"),
        plain.trim_end().to_owned(),
        plain.replace(',', "\t"),
        plain.replace(',', "|"),
        plain.replace(',', ", "),
        plain.replace(',', " ,"),
        plain.replace(',', ";"),
        plain.replace(',', ";").replace('.', ","),
        plain.replace(',', ";").replace("1234.5", "1.234,5"),
        plain.replace(',', ";").replace("1234.5", "1\u{a0}234,5"),
        plain.replace("1234.5", "\"1,234.5\""),
        plain.replace('-', "−"),
        plain.replace('\n', ",,\n"),
        plain.replace('\n', "\n\n,,\n  \n"),
        format!("\u{feff}{plain}"),
        format!("sep=:\n{}", plain.replace(',', ":")),
        format!("Prices, by name\nExported: today,,\n,,\n{plain}"),
        format!("```csv\n{plain}```\n"),
        "\"id\",\"name\",\"price\"\n\"1\",\"Zoë\",\"1234.5\"\n\"2\",\"Bo\",\"-2\"\n".to_owned(),
        "\"id\",\"name\",\"price\"\n1,\"Zoë\",1234.5\n2,\"Bo\",-2\n".to_owned(),
        ",id,name,price\n0,1,Zoë,1234.5\n1,2,Bo,-2\n".to_owned(),
        "| id | name | price |\n|---|---|---|\n| 1 | Zoë | 1234.5 |\n| 2 | Bo | -2 |\n".to_owned(),
        "id,name,price\n1,Zoë,1234.5\nid,name,price\n2,Bo,-2\n".to_owned(),
        "{\"id\": 1, \"name\": \"Zoë\", \"price\": 1234.5}\n{\"id\":2,\"name\":\"Bo\",\"price\":-2}"
            .to_owned(),
        "[\n{\"id\":1,\n\"name\":\"Zoë\",\"price\":1234.5},{\"id\":2,\"name\":\"Bo\",\"price\":-2}]"
            .to_owned(),
    ];
    let mut files: Vec<Vec<u8>> = texts.into_iter().map(String::into_bytes).collect();
    files.push(format!("\u{feff}{plain}").encode_utf16().flat_map(u16::to_le_bytes).collect());
    files.push(b"id;name;price\r\n1;Zo\xc3\xab;1234,5\r\n2;Bo;-2\r\n".to_vec());
    let expected =
        [r#"/p/1 {"id":1,"name":"Zoë","price":1234.5}"#, r#"/p/2 {"id":2,"name":"Bo","price":-2}"#];
    for file in files {
        let outcome = import_with(&file, "--key ID", &[]).await;
        assert!(
            outcome.as_ref().is_ok_and(|(rows, _)| *rows == expected),
            "{}: {outcome:?}",
            file.escape_ascii()
        );
    }
}

#[tokio::test]
async fn a_type_fits_the_whole_column() {
    // Two cells, the options, their values, and a part of the warning. A missing field has no value.
    for (cells, flags, values, warning) in [
        (["1", "2.50"], "", ["1", "2.50"], ""),
        (["1e-05", "1E+3"], "", ["1e-05", "1E+3"], ""),
        (["7", "007"], "", [r#""7""#, r#""007""#], ""),
        (["7", "1234567890123456"], "", [r#""7""#, r#""1234567890123456""#], ""),
        (["+4930123", "12e3"], "", [r#""+4930123""#, r#""12e3""#], ""),
        (["TRUE", "false"], "", ["true", "false"], ""),
        (["1", ""], "", ["1", ""], ""),
        (["a", "\"\""], "", [r#""a""#, r#""""#], ""),
        (["NA", "DE"], "", [r#""NA""#, r#""DE""#], ""),
        (["1", "n/a"], "--null n/a", ["1", ""], ""),
        (["12", "12a"], "", [r#""12""#, r#""12a""#], "line 3 has `12a`"),
        (["-3", "+5"], "", [r#""-3""#, r#""+5""#], "line 3 has `+5`"),
        (["1.5", "2e3"], "", [r#""1.5""#, r#""2e3""#], "line 3 has `2e3`"),
        (["a", "NULL"], "--null NULL", [r#""a""#, ""], ""),
        (["5%", "31/01/2026"], "", [r#""5%""#, r#""31/01/2026""#], "line 2 has `5%`"),
        (["2026-01-31", "'=1"], "", [r#""2026-01-31""#, r#""=1""#], ""),
        (["x ", "'=1"], "--raw", [r#""x ""#, r#""'=1""#], ""),
        (["\"[1, 2]\"", "{}"], "", ["[1,2]", "{}"], ""),
        (["1.234", "5"], "", ["1.234", "5"], ""),
        (["\"1,234\"", "5.5"], "", ["1234", "5.5"], ""),
        (["\"1,234\"", "\"5,5\""], "--type v=number", ["1.234", "5.5"], ""),
        (["\"1,234\"", "5"], "--decimal point", ["1234", "5"], ""),
        (["007", "12.0"], "--type V=integer", ["7", "12"], ""),
        (["t", "No"], "--type v=boolean", ["true", "false"], ""),
        (["1", "n/a"], "--type v=string", [r#""1""#, r#""n/a""#], ""),
    ] {
        let outcome =
            import(&format!("id,v\na,{}\nb,{}\n", cells[0], cells[1]), &format!("--key id {flags}")).await;
        let (rows, warnings) = outcome.unwrap_or_else(|error| panic!("{cells:?}: {error}"));
        let expected = [("a", values[0]), ("b", values[1])].map(|(id, value)| match value {
            "" => format!(r#"/p/{id} {{"id":"{id}"}}"#),
            _ => format!(r#"/p/{id} {{"id":"{id}","v":{value}}}"#),
        });
        assert_eq!(rows, expected, "{cells:?}");
        assert!(
            warnings.contains(warning) && warnings.is_empty() == warning.is_empty(),
            "{cells:?}: {warnings}"
        );
    }
    assert_eq!(import("id,title\n1,Emma\n2,1984\n3,Dune\n", "--key id").await.unwrap().1, "");
    let (rows, _) = import("id,zip\n1,\"01067\"\n2,50667\n", "--key id").await.unwrap();
    assert_eq!(rows[1], r#"/p/2 {"id":2,"zip":"50667"}"#);
}

#[tokio::test]
async fn invalid_or_ambiguous_input_is_refused_with_its_line() {
    let cases: &[(&[u8], &str)] = &[
        (b"id,v\n1,a\n\n1,b\n", "line 4: the key `/p/1` repeats that of line 2"),
        (b"id,v\n1,\"a\nb\"\n,c\n", "line 4: the key column `id` is empty"),
        (b"id,v\n1,a,b\n", "line 2: the table has 2 columns, but the row has 3"),
        (b"id,v\n1,a\n2", "line 3: the table has 2 columns, but the row has 1"),
        (b"id,v\n1,5\nTotal,5\n", "line 3: the row looks like totals"),
        (b"id,v\n1,\"a\n2,b\n", "line 2: invalid row"),
        (b"id,v,v\n", "line 1: the table has two columns `v`"),
        (b"no,v\n1,a\n", "it begins with `no,v`, and no line names the columns of --key"),
        (b"id,v\n1,5\n2,#N/A\n", "line 3 has `#N/A`, which is either text or a missing value"),
        (b"id,v\n1,\"1,234\"\n", "the decimal mark of the column `v` is ambiguous"),
        (b"id;v\n1;1.234\n", "line 2 has `1.234`"),
        (b"id;v\n1;1.5\n2;2,5\n", "line 2 has `1.5`, and line 3 has `2,5`"),
        (b"id,v\n1,\"1,2\"\n", "line 2 has `1,2` in quotes, which is either one number or a list"),
        (b"id,load,v\n1,0.5,\"80,443\"\n", "line 2 has `80,443` in quotes, which is either one number"),
        (b"id,v\n1,\"80,443,808\"\n", "--type COLUMN=number"),
        (b"id;v\na;1.200.000.000\nb;83.200.000\nc;9.000\n", "--type COLUMN=number"),
        (b"id,v\n1,a\n2,NULL\n", "line 3 has `NULL`, which is either text or a missing value"),
        (b"id,v\n1,\xa3\xf3d\x9f\n", "line 2: the text is not valid UTF-8"),
        (b"id,v\n1,a\0\n", "line 2: the text contains NUL"),
        (b"i\0d\0\n\0", "--encoding utf-16le"),
        (b",id,v\nFiat,1,a\n", "line 2: column 1 has data but no name"),
        (b"1,a\n2,b\nid,v\n", "line 3: the header follows a line that looks like a row"),
        (b"PK\x03\x04\xff\x81", "save the sheet as CSV"),
        (b"{\"id\":1}\n{\"ID \":2}\n", "line 2: the record has no field `id`"),
        (b"{\"id\":null}\n", "line 1: the key field `id` must be text or a number"),
        (b"[{\"id\":1},{\"id\":\"1\"}]", "line 1, value 2: the key `/p/1` repeats that of line 1"),
        (b"{\"id\":1}\n[2]\n", "line 2: the record is not a JSON object"),
    ];
    for &(file, expected) in cases {
        let outcome = import_with(file, "--key id", &[]).await;
        assert!(
            outcome.as_ref().is_err_and(|text| text.contains(expected)),
            "{}: {outcome:?}",
            file.escape_ascii()
        );
    }
    let many = import(&format!("id\n{}", "a\n".repeat(20)), "--key id").await.unwrap_err();
    assert!(
        many.contains("more than 10 records") && many.contains("line 12:") && !many.contains("line 13:"),
        "{many}"
    );
}

#[tokio::test]
async fn addresses_stay_text_and_an_option_decides_about_grouped_digits() {
    for (file, flags, value, warning) in [
        ("id;v\na;192.168.178.101\n", "", r#""192.168.178.101""#, "stored as text"),
        ("id,v\na,192.168.001.010\nb,0\n", "", r#""192.168.001.010""#, "stored as text"),
        ("id;p;v\na;1,5;10.100.100.100\n", "--decimal comma", r#""10.100.100.100""#, "stored as text"),
        ("id;v\na;1.200.000.000\n", "--type v=number", "1200000000", ""),
        ("id;v\na;1.200.000.000\nb;0,5\n", "", "1200000000", ""),
        ("id,load,v\na,0.5,\"80,443\"\n", "--type v=number", "80443", ""),
        ("id,v\na,\"1,2\"\n", "--decimal comma", "1.2", ""),
        ("id,load,v\na,0.5,\"80,443\"\n", "--type v=string", r#""80,443""#, ""),
    ] {
        let (rows, warnings) = import(file, &format!("--key id {flags}")).await.unwrap();
        assert!(rows[0].ends_with(&format!(r#""v":{value}}}"#)), "{file}: {rows:?}");
        assert!(
            warnings.contains(warning) && warnings.is_empty() == warning.is_empty(),
            "{file}: {warnings}"
        );
    }
}

#[tokio::test]
async fn options_apply_or_are_refused() {
    let (rows, _) = import_with(b"id\n\xa3\xf3d\x9f\n", "--encoding windows-1250", &[]).await.unwrap();
    assert_eq!(rows, [r#"/p/1 {"id":"Łódź"}"#]);
    let refusal = import(r#"{"zip":50667}"#, "--type zip=string").await.unwrap_err();
    assert!(refusal.contains("apply only to tables"), "{refusal}");
}

#[tokio::test]
async fn null_spares_quoted_text_if_quotes_mark_text() {
    // As R writes Namibia and a missing country.
    let (rows, _) = import("\"id\",\"v\"\n1,\"NA\"\n2,NA\n", "--key id --null NA").await.unwrap();
    assert_eq!(rows, [r#"/p/1 {"id":1,"v":"NA"}"#, r#"/p/2 {"id":2}"#]);
    let all_quoted = "\"id\",\"v\"\n\"1\",\"NA\"\n\"2\",\"5\"\n";
    let (rows, _) = import(all_quoted, "--key id --null NA").await.unwrap();
    assert_eq!(rows, [r#"/p/1 {"id":1}"#, r#"/p/2 {"id":2,"v":5}"#]);
}

#[tokio::test]
async fn key_columns_are_joined_in_the_given_order() {
    let file = "n,shop\n9,a\n10,a\n";
    let (rows, _) = import(file, "--key shop,n --pad 3").await.unwrap();
    assert_eq!(rows, [r#"/p/a/009 {"n":9,"shop":"a"}"#, r#"/p/a/010 {"n":10,"shop":"a"}"#]);
    let narrow = import(file, "--key n --pad 1").await.unwrap_err();
    assert!(narrow.contains("line 3: `10` has more digits than --pad 1"), "{narrow}");
}

#[tokio::test]
async fn the_schema_gives_types_and_is_checked() {
    let text = r#"{"title": "p", "x-prefix": "/p/", "required": ["note"], "properties": {
        "zip": {"type": "string", "x-unique": true}, "n": {"type": "integer", "minimum": 1},
        "note": {"type": ["string", "null"]}}}"#;
    let schemas = [StoredSchema::successor(None, Schema::parse(text).unwrap(), text, 1)];
    let (rows, _) = import_with(b"id,ZIP,n,note\n1,10115,007,\n", "--key id", &schemas).await.unwrap();
    assert_eq!(rows, [r#"/p/1 {"id":1,"zip":"10115","n":7,"note":null}"#]);

    let file = b"id,zip,n,note\n1,10115,1,\n2,10115,1,\n3,3,0,\n4,4,x,\n";
    let refusal = import_with(file, "--key id", &schemas).await.unwrap_err();
    for part in [
        "3 records are invalid",
        "line 3: `zip` must be unique, but line 2 has the same value",
        "line 4: the row violates the schema `p`: the field `n`",
        "line 5: `n` has the type integer, but its cell is `x`",
    ] {
        assert!(refusal.contains(part), "{part}: {refusal}");
    }
}

#[tokio::test]
async fn a_query_result_is_imported_unchanged() {
    let values = r#"["007", "12", "1,5", "true", "NA", "", " a ", "Total", "=1+1", "'=1", "a;-b\r\n@\"c\"\n\n", "é",
        "[1]", "'[1]", 12, -9223372036854775808, 1.234, 1.0, 1e300, false, [1, "x;=1"], {"a": {}}]"#;
    let values: Vec<serde_json::Value> = serde_json::from_str(values).unwrap();
    let values: Vec<Value> = values.into_iter().map(Value::from).collect();
    let csv = CsvLines { is_for_spreadsheets: true, is_for_terminal: false };
    // Each value is alone in its column, and then all share one.
    for column in values.chunks(1).chain([&values[..]]) {
        let mut file = csv.header(&["key", "v", "none"].map(String::from));
        let mut expected = Vec::new();
        for (n, value) in column.iter().enumerate() {
            file += &csv.row(&[format!("/p/{n}").into(), value.clone(), Value::Null]);
            expected.push(format!(r#"/p/{n} {{"v":{value}}}"#));
        }
        assert_eq!(import(&file, "--key key").await.map(|(rows, _)| rows), Ok(expected), "{file}");
    }
    let whole = "key,\"value\"\n\"/p/1\",\"{\"\"a\"\":1}\"\n\"/p/2\",\"plain\"\n";
    assert_eq!(import(whole, "--key key").await.unwrap().0, [r#"/p/1 {"a":1}"#, "/p/2 plain"]);
    for (file, expected) in [
        (r#"{"key":"/p/1","value":"a","ts":7,"ts_text":"7"}"#, "use `nomad kv batch`"),
        ("key,value,ttl\n/p/1,a,30m\n", "use `nomad kv batch`"),
        ("key,value\n/other/1,a\n", "line 2: the key `/other/1` does not begin with the prefix"),
    ] {
        let outcome = import(file, "--key key").await;
        assert!(outcome.as_ref().is_err_and(|text| text.contains(expected)), "{file}: {outcome:?}");
    }
}

#[tokio::test]
async fn a_long_array_on_one_line_is_read_item_by_item() {
    let text = r#"},{\"\\"#.repeat(60_000);
    let items = [1, 2, 1].map(|id| format!(r#"{{"id":{id},"v":["{text}",0]}}"#));
    let refusal = import(&format!("[{}]", items.join(",")), "--key id").await.unwrap_err();
    assert!(
        refusal.contains("1 record is invalid") && refusal.contains("line 3: the key `/p/1`"),
        "{refusal}"
    );
}

#[tokio::test]
async fn rows_are_numbered_without_a_key() {
    let value = r#"{"size":5.1,"kind":"a"}"#;
    let plain = "size,kind\n5.1,a\n\n5.1,a\n";
    for (file, flags, keys) in [
        (plain.to_owned(), "", ["1", "2"]),
        (plain.replace(',', "\t"), "--start 9 --pad 2", ["09", "10"]),
        (format!("# flowers\nIris,\n{plain}"), "", ["1", "2"]),
        (format!("Iris\n{plain}"), "--skip 1", ["1", "2"]),
        (format!("[{value},{value}]"), "--start 0", ["0", "1"]),
    ] {
        let (rows, _) = import(&file, flags).await.unwrap();
        assert_eq!(rows, keys.map(|key| format!("/p/{key} {value}")), "{file}");
    }
    assert_eq!(import("name\nAnn\n", "").await.unwrap().0, [r#"/p/1 {"name":"Ann"}"#]);
    for headless in ["Ann,31\nBo,5\n", "5.1,a\n4.9,b\n"] {
        assert!(import(headless, "").await.unwrap_err().contains("the table seems to have no header"));
    }
    assert_eq!(
        import("name,2026\nAnn,5\n", "--header").await.unwrap().0,
        [r#"/p/1 {"name":"Ann","2026":5}"#]
    );
    assert!(import("Iris\nsize;kind\n5;a\n", "").await.unwrap_err().contains("the header has none"));
}

#[tokio::test]
async fn a_key_can_be_a_path() {
    let file = r#"{"_id":{"$oid":"5f"},"a":{"b":1,"c":{"d":3}},"a.b":2}"#;
    for (path, key) in [("_id.$oid", "5f"), ("a.b", "2"), ("A.c.d,a.b", "3/2")] {
        assert_eq!(import(file, &format!("--key {path}")).await.unwrap().0, [format!("/p/{key} {file}")]);
    }
    assert!(import(file, "--key _id").await.unwrap_err().contains("--key '_id.$oid'"));
    assert!(import(file, "--key a.x").await.unwrap_err().contains("no field `a.x`"));
}

#[tokio::test]
async fn the_error_for_a_wrapping_object_extracts_its_array() {
    for (file, flags, command) in [
        (r#"{"List":[{"Id":1}]}"#, "--key Id", "jq -c '.List[]' FILE"),
        (r#"{"links":[{}],"data":{"all rows":[ {"Id":1}]}}"#, "", r#"jq -c '.data."all rows"[]' FILE"#),
    ] {
        let refusal = import(file, flags).await.unwrap_err();
        assert!(refusal.contains(command), "{refusal}");
    }
    let order = r#"{"id":1,"items":[{"id":2}]}"#;
    for (file, flags) in [(order.to_owned(), "--key id"), (format!("[{order}]"), ""), (order.repeat(2), "")] {
        assert_eq!(import(&file, flags).await.unwrap().0[0], format!("/p/1 {order}"));
    }
}
