//! `nomad range --complete`, and its import with `nomad kv batch`.

use std::fs::{self, File};

use crate::support::Cluster;
use crate::support::commands::{fails, run, run_with_input, succeeds};

#[test]
fn a_complete_export_is_imported_and_a_truncated_one_is_recognized() {
    let source = &Cluster::single();
    for command in
        ["kv put /a 1 --ttl 1h", "map put /m f v", "set add /s a", "class set /t/ persistent ttl=1h"]
    {
        succeeds(source, command);
    }
    let plain = succeeds(source, "range -o jsonl");
    assert!(plain.lines().len() == 1 && plain.err.contains("2 keys hold collections"), "{plain:?}");
    fails(source, "range --complete -o raw", 2);
    assert_eq!(run_with_input(source, "range --complete /a /b", b"").code, 2);
    assert_eq!(succeeds(source, "range --complete --prefix /m").lines().len(), 3);
    let export = succeeds(source, "range --complete -o jsonl");
    let lines: Vec<&str> = export.text().lines().collect();
    assert_eq!(lines.len(), 6, "{export:?}");

    let target = &Cluster::single();
    let path = target.dir().join("export.jsonl");
    let import = format!("kv batch {}", path.display());
    let truncated = lines[..4].join("\n");
    let edited = export.text().replace(r#""member":"a""#, r#""member":"b""#);
    for (text, cause) in [(&truncated, "truncated"), (&edited, "edited")] {
        fs::write(&path, text).unwrap();
        assert!(fails(target, &import, 2).err.contains(cause));
        let redirected = target.command(&["kv", "batch"]).stdin(File::open(&path).unwrap()).output().unwrap();
        assert_eq!(redirected.status.code(), Some(2), "{redirected:?}");
    }
    assert_eq!(succeeds(target, "range --complete").lines().len(), 2, "nothing was changed");

    let piped = run_with_input(target, "kv batch", truncated.as_bytes());
    assert!(piped.code == 6 && piped.err.contains("2 keys were written"), "{piped:?}");

    fs::write(&path, &export.out).unwrap();
    assert_eq!(succeeds(target, &format!("{import} -o json")).json()["operations"], 3);
    let redirected = target.command(&["kv", "batch"]).stdin(File::open(&path).unwrap()).output().unwrap();
    assert!(redirected.status.success(), "{redirected:?}");
    // Both passes over the file use its encoding.
    let recoded = target.dir().join("recoded.jsonl");
    fs::write(&recoded, Vec::from_iter(export.text().encode_utf16().flat_map(u16::to_le_bytes))).unwrap();
    succeeds(target, &format!("kv batch {} --encoding utf-16le", recoded.display()));
    assert_eq!(succeeds(target, "range --complete").lines()[1..5], export.lines()[1..5]);

    succeeds(target, "set add /s b");
    succeeds(target, "kv del /a");
    let refused = fails(target, &import, 2);
    assert!(refused.err.contains("/s exists") && refused.err.contains("--overwrite"), "{refused:?}");
    assert_eq!(run(target, "kv get /a").code, 1);
    succeeds(target, &format!("{import} --overwrite"));
    assert_eq!(succeeds(target, "range --complete").lines()[1..5], export.lines()[1..5]);
}
