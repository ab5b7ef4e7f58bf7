//! `nomad kv import`, and query results as CSV.

use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

use crate::support::commands::{fails, run, run_with_input, succeeds};
use crate::support::{Cluster, NOMAD};

const BY_CITY: &str = "SELECT city, sum(total) AS total FROM '/order/' GROUP BY city ORDER BY city";

#[test]
fn a_spreadsheet_is_grouped_in_two_commands_and_survives_a_round_trip() {
    let cluster = &Cluster::single();
    let path = cluster.dir().join("orders.csv");
    let saved = b"Orders;;;\r\n;;;\r\nid;city ;total;\r\n007;K\xf6ln;1.200,50;\r\n;;;\r\n8;K\xf6ln;2;\r\n9;=Oslo;-3;\r\n";
    fs::write(&path, saved).unwrap();
    let import = format!("kv import {} --prefix /order/ --key id -o json", path.display());
    let refused = run(cluster, &import);
    assert!(refused.code == 2 && refused.err.contains("--encoding windows-1252"), "{refused:?}");
    let import = import + " --encoding windows-1252";
    let preview = succeeds(cluster, &format!("{import} --dry-run")).json();
    assert!(preview["rows"] == 3 && preview["columns"][2]["type"] == "number", "{preview}");
    assert_eq!(succeeds(cluster, "range --prefix /order/").text(), "");

    succeeds(cluster, &import);
    let grouped = cluster.nomad(&["query", BY_CITY, "-o", "csv"]);
    assert_eq!(grouped, "\u{feff}city,\"total\"\r\n\"'=Oslo\",-3\r\n\"Köln\",1202.5\r\n");
    assert_eq!(
        succeeds(cluster, "kv get /order/007").text(),
        r#"{"id":"007","city":"Köln","total":1200.50}"#
    );

    let export = ["query", "SELECT * FROM '/order/' ORDER BY key", "-o", "csv"];
    let before = cluster.nomad(&export);
    succeeds(cluster, "kv put /order/8 changed");
    let piped =
        run_with_input(cluster, "kv import - --prefix /order/ --key key --overwrite", before.as_bytes());
    assert!(piped.code == 0 && piped.err.contains("imported 3 rows"), "{piped:?}");
    assert_eq!(cluster.nomad(&export), before);
    assert_eq!(cluster.nomad(&["query", "SELECT key FROM '/none/'", "-o", "csv-raw"]), "key\n");
    fails(cluster, "range -o csv", 2);
}

#[test]
fn invalid_input_is_listed_by_line_and_nothing_is_written() {
    let cluster = &Cluster::single();
    let schema = cluster.dir().join("item.json");
    let text =
        r#"{"title": "item", "x-prefix": "/item/", "properties": {"n": {"type": "integer", "minimum": 0}}}"#;
    fs::write(&schema, text).unwrap();
    succeeds(cluster, &format!("schema apply {} --yes", schema.display()));
    // The valid rows fill several groups of the writer.
    let valid: String = (0..1000).map(|id| format!("{id},1\n")).collect();
    let input = format!("id,n\n{valid}5,1\nx,-1\n");
    let refused = run_with_input(cluster, "kv import - --prefix /item/ --key id", input.as_bytes());
    let lines =
        ["line 1002: the key `/item/5` repeats that of line 7", "line 1003: the row violates the schema"];
    assert!(refused.code == 2 && lines.iter().all(|line| refused.err.contains(line)), "{refused:?}");
    assert_eq!(succeeds(cluster, "range --prefix /item/").text(), "");

    let context = cluster.dir().join("ann.toml");
    let context = context.to_str().unwrap();
    succeeds(cluster, "role add loader write:/item/");
    succeeds(cluster, "user add ann --role loader");
    succeeds(cluster, &format!("user cert ann --file {context}"));
    let file = cluster.dir().join("items.csv");
    fs::write(&file, "id,n\n1,007\n").unwrap();
    // Without the permission to read, the import cannot tell whether it replaces anything.
    for (prefix, flag, code) in
        [("/other/", "--overwrite", 4), ("/item/", "--quiet", 4), ("/item/", "--overwrite", 0)]
    {
        let mut command = Command::new(NOMAD);
        command.args(["-c", context, "kv", "import", "--key", "id", "--prefix", prefix, flag]).arg(&file);
        let output = command.output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{prefix}: {output:?}");
    }
    assert_eq!(succeeds(cluster, "range -o raw").text(), "/item/1\t{\"id\":1,\"n\":7}\n");
}

/// Checks that the dry run and the run both refuse the input with this cause, and change nothing.
#[track_caller]
fn assert_refused(cluster: &Cluster, command: &str, input: &str, cause: &str) {
    let before = succeeds(cluster, "range").out;
    for flag in [" --dry-run", ""] {
        let refused = run_with_input(cluster, &format!("{command}{flag}"), input.as_bytes());
        assert!(refused.code == 2 && refused.err.contains(cause), "{flag}: {refused:?}");
    }
    assert!(succeeds(cluster, "range").out == before);
}

#[test]
fn an_import_changes_existing_keys_and_types_only_on_request() {
    const IMPORT: &str = "kv import - --prefix /z/ --key id -o json";
    let cluster = &Cluster::single();
    let import = |table: &str, flags: &str| {
        let done = run_with_input(cluster, &format!("{IMPORT}{flags}"), table.as_bytes());
        assert!(done.code == 0 && done.err.is_empty(), "{done:?}");
        done.json()["replaced"].as_u64().unwrap()
    };
    assert_eq!(import("id,zip\n1,01067\n2,50667\n", ""), 0);
    assert_eq!(import("id,zip\n1,01067\n2,50667\n", ""), 2, "equal values pass");
    assert_refused(cluster, IMPORT, "id,zip\n3,50667\n", "--type COLUMN=string");
    assert_eq!(import("id,zip\n3,50667\n", " --type zip=string") + import("id,zip\n4,\n", ""), 0);

    // The existing key is in the second lookup.
    let many = format!("id,zip\n{}", String::from_iter((5..1100).chain([1]).map(|id| format!("{id},x\n"))));
    assert_refused(cluster, IMPORT, &many, "line 1097: `/z/1` exists with another value");
    assert_eq!(import(&many, " --overwrite"), 1);
    assert_eq!(succeeds(cluster, "kv get /z/1").text(), r#"{"id":1,"zip":"x"}"#);

    cluster.nomad(&["kv", "put", "/z/4", r#"{"id":4}"#, "--ttl", "1h"]);
    assert_refused(cluster, IMPORT, "id\n4\n", "--overwrite");
    succeeds(cluster, "class set /z/t session");
    assert_eq!(
        [0, 1].map(|_| import("id\nt1\n", " --type id=string")),
        [0, 1],
        "the class gives both their TTL"
    );
}

#[test]
fn a_taken_unique_value_is_refused_before_the_first_write() {
    let cluster = &Cluster::single();
    let schema = cluster.dir().join("user.json");
    let text =
        r#"{"title": "u", "x-prefix": "/u/", "properties": {"mail": {"type": "string", "x-unique": true}}}"#;
    fs::write(&schema, text).unwrap();
    succeeds(cluster, &format!("schema apply {} --yes", schema.display()));
    for _ in 0..2 {
        assert_eq!(
            run_with_input(cluster, "kv import - --prefix /u/old/ --key id", b"id,mail\n1,ann\n").code,
            0
        );
    }
    let table = format!("id,mail\n{}x,ann\n", String::from_iter((0..1100).map(|id| format!("{id},m{id}\n"))));
    assert_refused(
        cluster,
        "kv import - --prefix /u/new/ --key id",
        &table,
        "line 1102: `mail` must be unique",
    );
}

#[test]
fn numbered_rows_replace_an_earlier_import_only_on_request() {
    let cluster = &Cluster::single();
    let import = |name: &str, flags: &str| {
        let file = format!("name\n{}", format!("{name}\n").repeat(10));
        run_with_input(cluster, &format!("kv import - --prefix /n/ -o json{flags}"), file.as_bytes())
    };
    assert_eq!(import("a", "").json()["rows"], 10);
    let refused = import("b", "");
    assert!(refused.code == 2 && refused.err.contains("--start 11 to append"), "{refused:?}");
    assert_eq!(import("b", " --start 11").json()["replaced"], 0);
    assert_eq!(succeeds(cluster, "kv get /n/10").text(), r#"{"name":"a"}"#);
    assert_eq!(import("b", " --start 10").code, 2);
    assert_eq!(import("a", " --start 1").json()["replaced"], 10);
    assert_eq!(import("c", " --start 1 --overwrite").json()["replaced"], 10);
}

#[test]
fn only_one_of_two_simultaneous_numbered_imports_writes() {
    let cluster = &Cluster::single();
    // With --overwrite, only the conditional write of the first row can refuse the import.
    let mut command = cluster.command(&["kv", "import", "-", "--prefix", "/n/", "--overwrite"]);
    let mut slow = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // The input exceeds the pipe's buffer, so the import has found the prefix empty when this write returns.
    let rows = format!("{{\"name\":\"{}\"}}\n", "x".repeat(4000)).repeat(300);
    slow.stdin.as_mut().unwrap().write_all(rows.as_bytes()).unwrap();
    assert_eq!(run_with_input(cluster, "kv import - --prefix /n/", b"name\na\n").code, 0);
    let refused = slow.wait_with_output().unwrap();
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(refused.status.code() == Some(2) && error.contains("has taken its number"), "{error}");
    assert_eq!(succeeds(cluster, "range -o raw").text(), "/n/1\t{\"name\":\"a\"}\n");
}

#[test]
fn an_export_keeps_the_digits_of_stored_numbers() {
    let cluster = &Cluster::single();
    let values = [
        ("/n/1", r#"{"id":12345678901234567890,"zip":"50667","price":19.90}"#),
        ("/n/2", r#"{"id":2,"price":100.0,"more":{"b":0.12345678901234567890123,"a":[1e2]}}"#),
    ];
    for (key, value) in values {
        cluster.nomad(&["kv", "put", key, value]);
    }
    let query = |text: &str, format: &str| cluster.nomad(&["query", text, "-o", format, "--strict"]);
    for (columns, format) in [("*", "csv"), ("*", "jsonl"), ("key, value.*", "csv")] {
        let saved = query(&format!("SELECT {columns} FROM '/n/'"), format);
        assert_eq!(run_with_input(cluster, "kv import - --prefix /n/ --key key", saved.as_bytes()).code, 0);
        for (key, value) in values {
            assert_eq!(cluster.nomad(&["kv", "get", key]), value, "{saved}");
        }
    }
    // As text, the prices would sort the other way.
    assert_eq!(
        query("SELECT price, more.b FROM '/n/' ORDER BY price", "jsonl"),
        "{\"price\":19.9,\"more.b\":null}\n{\"price\":100.0,\"more.b\":0.12345678901234567890123}\n"
    );
    assert_eq!(
        query("SELECT value.*, price AS p FROM '/n/' ORDER BY p LIMIT 1", "csv-raw"),
        "id,\"zip\",\"more\",\"p\"\n12345678901234567890,\"50667\",,19.90\n"
    );
    assert_eq!(
        query("SELECT value.* FROM '/n/1' ORDER BY value", "raw"),
        "12345678901234567890\t50667\t19.9\n"
    );
    // The budget has room for only one copy of a sort key.
    cluster.nomad(&["kv", "put", "/long", &"x".repeat(40_000)]);
    cluster.nomad(&["query", "SELECT value FROM '/long' ORDER BY value", "--max-memory", "64KiB"]);
    succeeds(cluster, "kv put /n/3 plain");
    for (text, expected) in [
        ("SELECT value.* FROM '/n/'", "\"/n/3\" has no fields"),
        ("SELECT key AS id, value.* FROM '/n/1'", "two columns are named id"),
        ("SELECT DISTINCT value.* FROM '/n/1'", "cannot be combined"),
        ("SELECT value.* FROM '/n/1' ORDER BY 1", "cannot be combined"),
    ] {
        let (code, _, error) = cluster.nomad_with(&["query", text], b"");
        assert!(code == Some(2) && error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn a_column_named_value_is_not_hidden_silently() {
    let cluster = &Cluster::single();
    let table = b"Code,KEY,Value\nABW,a,\nCHN,b,1400\nZWE,c,15\n";
    assert_eq!(run_with_input(cluster, "kv import - --prefix /pop/ --key Code", table).code, 0);
    for (text, field) in [
        ("SELECT Code FROM '/pop/' ORDER BY Value DESC LIMIT 1", "Value"),
        ("SELECT \"Value\" FROM '/pop/' p ORDER BY p.Value", "Value"),
        ("SELECT value FROM '/pop/'", "Value"),
        ("SELECT KEY FROM '/pop/'", "KEY"),
    ] {
        let (code, _, error) = cluster.nomad_with(&["query", text], b"");
        assert!(code == Some(2) && error.contains(&format!("write \"{field}\"")), "{text}: {error}");
    }
    for text in [
        "SELECT Code, \"Value\" FROM '/pop/' ORDER BY \"Value\" DESC LIMIT 1",
        "SELECT Code, \"Value\" FROM '/pop/C' WHERE typeof(value) = 'object'",
        "SELECT Code, value.Value AS Value FROM '/pop/' ORDER BY Value DESC LIMIT 1",
    ] {
        assert_eq!(cluster.nomad(&["query", text, "--strict", "-o", "raw"]), "CHN\t1400\n");
    }
}
