//! Checks the relative links of all Markdown files, and the pages of the manual that any file names by their path.
//!
//! The target must exist, and an anchor must name one of its headings. Links to other sites are not checked.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The top-level folders to check. Others can hold a contributor's own files.
const FOLDERS: &[&str] =
    &[".ci", ".github", "benches", "deploy", "docs", "examples", "man", "proto", "sdk", "src", "tests"];
/// The output of build tools and package managers. Hidden subfolders are skipped too.
const GENERATED: &[&str] = &["target", "node_modules", "dist"];

fn files_in(folder: &Path, is_checked: fn(&str) -> bool) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let kind = entry.file_type().unwrap();
        if kind.is_file() {
            files.push(entry.path());
        } else if kind.is_dir() && is_checked(&entry.file_name().to_string_lossy()) {
            files
                .extend(files_in(&entry.path(), |name| !name.starts_with('.') && !GENERATED.contains(&name)));
        }
    }
    files
}

fn without_code_blocks(page: &str) -> String {
    let lines: Vec<&str> = page.lines().collect();
    let parts = lines.split(|line| line.trim_start().starts_with("```"));
    parts.step_by(2).map(|part| part.join("\n")).collect::<Vec<_>>().join("\n\n")
}

/// Returns the anchors that GitHub generates for the headings of a page.
fn anchors(page: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for heading in without_code_blocks(page).lines().filter(|line| line.starts_with('#')) {
        let mut name = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        name.retain(|letter| letter.is_alphanumeric() || "-_".contains(letter));
        let mut anchor = name.clone();
        let mut repeats = 0;
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{name}-{repeats}");
        }
    }
    anchors
}

fn relative_links(page: &str) -> Vec<String> {
    let mut links: Vec<String> = Vec::new();
    for paragraph in without_code_blocks(page).split("\n\n") {
        let prose: String = paragraph.split('`').step_by(2).collect();
        let definitions = prose.lines().filter_map(|line| Some(line.strip_prefix('[')?.split_once("]: ")?.1));
        let starts = prose.split("](").skip(1).chain(definitions);
        links.extend(starts.filter_map(|rest| rest.split([')', ' ']).next()).map(str::to_owned));
    }
    links.retain(|link| !link.contains(':'));
    links
}

/// Returns the paths of manual pages in any text. A name with capital letters, other than README, is a placeholder.
fn named_pages(text: &str) -> Vec<&str> {
    let lines = text.lines().filter(|line| line.contains("docs/"));
    lines
        .flat_map(|line| line.split(|letter: char| !letter.is_alphanumeric() && !"-_./#:".contains(letter)))
        .filter(|word| !word.contains("://"))
        .filter_map(|word| word[word.find("docs/")?..].trim_end_matches('.').split(':').next())
        .filter(|path| path.contains(".md") && !path.replace("README", "").contains(char::is_uppercase))
        .collect()
}

/// `own_text` is the page to which a link without a path refers.
fn resolves(link: &str, folder: &Path, own_text: &str) -> bool {
    match link.split_once('#') {
        None => folder.join(link).exists(),
        Some(("", anchor)) => anchors(own_text).contains(anchor),
        Some((path, anchor)) => {
            fs::read_to_string(folder.join(path)).is_ok_and(|page| anchors(&page).contains(anchor))
        }
    }
}

/// Returns each broken link as `file: link`.
fn broken_links(root: &Path) -> Vec<String> {
    let mut broken = BTreeSet::new();
    // The examples in this file are broken on purpose.
    for file in files_in(root, |name| FOLDERS.contains(&name)).iter().filter(|file| !file.ends_with(file!()))
    {
        let Ok(text) = fs::read_to_string(file) else { continue }; // a binary file
        let is_markdown = file.extension().is_some_and(|extension| extension == "md");
        let links = if is_markdown { relative_links(&text) } else { Vec::new() };
        let linked = links.iter().map(|link| (link.as_str(), file.parent().unwrap()));
        let named = named_pages(&text).into_iter().map(|page| (page, root));
        for (link, folder) in linked.chain(named) {
            if !resolves(link, folder, &text) {
                broken.insert(format!("{}: {link}", file.strip_prefix(root).unwrap().display()));
            }
        }
    }
    broken.into_iter().collect()
}

#[test]
fn every_link_resolves() {
    let broken = broken_links(Path::new(env!("CARGO_MANIFEST_DIR")));
    assert!(broken.is_empty(), "{} broken links:\n{}", broken.len(), broken.join("\n"));
}

#[test]
fn missing_pages_and_headings_are_found() {
    let root = tempfile::tempdir().unwrap();
    for (path, text) in [
        (
            "docs/a.md",
            "# The `top` view\n# Use\n# Use\n```sh\n# code [x](no)\n```\n[x](#use-1) [x](#code-xno)",
        ),
        ("docs/b.md", "[`x`](a.md#the-top-view) `[x](no)` [x](https://example.com) [x](c.md)\n\n[x]: d.md"),
        ("src/net/a.rs", "// See docs/a.md#use, docs/NAME.md, `docs/a.md#no` and ../docs/c.md."),
        ("sdk/node_modules/a.md", "[x](no)"),
    ] {
        let file = root.path().join(path);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text).unwrap();
    }
    let expected = [
        "docs/a.md: #code-xno",
        "docs/b.md: c.md",
        "docs/b.md: d.md",
        "src/net/a.rs: docs/a.md#no",
        "src/net/a.rs: docs/c.md",
    ];
    assert_eq!(broken_links(root.path()), expected);
}
