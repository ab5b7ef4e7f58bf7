//! Scripts, batches, passwords, key files and contexts as editors, spreadsheets and shells save them.

use std::fs;
use std::process::Command;

use crate::support::commands::{CommandOutput, fails, run, run_with_input, succeeds};
use crate::support::{Cluster, NOMAD};

/// The text with other line ends and encodings.
fn saved_forms(text: &str) -> [Vec<u8>; 4] {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    [
        text.replace('\n', "\r").into(),
        windows.clone().into(),
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ]
}

#[track_caller]
fn accepted(c: &Cluster, command: &str, input: &[u8]) -> CommandOutput {
    let answer = run_with_input(c, command, input);
    assert_eq!(answer.code, 0, "{command} < {}: {}", input.escape_ascii(), answer.err);
    answer
}

/// Returns the keys and values under `/t/`, and deletes them.
fn take_rows(c: &Cluster) -> String {
    let rows = succeeds(c, "range --prefix /t/ -o raw").text().to_owned();
    accepted(c, "txn run -", b"del /t/a; del /t/b");
    rows
}

fn file(c: &Cluster, name: &str, content: &[u8]) -> String {
    let path = c.dir().join(name);
    fs::write(&path, content).unwrap();
    path.display().to_string()
}

#[test]
fn scripts_run_in_every_saved_form() {
    let c = &Cluster::single();
    let script = "# Set up\nPUT /t/a \\\n  'Zoë\n上'\nIf Exists /t/a Then\n  incr /t/b \\\n  5\nEnd\n";
    for (command, text) in [("txn run -", script.to_owned()), ("shell", format!("BEGIN\n{script}COMMIT\n"))] {
        for saved in saved_forms(&text) {
            accepted(c, command, &saved);
            assert_eq!(take_rows(c), "/t/a\tZoë\n上\n/t/b\t5\n", "{command} < {}", saved.escape_ascii());
        }
    }
}

#[test]
fn quoting_mistakes_in_scripts_are_refused() {
    let c = &Cluster::single();
    for command in ["txn run -", "shell"] {
        let refused = run_with_input(c, command, b"\nput /t/a O'Brien\nput /t/b O'Neil\n");
        assert!(refused.code == 2 && refused.err.contains("line 2, column 11: this quote"), "{refused:?}");
        assert_eq!(take_rows(c), "");
        for (line, cause) in [
            (&br#"put /t/a {"a":1}"#[..], "line 1, column 10: this word would be read as `{a:1}`"),
            (br#"put /t/a "C:\temp" --ttl 1h"#, "a backslash starts an escape"),
            (b"put /t/a 1; del /t/*", "without wildcards"),
            (b"put /t/a 1; range /t/", "`range /t/ /t0`"),
            (b"put /t/a \0", "contains NUL"),
        ] {
            let refused = run_with_input(c, command, line);
            assert!(refused.code == 2 && refused.err.contains(cause), "{refused:?}");
        }
        assert_eq!(take_rows(c), "");
    }
}

#[test]
fn scripts_count_deletions() {
    let c = &Cluster::single();
    accepted(c, "txn run -", b"put /shop/1 a; put /shop/2 b; put /shop/3 c; put /z z");
    let pattern = accepted(c, "txn run -", b"del '/shop/*'").err;
    assert!(pattern.contains("deleted 0 of 1 key"), "{pattern}");
    let script = b"del /shop/1; del /shop/1; del /none; del /z; put /z again";
    assert_eq!(accepted(c, "txn run - -o json", script).json()["deleted"], 1);
    let shell = accepted(c, "shell", b"begin\ndel /shop/1\ndel /shop/2\ncommit\n").err;
    assert!(shell.contains("deleted 1 of 2 keys"), "{shell}");

    // The count must not require the permission to read.
    let context = c.dir().join("eraser.toml");
    succeeds(c, "role add eraser write:/shop/");
    succeeds(c, "user add eraser --role eraser");
    succeeds(c, &format!("user cert eraser --file {}", context.display()));
    let mut erase = Command::new(NOMAD);
    erase.args(["txn", "run", &file(c, "erase.txt", b"del /shop/3"), "-c"]).arg(&context);
    let output = erase.env("XDG_CONFIG_HOME", c.dir()).output().unwrap();
    assert!(
        output.status.success() && !String::from_utf8_lossy(&output.stderr).contains("deleted"),
        "{output:?}"
    );
    assert_eq!(run(c, "kv get /shop/3").code, 1);
}

#[test]
fn a_script_file_can_check_its_lock() {
    let c = &Cluster::single();
    let text = b"if \"$NODENOMAD_LOCK_KEY\" == \"$NODENOMAD_LOCK_HOLDER\" then put /t/a done end\n";
    let script = file(c, "report.txt", text);
    let mut locked = c.command(&["lock", "report"]);
    let output = locked.args(["--", NOMAD, "txn", "run", &script, "-c"]).arg(c.context()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(take_rows(c), "/t/a\tdone\n");
    assert!(fails(c, &format!("txn run {script}"), 2).err.contains("$NODENOMAD_LOCK_KEY is not set"));
}

#[test]
#[ignore = "slow"]
fn batches_are_read_in_every_saved_form() {
    let c = &Cluster::single();
    let expected = "/t/a\t{\"name\":\"Zoë\"}\n/t/b\t1.50\n";
    for text in [
        "Export of Monday\n\nKey;Value;TTL\n/t/a;\"{\"\"name\"\":\"\"Zoë\"\"}\";1h\n;;\n/t/b;1.50;\n",
        "{\"key\":\"/t/a\",\"value\":{\"name\": \"Zoë\"},\"ttl\":\"1h\"}\n{\"KEY\":\"/t/b\",\"VALUE\":1.50}\n",
    ] {
        for saved in saved_forms(text) {
            succeeds(c, &format!("kv batch {}", file(c, "rows", &saved)));
            assert!(succeeds(c, "kv get /t/a -o json").json()["expires_at_ms"].is_u64());
            assert_eq!(take_rows(c), expected, "{}", saved.escape_ascii());
        }
    }
    accepted(c, "kv batch", expected.as_bytes());
    assert_eq!(take_rows(c), expected, "the output of `range -o raw`");
    accepted(c, "kv batch --columns -,key,value --skip 1", b"n,id,name\n1,/t/a,Ann\n");
    assert_eq!(take_rows(c), "/t/a\tAnn\n");
    let refused = run_with_input(c, "kv batch", b"key,value\n/t/a,1\n/t/b,1,50\n");
    assert!(refused.code == 2 && refused.err.starts_with("error: line 3: "), "{refused:?}");
    assert_eq!(take_rows(c), "");
}

#[test]
fn a_file_is_checked_before_its_first_write() {
    let c = &Cluster::single();
    // More records than one group or batch has.
    let rows = String::from_iter((0..20_000).map(|n| format!("/t/{n},1\n")));
    let keys = file(c, "keys", format!("key,value\n{rows}/t/b,1,50\n").as_bytes());
    assert!(fails(c, &format!("kv batch {keys}"), 2).err.starts_with("error: line 20002: "));
    assert_eq!(take_rows(c), "");

    succeeds(c, "graph create -g /g/");
    let edges = file(c, "edges", br#"{"from":"a","type":"t","to":"b"}"#);
    let vertices = file(c, "vertices", b"id\na\nb\n");
    let invalid = file(c, "invalid", b"{}\n");
    fails(c, &format!("graph import -g /g/ {vertices} {invalid}"), 2);
    assert_eq!(succeeds(c, "graph check -g /g/ -o json").json()["vertices"], 0);
    let imported = succeeds(c, &format!("graph import -g /g/ {edges} {vertices} -o json")).json();
    assert_eq!([&imported["vertices"], &imported["edges"]], [2, 1]);
}

#[test]
fn a_graph_import_refuses_repeated_records_missing_vertices_and_unused_mappings() {
    let c = &Cluster::single();
    succeeds(c, "graph create -g /g/");
    let counts = || {
        let report = succeeds(c, "graph check -g /g/ -o json").json();
        ["vertices", "edges"].map(|name| report[name].as_u64().unwrap())
    };
    let users = file(c, "users", b"id,label,name\n1,user,Ann\n2,user,Bob\n");
    let products = file(c, "products", b"id,label,name\n1,product,Tea\n");
    let payments = b"from,to,type,amount\n1,2,paid,10\n1,2,paid,20\n";

    let refused = run_with_input(c, &format!("graph import -g /g/ {products} - --parallel"), payments);
    assert!(
        refused.code == 1 && refused.err.contains("stdin, line 2: there is no vertex `2`"),
        "{refused:?}"
    );
    assert_eq!(counts(), [0, 0]);

    for (arguments, cause) in [
        (format!("{users} {products}"), "1 vertex repeats the ID"),
        (format!("{users} {products} --overwrite"), ":ID(space)"),
        (format!("{users} {}", file(c, "payments", payments)), "--parallel"),
        (format!("{users} --map nmae=title"), "--map has no effect on `nmae`"),
    ] {
        let refused = fails(c, &format!("graph import -g /g/ {arguments}"), 2);
        assert!(refused.err.contains(cause), "{refused:?}");
    }
    assert_eq!(counts(), [0, 0]);
    let imported = succeeds(c, &format!("graph import -g /g/ {users} --label thing"));
    assert!(imported.err.contains("--label has no effect"), "{imported:?}");

    // These edges end at vertices that only the graph has.
    let parallel = accepted(c, "graph import -g /g/ --parallel -", payments);
    assert!(!parallel.err.contains("warning"), "{}", parallel.err);
    assert_eq!(counts(), [2, 2]);

    // A named ID becomes a property only where the schema allows it.
    let schema = br#"{"title": "films", "x-prefix": "/f/", "x-graph": {"vertices": {
        "Open": {}, "Closed": {"additionalProperties": false}}}}"#;
    succeeds(c, &format!("schema apply {}", file(c, "schema", schema)));
    let named = accepted(c, "graph import -g /f/ -", b"filmId:ID,:LABEL\nf1,Closed\nf2,Open\n");
    assert!(named.err.contains("not copied to the property `filmId`"), "{}", named.err);
    let exported = succeeds(c, "graph export -g /f/").text().to_owned();
    assert!(exported.contains(r#""filmId":"f2""#) && !exported.contains(r#""filmId":"f1""#), "{exported}");
}

#[test]
fn a_graph_import_changes_existing_records_only_on_request() {
    let c = &Cluster::single();
    succeeds(c, "graph create -g /g/");
    let export = || succeeds(c, "graph export -g /g/").out;
    // More records than one lookup has.
    let vertices = String::from_iter((0..1100).map(|n| format!("{{\"id\":\"{n}\",\"x\":{n}.1}}\n")));
    let records = vertices + r#"{"from":"1","type":"t","to":"2","w":1}"#;
    for _ in 0..2 {
        assert_eq!(accepted(c, "graph import -g /g/ - -o json", records.as_bytes()).json()["replaced"], 0);
    }
    let before = export();
    let changed = [records.replace("1099.1", "0"), records.replace("\"w\":1", "\"w\":2")];
    for (input, flags, cause) in [
        (&changed[0], "", "line 1100: the vertex `1099` exists"),
        (&changed[1], "", "line 1101: the edge `1 t 2` exists"),
        (&records, " --ttl 1h", "--overwrite"),
    ] {
        let refused = run_with_input(c, &format!("graph import -g /g/ -{flags}"), input.as_bytes());
        assert!(refused.code == 2 && refused.err.contains(cause), "{refused:?}");
    }
    assert!(export() == before);
    let replaced = accepted(c, "graph import -g /g/ - --overwrite -o json", changed[0].as_bytes());
    assert!(replaced.json()["replaced"] == 1 && export() != before);
}

#[test]
fn a_batch_replays_a_watch() {
    let c = &Cluster::single();
    let from = succeeds(c, "kv put /t/a old -o json").json()["ts"].clone();
    accepted(c, "txn run -", b"del /t/a; put /t/b new");
    let changes = succeeds(c, &format!("kv watch --prefix /t/ --from {from} --limit 2")).out;
    accepted(c, "txn run -", b"put /t/a old; del /t/b");
    accepted(c, "kv batch", &changes);
    assert_eq!(take_rows(c), "/t/b\tnew\n");
}

#[test]
fn passwords_and_tokens_work_in_every_saved_form() {
    let c = &Cluster::single();
    succeeds(c, "user add ann --role writer");
    accepted(c, "user password ann", "\u{feff}cafe\u{301} 上 noir \r\n".as_bytes());
    let login = format!("login {} --user ann", c.quic(0));
    accepted(c, &login, "caf\u{e9} 上 noir".as_bytes());
    for saved in saved_forms("cafe\u{301} 上 noir \n") {
        accepted(c, &login, &saved);
    }
    assert_eq!(run_with_input(c, &login, "cafe 上 noir".as_bytes()).code, 4);
    assert_eq!(run_with_input(c, "user password ann", "\u{feff}short    \n".as_bytes()).code, 2);
    let token = succeeds(c, "user token ann -o raw");
    for saved in saved_forms(token.text()) {
        accepted(c, &format!("login {} --token -", c.quic(0)), &saved);
    }
}

#[test]
fn key_files_work_in_every_saved_form() {
    let c = &Cluster::single();
    let location = c.dir().join("backups").display().to_string();
    let with_key = |command: &str, key: &[u8]| {
        run(c, &format!("backup {command} {location} --key-file {}", file(c, "key", key)))
    };
    assert_eq!(with_key("now", "\u{feff}short       \n".as_bytes()).code, 2);
    assert_eq!(with_key("now", "\u{feff}cl\u{e9} de la sauvegarde\r\n".as_bytes()).code, 0);
    for saved in saved_forms("cle\u{301} de la sauvegarde \n\n") {
        assert_eq!(with_key("ls", &saved).code, 0, "{}", saved.escape_ascii());
    }
    assert_eq!(with_key("ls", b"cle de la sauvegarde\n").code, 4);
}

#[test]
fn contexts_work_in_every_saved_form_or_name_the_character() {
    let c = &Cluster::single();
    let text = fs::read_to_string(c.context()).unwrap();
    let put_with = |context: &[u8]| {
        let mut command = Command::new(NOMAD);
        command.args(["kv", "put", "/a", "1", "-c", &file(c, "edited.toml", context)]);
        let output = command.env("XDG_CONFIG_HOME", c.dir()).output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    for saved in saved_forms(&text) {
        let (code, error) = put_with(&saved);
        assert_eq!(code, Some(0), "{error}");
    }
    for damaged in ["endpoints = ", "BEGIN PRIVATE"] {
        let line = text.lines().position(|line| line.contains(damaged)).unwrap() + 1;
        let (code, error) = put_with(text.replace(damaged, &damaged.replace(' ', "\u{a0}")).as_bytes());
        assert_eq!(code, Some(2), "{error}");
        assert!(
            error.contains(&format!("line {line}, ")) && error.contains("no-break space (U+00A0)"),
            "{error}"
        );
    }
}
