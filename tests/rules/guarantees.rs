//! Checks that `cargo test` runs a test of each documented guarantee, although it omits the slow tests.

use std::path::Path;

const GUARANTEES: &str = include_str!("../../docs/guarantees.md");
const TESTS: &str = include_str!("../GUARANTEES.md");

/// Returns true if `source` has a test with this name that is not ignored.
fn runs_by_default(source: &str, test: &str) -> bool {
    let Some((before, _)) = source.split_once(&format!("fn {test}(")) else { return false };
    let above = before.rsplit('\n').skip(1).map(str::trim);
    let attributes: Vec<&str> = above.take_while(|line| line.starts_with(['#', '/'])).collect();
    let has = |start: &str| attributes.iter().any(|line| line.starts_with(start));
    (has("#[test]") || has("#[tokio::test")) && !has("#[ignore")
}

#[test]
fn each_guarantee_names_a_test_that_is_not_ignored() {
    let sections: Vec<&str> = TESTS.split("\n## P").skip(1).collect();
    assert!(!sections.is_empty(), "the guarantees were not found");
    assert_eq!(sections.len(), GUARANTEES.matches("\n- **P").count(), "each guarantee needs a section");
    for section in sections {
        let title = section.lines().next().unwrap();
        let named = section.lines().find_map(|line| line.strip_prefix("The main test is `"));
        let Some((test, path)) = named.and_then(|rest| rest.strip_suffix("`.")?.split_once("` in `")) else {
            panic!("P{title} needs the line: The main test is `NAME` in `FILE`.");
        };
        let source = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).expect(path);
        assert!(runs_by_default(&source, test), "P{title}: `{test}` is ignored, or is not a test in {path}");
    }
}

#[test]
fn ignored_and_missing_tests_are_detected() {
    assert!(runs_by_default("#[test]\nfn t() {}", "t"));
    for source in ["#[test]\n#[ignore = \"slow\"]\nfn t() {}", "fn t() {}", "#[test]\nfn u() {}"] {
        assert!(!runs_by_default(source, "t"), "{source}");
    }
}
