//! `nomad kv import`, and query results as CSV.

use std::fs;
use std::process::Command;

use crate::support::commands::{fails, run_with_input, succeeds};
use crate::support::{Cluster, NOMAD};

const BY_CITY: &str = "SELECT city, sum(total) AS total FROM '/order/' GROUP BY city ORDER BY city";

#[test]
fn a_spreadsheet_is_grouped_in_two_commands_and_survives_a_round_trip() {
    let cluster = &Cluster::single();
    let path = cluster.dir().join("orders.csv");
    let saved = b"Orders;;;\r\n;;;\r\nid;city ;total;\r\n007;K\xf6ln;1.200,50;\r\n;;;\r\n8;K\xf6ln;2;\r\n9;=Oslo;-3;\r\n";
    fs::write(&path, saved).unwrap();
    let import = format!("kv import {} --prefix /order/ --key id -o json", path.display());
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
    let piped = run_with_input(cluster, "kv import - --prefix /order/ --key key", before.as_bytes());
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
    for (prefix, code) in [("/other/", 4), ("/item/", 0)] {
        let mut command = Command::new(NOMAD);
        command.args(["-c", context, "kv", "import", "--key", "id", "--prefix", prefix]).arg(&file);
        let output = command.output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{prefix}: {output:?}");
    }
    assert_eq!(succeeds(cluster, "range -o raw").text(), "/item/1\t{\"id\":1,\"n\":7}\n");
}
