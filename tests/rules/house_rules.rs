//! A lint for the project's coding conventions, applied to all of `src/`.
//!
//! `workspace.rs` checks the dependencies between crates. This lint checks the import order within a module, the
//! style and size of folders, each file's opening comment and length, vague names, calls that must go through an
//! abstraction, leftover debugging code, and that every guard named in a module's list of invariants exists. Other text
//! in comments and strings is ignored. Test code is exempt where a rule says so. The lint scans lines instead of parsing
//! Rust, so it catches accidental violations but can be evaded on purpose.
//!
//! The tests at the end of this file run each rule on small examples, to show that the rule detects
//! violations.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::path::Path;

/// Maximum lines of code in one file, without its tests.
const LINES_MAX: usize = 600;
/// A file with more lines of code than this gets a warning.
const LINES_WARNING: usize = 400;
/// Maximum entries in each folder of the largest crates, [`GROUPED`].
const ENTRIES_MAX: usize = 25;
const GROUPED: &[&str] = &["src/model", "src/node", "src/client"];
/// Names that are too vague to describe anything.
const VAGUE_NAMES: &[&str] =
    &["util", "utils", "common", "helper", "helpers", "manager", "managers", "misc", "inner", "base"];

const WALL_CLOCK_ALLOWED: &[&str] = &["src/node/machine/wall_clock.rs", "src/cmd/"];
/// `raft/runtime.rs` adapts the same abstraction to openraft.
const EXEC_ALLOWED: &[&str] = &["src/net/exec.rs", "src/node/replication/raft/runtime.rs", "src/cmd/"];
/// `process.rs` reads the operating system's information about the process, which is outside any node's
/// directory. `private_file.rs` reads and writes a user's context files, and `build.rs` runs at compile time.
const DISK_ALLOWED: &[&str] = &[
    "src/node/machine/disk/real.rs",
    "src/node/machine/disk/direct.rs",
    "src/node/machine/disk/removal.rs",
    "src/node/machine/disk/overlay.rs",
    "src/node/machine/process.rs",
    "src/client/private_file.rs",
    "src/gateway/api/build.rs",
    "src/cmd/",
];
/// Calls that must go through an abstraction: the call, the paths where it is allowed, and what to use
/// instead.
const RESTRICTED_CALLS: &[(&str, &[&str], &str)] = &[
    // quinn's traits pass the time in this type. The allocator's hooks never run in a simulation.
    (
        "std::time::Instant",
        &[
            "src/net/transport/quic/congestion/mod.rs",
            "src/net/transport/quic/driver.rs",
            "src/node/machine/heap.rs",
        ],
        "use `tokio::time::Instant`",
    ),
    ("std::time::SystemTime", WALL_CLOCK_ALLOWED, "use `node::machine::wall_clock::WallClock`"),
    ("SystemTime::now", WALL_CLOCK_ALLOWED, "use `node::machine::wall_clock::WallClock`"),
    ("std::thread", EXEC_ALLOWED, "use `net::exec::Exec`"),
    ("thread::spawn", EXEC_ALLOWED, "use `net::exec::Exec`"),
    ("tokio::spawn", EXEC_ALLOWED, "use `net::exec::Exec::spawn`"),
    ("task::spawn", EXEC_ALLOWED, "use `net::exec::Exec::spawn`"),
    ("spawn_blocking", EXEC_ALLOWED, "use `net::exec::Exec::blocking`"),
    ("spawn_local", EXEC_ALLOWED, "use `net::exec::Exec::spawn`"),
    ("std::fs", DISK_ALLOWED, "use `node::machine::disk::Disk`"),
    ("tokio::fs", &["src/cmd/"], "use `node::machine::disk::Disk`"),
    ("File::open", DISK_ALLOWED, "use `node::machine::disk::Disk`"),
    ("rand::rng", &[], "use `net::rng::Rng`"),
    ("rand::random", &[], "use `net::rng::Rng`"),
];

/// The callers of `src/admin`, which must not implement an admin operation themselves.
const ADMIN_CALLERS: &[&str] = &["src/cmd/", "src/tui/", "src/gateway/operator/"];
/// What builds or sends an admin request: the modules of the request bodies, and the functions of the client library.
const ADMIN_REQUESTS: &[&str] = &[
    "admin_request",
    "access_request",
    "outbox_request",
    ".admin(",
    ".change_class_and_wait(",
    ".apply_schema_with(",
    ".apply_schema_counted(",
    ".drop_schema(",
    ".migrate_with(",
    "View::create",
];

/// Under this heading, module documentation lists invariants and their guards, one per list item:
/// `- the invariant: guarded by `, followed by names in backticks. A name that follows `in ` refers to a
/// function that asserts or returns an error. Any other name refers to a test.
const GUARDS: &str = "## Invariants and what guards each";
/// Text that shows that a function asserts or returns an error.
const ASSERTIONS: &[&str] = &["assert", "Err(", ".expect(", "unreachable!", "refused(", "failure("];

/// Marks a test that `cargo test` omits and `.ci/all` runs.
const SLOW: &str = "#[ignore = \"slow\"]";

/// A violation of a rule, with its location.
#[derive(Debug, PartialEq)]
struct Violation {
    file: String,
    line: usize,
    rule: &'static str,
    message: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}: {}", self.file, self.line, self.rule, self.message)
    }
}

/// A source file: its path relative to the package root, and its code.
struct Source {
    path: String,
    first_line: String,
    /// The file's lines, with comments and the contents of strings removed.
    code: Vec<String>,
    /// For each line, whether it is compiled only for tests.
    test: Vec<bool>,
    /// The numbers of the lines that consist of [`SLOW`].
    slow_lines: Vec<usize>,
}

/// A path that a file refers to: the line number, the names in the path, and whether it is in test code.
type Import = (usize, Vec<String>, bool);

impl Source {
    fn new(path: &str, text: &str) -> Source {
        let code = code_of(text);
        let test = if is_test_file(path) { vec![true; code.lines().count()] } else { test_lines(&code) };
        let first_line = text.lines().next().unwrap_or_default().to_owned();
        let slow = text.lines().enumerate().filter(|(_, line)| line.trim() == SLOW);
        let slow_lines = slow.map(|(i, _)| i + 1).collect();
        let code = code.lines().map(str::to_owned).collect();
        Source { path: path.to_owned(), first_line, code, test, slow_lines }
    }

    /// `src/node/wal/mod.rs` and `src/node/wal.rs` are both `["node", "wal"]`.
    fn module(&self) -> Vec<String> {
        let path = self.path.strip_prefix("src/").unwrap_or(&self.path);
        let path = path.strip_suffix(".rs").unwrap_or(path);
        let path = path.strip_suffix("/mod").unwrap_or(path);
        path.split('/').filter(|name| *name != "lib").map(str::to_owned).collect()
    }

    fn lines(&self) -> impl Iterator<Item = (usize, &str, bool)> {
        self.code.iter().enumerate().map(|(i, line)| (i + 1, line.as_str(), self.test[i]))
    }

    /// Joins `start` with all code after the given line into one string.
    fn text_from(&self, line: usize, start: &str) -> String {
        let rest = self.code[line..].iter().map(String::as_str);
        std::iter::once(start).chain(rest).collect::<Vec<_>>().join(" ")
    }

    fn length(&self) -> usize {
        self.lines().filter(|(_, code, test)| !test && !code.trim().is_empty()).count()
    }

    fn violation(&self, line: usize, rule: &'static str, message: impl Into<String>) -> Violation {
        Violation { file: self.path.clone(), line, rule, message: message.into() }
    }
}

fn is_test_file(path: &str) -> bool {
    path.ends_with("/tests.rs") || path.contains("/tests/")
}

/// Returns all violations in the given files, each given as path and text.
fn check(files: &[(String, String)]) -> Vec<Violation> {
    let sources: Vec<Source> = files.iter().map(|(path, text)| Source::new(path, text)).collect();
    // The submodules that each module declares, in order.
    let children: BTreeMap<Vec<String>, Vec<String>> =
        sources.iter().map(|source| (source.module(), declared(source))).collect();
    let mut violations = Vec::new();
    for source in &sources {
        violations.extend(check_module_doc(source));
        violations.extend(check_length(source));
        violations.extend(check_names(source));
        violations.extend(check_restricted_calls(source));
        violations.extend(check_admin_requests(source));
        violations.extend(check_leftovers(source));
        violations.extend(check_select(source));
        violations.extend(check_error_text(source));
        for (line, path) in imports(source) {
            violations.extend(check_order(source, line, &path, &children));
        }
    }
    violations
}

/// Checks that a module with children is the `mod.rs` of its folder, and that a listing of a folder stays short.
fn check_folders<'a>(paths: impl IntoIterator<Item = &'a str>) -> Vec<Violation> {
    let paths: BTreeSet<&str> = paths.into_iter().collect();
    let mut folders: BTreeMap<&str, BTreeSet<&Path>> = BTreeMap::new();
    for entry in paths.iter().flat_map(|path| Path::new(*path).ancestors()) {
        if let Some(folder) = entry.parent().and_then(Path::to_str) {
            folders.entry(folder).or_default().insert(entry);
        }
    }
    let mut violations = Vec::new();
    for (folder, entries) in folders {
        let mut report = |message| {
            violations.push(Violation { file: folder.to_owned(), line: 1, rule: "folder", message })
        };
        let has_modules = entries.iter().any(|entry| entry.extension().is_some_and(|end| end == "rs"));
        if has_modules && paths.contains(format!("{folder}.rs").as_str()) {
            report(format!("move {folder}.rs to {folder}/mod.rs"));
        }
        if entries.len() > ENTRIES_MAX && GROUPED.iter().any(|grouped| Path::new(folder).starts_with(grouped))
        {
            report(format!(
                "{} entries, but the limit is {ENTRIES_MAX}: group them in folders",
                entries.len()
            ));
        }
    }
    violations
}

fn check_module_doc(source: &Source) -> Option<Violation> {
    let opens = is_test_file(&source.path) || source.first_line.starts_with("//!");
    let message = "start the file with a `//!` comment that says what it is, what it guarantees and what it does not do";
    (!opens).then(|| source.violation(1, "opening", message))
}

fn check_length(source: &Source) -> Option<Violation> {
    let lines = source.length();
    let message = format!("{lines} lines of code, but the limit is {LINES_MAX}: split the file by concept");
    (lines > LINES_MAX).then(|| source.violation(1, "length", message))
}

fn check_names(source: &Source) -> Vec<Violation> {
    let mut violations = Vec::new();
    for name in source.module().iter().filter(|name| VAGUE_NAMES.contains(&name.as_str())) {
        violations.push(source.violation(
            1,
            "name",
            format!("`{name}` is too vague: name the file after what it contains"),
        ));
    }
    for (line, code, _) in source.lines() {
        let words: Vec<&str> = identifiers(code).map(|(_, word)| word).collect();
        let defines = |word: &str| matches!(word, "struct" | "enum" | "trait" | "type" | "union" | "mod");
        for pair in words.windows(2).filter(|pair| defines(pair[0])) {
            let vague = camel_words(pair[1]).into_iter().find(|word| VAGUE_NAMES.contains(&word.as_str()));
            if let Some(vague) = vague {
                let message =
                    format!("`{}`: `{vague}` is too vague: name the item after what it is", pair[1]);
                violations.push(source.violation(line, "name", message));
            }
        }
    }
    violations
}

fn check_restricted_calls(source: &Source) -> Vec<Violation> {
    // Test code may bypass the abstractions.
    let lines = source.lines().filter(|(_, code, test)| !test && !is_use(code));
    let mut candidates: Vec<(usize, String)> = lines.map(|(line, code, _)| (line, code.to_owned())).collect();
    // Grouped imports are expanded first.
    let imports = uses(source).into_iter().filter(|(_, _, test)| !test);
    candidates.extend(imports.map(|(line, path, _)| (line, path.join("::"))));
    let mut violations = Vec::new();
    for (call, allowed, instead) in RESTRICTED_CALLS {
        if allowed.iter().any(|allowed| source.path.starts_with(allowed)) {
            continue;
        }
        for (line, _) in candidates.iter().filter(|(_, code)| has_path(code, call)) {
            violations.push(source.violation(
                *line,
                "seam",
                format!("`{call}` is not allowed in this file: {instead}"),
            ));
        }
    }
    violations
}

/// Finds decisions that depend on the wording of an error, by the usual names of its text.
fn check_error_text(source: &Source) -> Vec<Violation> {
    // Apart from the first, these files read the errors of other software, which has no reasons.
    const ALLOWED: [&str; 3] =
        ["src/model/reason.rs", "src/gateway/redis/import/", "src/cmd/serve/settings_file.rs"];
    const TEXTS: [&str; 6] = ["message", "error", "cause", "problem", "reason", "to_string()"];
    const SEARCHES: [&str; 5] = [".contains(", ".starts_with(", ".ends_with(", ".strip_prefix(", ".find("];
    if ALLOWED.iter().any(|allowed| source.path.starts_with(allowed)) {
        return Vec::new();
    }
    let reads_text = |code: &str| {
        let searches_text = |(at, _): (usize, &str)| {
            SEARCHES.iter().any(|search| code[at..].starts_with(*search))
                && TEXTS.iter().any(|text| code[..at].ends_with(*text))
        };
        code.match_indices('.').any(searches_text) || code.contains("message == ")
    };
    let message = "do not classify an error by its text: add a reason to `model::reason`, and match on that";
    let lines = source.lines().filter(|(_, code, test)| !test && reads_text(code));
    lines.map(|(line, ..)| source.violation(line, "error text", message)).collect()
}

fn check_admin_requests(source: &Source) -> Vec<Violation> {
    let is_caller = ADMIN_CALLERS.iter().any(|folder| source.path.starts_with(folder));
    let lines = source.lines().filter(|(_, _, test)| is_caller && !test);
    let found = lines.filter_map(|(line, code, _)| {
        let is_used =
            |name: &&&str| if name.starts_with('.') { code.contains(**name) } else { has_path(code, name) };
        let name = ADMIN_REQUESTS.iter().find(is_used)?;
        Some(source.violation(
            line,
            "admin",
            format!("`{name}` is not allowed here: call an operation of src/admin"),
        ))
    });
    found.collect()
}

fn check_leftovers(source: &Source) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (line, code, test) in source.lines() {
        let dense: String = code.split_whitespace().collect();
        if dense.contains(".unwrap()") && !test {
            let message =
                "`unwrap` outside tests: return an error, or `expect(\"the invariant that holds\")`";
            violations.push(source.violation(line, "leftover", message));
        }
        for name in ["todo", "unimplemented", "dbg"] {
            let is_call =
                |(at, word): (usize, &str)| word == name && code[at + name.len()..].starts_with('!');
            if code.contains('!') && identifiers(code).any(is_call) {
                violations.push(source.violation(
                    line,
                    "leftover",
                    format!("`{name}!` is not finished code"),
                ));
            }
        }
        if dense.contains("#[ignore") && !source.slow_lines.contains(&line) {
            let message = format!("only a slow test may be ignored, with `{SLOW}`: fix any other test");
            violations.push(source.violation(line, "leftover", message));
        }
    }
    violations
}

fn check_select(source: &Source) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (line, code, _) in source.lines() {
        let Some((_, after)) = code.split_once("select!") else { continue };
        let text: String = source.text_from(line, after).split_whitespace().take(2).collect();
        if !text.trim_start_matches(['{', '(']).starts_with("biased;") {
            let message = "`select!` without `biased;`: the seed alone must determine the order of events";
            violations.push(source.violation(line, "select", message));
        }
    }
    violations
}

/// Within a module, a file may import only the siblings that `mod.rs` declares before it.
fn check_order(
    source: &Source,
    line: usize,
    path: &[String],
    children: &BTreeMap<Vec<String>, Vec<String>>,
) -> Option<Violation> {
    let module = source.module();
    let shared = module.iter().zip(path).take_while(|(a, b)| a == b).count();
    let (from, to) = (module.get(shared)?, path.get(shared)?);
    let listed = children.get(&module[..shared])?;
    let position = |name: &String| listed.iter().position(|other| other == name);
    let (from_position, to_position) = (position(from)?, position(to)?);
    let parent = module[..shared].join("/");
    let message = format!(
        "`{from}` imports `{to}`, which src/{parent} declares after it: reorder the declarations, or \
             move the code"
    );
    (to_position >= from_position).then(|| source.violation(line, "order", message))
}

/// Checks that every listed invariant names at least one guard, and that all named guards exist.
fn check_guards(files: &[(String, String)]) -> Vec<Violation> {
    let sources: Vec<Source> = files.iter().map(|(path, text)| Source::new(path, text)).collect();
    let scenario = |(path, _): &(String, String)| {
        let name = path.strip_prefix("tests/scripts/")?.strip_suffix(".txt")?;
        Some((format!("scripts::{name}"), true))
    };
    let mut known: BTreeSet<(String, bool)> = files.iter().filter_map(scenario).collect();
    for (source, (_, text)) in sources.iter().zip(files) {
        known.extend(guards_in(source, text));
    }
    let mut violations = Vec::new();
    for (source, (_, text)) in sources.iter().zip(files) {
        let current_module = source.module().join("::");
        for (line, item) in guarded_items(text) {
            let mut names = guard_names(&item).peekable();
            if names.peek().is_none() {
                violations.push(source.violation(line, "guard", format!("no guard: {item}")));
            }
            for (name, is_test) in names {
                let absolute = [name.to_owned(), format!("{current_module}::{name}")];
                if !absolute.into_iter().any(|name| known.contains(&(name, is_test))) {
                    let message =
                        if is_test { "no test" } else { "no asserting or error-returning function" };
                    violations.push(source.violation(
                        line,
                        "guard",
                        format!("`{name}`: {message} has this name"),
                    ));
                }
            }
        }
    }
    violations
}

/// Returns the full names of a file's tests (marked true) and of its functions that assert or return an error
/// (marked false).
fn guards_in(source: &Source, text: &str) -> Vec<(String, bool)> {
    let lines: Vec<&str> = text.lines().collect();
    let module = source.module().join("::");
    // A test in `tests/process` is named as that test binary lists it: `durability::…`.
    let module = ["tests::process::", "tests::http::", "tests::"]
        .iter()
        .find_map(|above| module.strip_prefix(above))
        .unwrap_or(&module);
    let mut found = Vec::new();
    for (line, code, in_tests) in source.lines() {
        let mut words = identifiers(code).skip_while(|(_, word)| *word != "fn");
        let Some((_, name)) = words.nth(1) else { continue };
        let attributes =
            source.code[..line - 1].iter().rev().take_while(|above| above.trim().starts_with("#["));
        let is_test = attributes.into_iter().any(|above| above.contains("test"));
        let indent = &code[..code.len() - code.trim_start().len()];
        let end = format!("{indent}}}");
        let body = lines[line - 1..].iter().take_while(|line| **line != end);
        let asserts = body.into_iter().any(|line| ASSERTIONS.iter().any(|word| line.contains(word)));
        let inline = if in_tests && !is_test_file(&source.path) { "tests::" } else { "" };
        if is_test || asserts {
            found.push((format!("{module}::{inline}{name}"), is_test));
        }
    }
    found
}

/// Returns the list items under [`GUARDS`], each with its line number.
fn guarded_items(text: &str) -> Vec<(usize, String)> {
    let mut items: Vec<(usize, String)> = Vec::new();
    let doc = text.lines().enumerate().map(|(n, line)| (n + 1, line.strip_prefix("//!").map(str::trim)));
    for (line, doc) in doc.skip_while(|(_, doc)| *doc != Some(GUARDS)).skip(1) {
        match (doc, items.last_mut()) {
            (Some(""), None) => {}
            (Some("") | None, _) => break,
            (Some(doc), item) => match (doc.strip_prefix("- "), item) {
                (None, Some((_, item))) => *item += &format!(" {doc}"),
                (begun, _) => items.push((line, begun.unwrap_or(doc).to_owned())),
            },
        }
    }
    items
}

/// Returns the names that follow `guarded by` in an item, and whether each refers to a test.
fn guard_names(item: &str) -> impl Iterator<Item = (&str, bool)> {
    let (_, guards) = item.rsplit_once("guarded by ").unwrap_or_default();
    let parts: Vec<&str> = guards.split('`').collect();
    let pairs: Vec<_> =
        parts.as_chunks::<2>().0.iter().map(|pair| (pair[1], !pair[0].ends_with("in "))).collect();
    pairs.into_iter()
}

/// Returns the modules that a file declares, in order, excluding test modules.
fn declared(source: &Source) -> Vec<String> {
    let name = |line: &str| {
        let words: Vec<&str> = line.trim().strip_suffix(';')?.split_whitespace().collect();
        let at = words.iter().position(|word| *word == "mod")?;
        let visible = words[..at].iter().all(|word| word.starts_with("pub"));
        words.get(at + 1).filter(|_| visible && words.len() == at + 2).map(|name| (*name).to_owned())
    };
    source.lines().filter(|(_, _, test)| !test).filter_map(|(_, line, _)| name(line)).collect()
}

/// Returns the paths into its own crate that a file uses outside tests: the line number, and the names under `src`.
fn imports(source: &Source) -> Vec<(usize, Vec<String>)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let crate_folder =
        Path::new(&source.path).ancestors().find(|folder| root.join(folder).join("Cargo.toml").exists());
    let crate_depth = crate_folder.unwrap().components().skip(1).count();
    let mut all = uses(source);
    for (line, code, test) in source.lines().filter(|(_, code, _)| !is_use(code)) {
        all.extend(inline_paths(code).into_iter().map(|path| (line, path, test)));
    }
    let mut found = Vec::new();
    for (line, path, _) in all.into_iter().filter(|(_, _, test)| !test) {
        let mut module = source.module();
        let mut rest = path.as_slice();
        match rest.first().map(String::as_str) {
            Some("crate") => {
                module.truncate(crate_depth);
                rest = &rest[1..];
            }
            Some("super") => {
                while rest.first().is_some_and(|name| name == "super") {
                    module.pop();
                    rest = &rest[1..];
                }
            }
            _ => continue,
        }
        module.extend(rest.iter().cloned());
        found.push((line, module));
    }
    found
}

fn is_use(code: &str) -> bool {
    let code = code.trim_start();
    let code = code.strip_prefix("pub ").or_else(|| code.strip_prefix("pub(crate) ")).unwrap_or(code);
    code.starts_with("use ")
}

/// Returns the paths of all `use` declarations, with groups expanded.
fn uses(source: &Source) -> Vec<Import> {
    let mut found = Vec::new();
    for (line, code, test) in source.lines().filter(|(_, code, _)| is_use(code)) {
        let start = code.find("use ").expect("the line is a `use` declaration") + 4;
        let text = source.text_from(line, &code[start..]);
        let tree = text.split(';').next().unwrap_or_default();
        found.extend(expand_use_tree(tree).into_iter().map(|path| (line, path, test)));
    }
    found
}

fn names_in(path: &str) -> Vec<String> {
    path.split("::").map(|name| name.trim().to_owned()).filter(|name| !name.is_empty()).collect()
}

/// Expands `a::{b, c::{d, e}}` to `a::b`, `a::c::d`, `a::c::e`.
fn expand_use_tree(tree: &str) -> Vec<Vec<String>> {
    let Some(open) = tree.find('{') else {
        return vec![names_in(tree.split(" as ").next().unwrap_or_default())];
    };
    let (prefix, close) = (names_in(&tree[..open]), tree.rfind('}').unwrap_or(tree.len()));
    let (mut depth, mut parts, mut part) = (0usize, Vec::new(), String::new());
    for letter in tree[open + 1..close].chars() {
        match letter {
            ',' if depth == 0 => parts.push(std::mem::take(&mut part)),
            _ => {
                depth = (depth + usize::from(letter == '{')).saturating_sub(usize::from(letter == '}'));
                part.push(letter);
            }
        }
    }
    parts.push(part);
    let parts = parts.iter().filter(|part| !part.trim().is_empty());
    parts.flat_map(|part| expand_use_tree(part)).map(|rest| [prefix.clone(), rest].concat()).collect()
}

/// Returns the paths outside `use` declarations that start with `crate` or `super`.
fn inline_paths(code: &str) -> Vec<Vec<String>> {
    let starts = identifiers(code).filter(|(at, word)| {
        let is_root = ["crate", "super"].contains(word);
        let begins = is_root && code[at + word.len()..].starts_with("::");
        begins && !code[..*at].ends_with("::")
    });
    let path = |(at, _): (usize, &str)| {
        code[at..].split(|c: char| !(c.is_alphanumeric() || c == '_' || c == ':')).next().unwrap_or_default()
    };
    starts.map(|start| names_in(path(start))).collect()
}

fn is_word(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

/// Returns true if `code` refers to `path` or to an item inside it.
fn has_path(code: &str, path: &str) -> bool {
    code.match_indices(path).any(|(at, _)| {
        let before = code[..at].chars().next_back();
        let after = code[at + path.len()..].chars().next();
        // Match whole identifiers only. `std::fs` still matches in `use std::fs::File`.
        !before.is_some_and(is_word) && !after.is_some_and(is_word)
    })
}

fn identifiers(code: &str) -> impl Iterator<Item = (usize, &str)> {
    let parts = code.split(|letter: char| !is_word(letter)).filter(|part| !part.is_empty());
    parts.map(|part| (part.as_ptr() as usize - code.as_ptr() as usize, part))
}

/// Splits `HttpServer_x` into `http`, `server`, `x`.
fn camel_words(name: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    for letter in name.chars() {
        if letter.is_uppercase() || letter == '_' {
            words.push(String::new());
        }
        words
            .last_mut()
            .expect("the list is never empty")
            .extend(letter.to_lowercase().filter(|letter| *letter != '_'));
    }
    words.retain(|word| !word.is_empty());
    words
}

/// Returns the text with comments and the contents of strings removed. Line numbers are preserved.
fn code_of(text: &str) -> String {
    let letters: Vec<char> = text.chars().collect();
    let mut code = String::with_capacity(text.len());
    let mut i = 0;
    while i < letters.len() {
        let (rest, in_word) = (&letters[i..], i > 0 && is_word(letters[i - 1]));
        let length = match rest {
            ['/', '/', ..] => rest.iter().position(|c| *c == '\n').unwrap_or(rest.len()),
            ['/', '*', ..] => block_comment(rest),
            ['"', ..] => string(rest),
            ['r', '"' | '#', ..] if !in_word => raw_string(rest),
            ['b' | 'c', 'r', '"' | '#', ..] if !in_word => match raw_string(&rest[1..]) {
                0 => 0,
                length => length + 1,
            },
            ['\'', '\\', _, ..] => 3 + rest[3..].iter().position(|c| *c == '\'').map_or(0, |end| end + 1),
            ['\'', _, '\'', ..] => 3,
            _ => 0,
        };
        if length == 0 {
            code.push(letters[i]);
            i += 1;
            continue;
        }
        let end = (i + length).min(letters.len());
        code.push_str(if rest[0] == '/' { "" } else { "\"\"" });
        code.extend(letters[i..end].iter().filter(|c| **c == '\n'));
        i = end;
    }
    code
}

fn block_comment(rest: &[char]) -> usize {
    let (mut depth, mut i) = (0usize, 0);
    while i < rest.len() {
        match rest[i..] {
            ['/', '*', ..] => (depth, i) = (depth + 1, i + 2),
            ['*', '/', ..] => (depth, i) = (depth - 1, i + 2),
            _ => i += 1,
        }
        if depth == 0 {
            break;
        }
    }
    i
}

fn string(rest: &[char]) -> usize {
    let mut i = 1;
    while i < rest.len() && rest[i] != '"' {
        i += if rest[i] == '\\' { 2 } else { 1 };
    }
    i + 1
}

/// Returns the length of a raw string, or 0 if `rest` does not start with one (as in `r#name`).
fn raw_string(rest: &[char]) -> usize {
    let marks = rest[1..].iter().take_while(|c| **c == '#').count();
    if rest.get(1 + marks) != Some(&'"') {
        return 0;
    }
    let marked = |i: usize| rest[i..].iter().take_while(|c| **c == '#').take(marks).count() == marks;
    let end = (2 + marks..rest.len()).find(|i| rest[*i] == '"' && marked(i + 1));
    end.map_or(rest.len(), |end| end + 1 + marks)
}

/// Returns, for each line, whether it belongs to an item marked `#[cfg(test)]`.
fn test_lines(code: &str) -> Vec<bool> {
    const MARK: &str = "#[cfg(test)]";
    let mut test = Vec::new();
    // Brace depth in a test item: `None` outside the item, `Some(0)` before its first brace.
    let mut depth: Option<usize> = None;
    for line in code.lines() {
        let (mut is_test, mut rest) = (depth.is_some(), line);
        if let Some(at) = line.find(MARK).filter(|_| depth.is_none()) {
            (depth, is_test, rest) = (Some(0), true, &line[at + MARK.len()..]);
        }
        for letter in rest.chars() {
            depth = match (depth, letter) {
                (Some(0), ';') | (Some(1), '}') => None,
                (Some(depth), '{') => Some(depth + 1),
                (Some(depth), '}') => Some(depth.saturating_sub(1)),
                (depth, _) => depth,
            };
        }
        test.push(is_test);
    }
    test
}

fn read_sources(dir: &Path, root: &Path, files: &mut Vec<(String, String)>) {
    let mut entries: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    entries.sort();
    for path in entries {
        if path.is_dir() {
            read_sources(&path, root, files);
        } else if path.extension().is_some_and(|end| end == "rs" || end == "txt") {
            let name = path.strip_prefix(root).unwrap().to_str().unwrap().replace('\\', "/");
            files.push((name, fs::read_to_string(&path).unwrap()));
        }
    }
}

#[test]
fn the_house_rules_hold() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut files = Vec::new();
    read_sources(&root.join("src"), root, &mut files);
    assert!(files.len() > 20, "the sources were not found");
    for (path, text) in &files {
        let lines = Source::new(path, text).length();
        if (LINES_WARNING + 1..=LINES_MAX).contains(&lines) {
            println!(
                "warning: {path} has {lines} lines of code; consider splitting files with more than \
                 {LINES_WARNING}"
            );
        }
    }
    let mut violations = check(&files);
    violations.extend(check_folders(files.iter().map(|(path, _)| path.as_str())));
    read_sources(&root.join("tests"), root, &mut files);
    violations.extend(check_guards(&files));
    let list: Vec<String> = violations.iter().map(Violation::to_string).collect();
    assert!(list.is_empty(), "{} violations of the house rules:\n{}", list.len(), list.join("\n"));
}

/// Returns the rules that one file violates, given module files that declare its siblings.
fn rules(path: &str, text: &str) -> Vec<(&'static str, usize)> {
    let modules = [
        ("src/lib.rs", "//! x\npub mod model;\npub mod net;\npub mod node;\n"),
        ("src/node/mod.rs", "//! x\npub mod disk;\npub mod wal;\npub mod store;\n#[cfg(test)]\nmod rig;\n"),
        ("src/node/wal/mod.rs", "//! x\npub mod frame;\npub mod segment;\n"),
        (path, text),
    ];
    let files: Vec<_> = modules.iter().map(|(path, text)| ((*path).to_owned(), (*text).to_owned())).collect();
    check(&files).into_iter().map(|violation| (violation.rule, violation.line)).collect()
}

fn broken(path: &str, text: &str) -> Vec<(&'static str, usize)> {
    rules(path, &format!("//! x\n{text}"))
}

#[test]
fn import_order_within_a_module_is_checked() {
    for (path, line) in [
        ("src/node/wal.rs", "use super::store::Store;"),
        ("src/node/disk/real.rs", "use crate::store::Store;"),
        ("src/node/wal/frame.rs", "use crate::segment::Segment;"),
        ("src/node/wal/frame.rs", "use super::segment::Segment;"),
        ("src/node/wal/frame.rs", "use super::{\n    Wal,\n    segment::Segment,\n};"),
        ("src/node/wal/frame.rs", "fn f() -> super::super::store::Store {}"),
    ] {
        assert_eq!(broken(path, line), [("order", 2)], "{path}: {line}");
    }
    for (path, line) in [
        ("src/node/store/mod.rs", "use super::wal::Wal;"),
        (
            "src/node/wal/segment.rs",
            "use super::frame::Frame;\nuse super::Wal;\nuse nodenomad_node::disk::Disk;",
        ),
        (
            "src/node/wal/frame.rs",
            "#[cfg(test)]\nmod tests {\n    use super::*;\n    use crate::segment::S;\n}",
        ),
        ("src/node/disk/tests.rs", "use crate::store::Store;"),
        ("src/node/wal/frame.rs", "// use crate::segment::S;\nconst A: &str = \"crate::segment::S\";"),
        ("src/node/disk/mod.rs", "pub mod real;\npub use real::RealDisk;"),
    ] {
        assert_eq!(broken(path, line), [], "{path}: {line}");
    }
}

/// Each pair of neighboring folders, in the real declarations.
#[test]
fn order_of_the_folders_is_checked() {
    for (root, folders) in [
        ("src/model", "clock data shard metadata schedule jobs requests reports"),
        ("src/node", "counters space metadata_view liveness upkeep meta joining features serve metrics run"),
        ("src/client", "request kv data coordination management"),
    ] {
        let module = format!("{root}/mod.rs");
        let declarations = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(&module)).unwrap();
        let found = |from: &str, to: &str| {
            let file = (format!("{root}/{from}/file.rs"), format!("//! x\nuse crate::{to}::file::Item;"));
            let violations = check(&[(module.clone(), declarations.clone()), file]);
            violations.into_iter().map(|violation| violation.rule).collect::<Vec<_>>()
        };
        for pair in folders.split(' ').collect::<Vec<_>>().windows(2) {
            assert_eq!(found(pair[0], pair[1]), ["order"], "{root}: {pair:?}");
            assert!(found(pair[1], pair[0]).is_empty(), "{root}: {pair:?}");
        }
    }
}

#[test]
fn style_and_size_of_folders_are_checked() {
    assert_eq!(check_folders(["src/net/rpc.rs", "src/net/rpc/tests.rs"]).len(), 1);
    assert_eq!(check_folders(["src/net/rpc/mod.rs", "src/net/rpc/tests.rs"]), []);
    let found = |folder: &str, entries| {
        let paths: Vec<String> = (0..entries).map(|n| format!("{folder}/m{n}/mod.rs")).collect();
        check_folders(paths.iter().map(String::as_str)).len()
    };
    assert_eq!(found("src/node/serve", ENTRIES_MAX), 0);
    assert_eq!(found("src/node/serve", ENTRIES_MAX + 1), 1);
    assert_eq!(found("src/cmd", ENTRIES_MAX + 1), 0);
}

#[test]
fn module_doc_length_and_names_are_checked() {
    assert_eq!(rules("src/net/rpc/mod.rs", "use std::io;\n"), [("opening", 1)]);
    assert_eq!(rules("src/net/rpc/mod.rs", ""), [("opening", 1)]);
    assert_eq!(rules("src/net/rpc/tests/mod.rs", "use std::io;\n"), []);
    let long = |lines| "fn f() {}\n\n// no code\n".repeat(lines);
    assert_eq!(broken("src/net/rpc/mod.rs", &long(LINES_MAX)), []);
    assert_eq!(broken("src/net/rpc/mod.rs", &long(LINES_MAX + 1)), [("length", 1)]);
    let with_tests = format!("{0}#[cfg(test)]\nmod tests {{\n{0}}}", long(LINES_MAX));
    assert_eq!(broken("src/net/rpc/mod.rs", &with_tests), []);
    assert_eq!(broken("src/net/util.rs", ""), [("name", 1)]);
    assert_eq!(broken("src/net/common/mod.rs", ""), [("name", 1)]);
    for line in ["struct ClientManager;", "pub enum Inner {}", "type BaseKey = u8;", "mod helpers {}"] {
        assert_eq!(broken("src/net/rpc/mod.rs", line), [("name", 2)], "{line}");
    }
    for line in ["struct Database;", "fn inner() {}", "struct Innermost;", "// struct Inner"] {
        assert_eq!(broken("src/net/rpc/mod.rs", line), [], "{line}");
    }
}

#[test]
fn restricted_calls_are_checked() {
    for line in [
        "use std::time::Instant;",
        "use std::time::{Duration, SystemTime};",
        "use std::{fs, io};",
        "use std::fs::File;",
        "fn f() { std::fs::read(x) }",
        "fn f() { tokio::spawn(x) }",
        "fn f() { tokio::task::spawn_local(x) }",
        "fn f() { thread::spawn(x) }",
        "fn f() { rand::rng() }",
    ] {
        let found = broken("src/net/rpc/mod.rs", line);
        assert!(
            !found.is_empty() && found.iter().all(|violation| *violation == ("seam", 2)),
            "{line}: {found:?}"
        );
    }
    for (path, line) in [
        ("src/net/exec.rs", "fn f() { tokio::spawn(x) }"),
        ("src/node/machine/disk/real.rs", "use std::fs::File;"),
        ("src/cmd/serve.rs", "use std::fs;"),
        ("src/node/machine/wall_clock.rs", "fn f() { std::time::SystemTime::now() }"),
        (
            "src/net/rpc/mod.rs",
            "use std::time::Duration;\nuse tokio::time::Instant;\nfn f() { exec.spawn(x) }",
        ),
        ("src/net/rpc/mod.rs", "// std::fs::read\nconst A: &str = r#\"tokio::spawn \" x\"#;"),
    ] {
        assert_eq!(broken(path, line), [], "{path}: {line}");
    }
}

#[test]
fn classification_by_error_text_is_checked() {
    for line in
        ["cause.to_string().contains(\"class\")", "message == STALE", "failure.message.ends_with(END)"]
    {
        let code = format!("fn f() {{ {line} }}");
        assert_eq!(broken("src/node/store.rs", &code), [("error text", 2)], "{line}");
        assert_eq!(broken("src/model/reason.rs", &code), [], "{line}");
    }
    assert_eq!(broken("src/node/store.rs", "fn f() { error.reason() == Some(Reason::ClassFull) }"), []);
}

#[test]
fn admin_requests_are_checked() {
    for line in [
        "use nodenomad_net::wire::admin_request::Body;",
        "use nodenomad_net::wire::{UserAdd, access_request};",
        "fn f() { client.admin(body).await }",
        "fn f() { call.client().drop_schema(name).await }",
        "fn f() { views::View::create(client) }",
    ] {
        for path in ["src/cmd/node/mod.rs", "src/tui/terminal.rs", "src/gateway/operator/nodes.rs"] {
            assert_eq!(broken(path, line), [("admin", 2)], "{path}: {line}");
        }
        assert_eq!(broken("src/admin/nodes.rs", line), [], "{line}");
    }
    for line in [
        "fn f() { nodenomad_admin::nodes::drain(client) }",
        "fn f() { admin_requests.push(x) } // admin_request",
    ] {
        assert_eq!(broken("src/tui/terminal.rs", line), [], "{line}");
    }
}

#[test]
fn leftovers_are_checked() {
    let file = "src/net/rpc/mod.rs";
    for line in ["x.unwrap()", "todo!()", "dbg!(x);", "unimplemented!(\"x\")"] {
        assert_eq!(broken(file, &format!("fn f() {{ {line} }}")), [("leftover", 2)], "{line}");
    }
    let tests = "#[cfg(test)]\nmod tests {\n    fn f() { x.unwrap() }\n}\n";
    assert_eq!(broken(file, tests), []);
    assert_eq!(broken(file, &format!("{tests}fn g() {{ x.unwrap() }}")), [("leftover", 6)]);
    assert_eq!(broken(file, "#[cfg(test)]\nmod tests;\nfn g() { x.unwrap() }"), [("leftover", 4)]);
    assert_eq!(broken("src/net/rpc/tests/mod.rs", "fn f() { x.unwrap() }"), []);
    assert_eq!(broken("src/net/rpc/tests/mod.rs", "#[ignore = \"slow\"]\nfn f() {}"), []);
    for line in ["#[ignore]", "#[ignore = \"flaky\"]", "#[ignore] // #[ignore = \"slow\"]"] {
        assert_eq!(broken("src/net/rpc/tests/mod.rs", line), [("leftover", 2)], "{line}");
    }
    let tricky = "/* todo!() /* dbg!() */ */ fn f<'a>(c: &'a str) { '\\'' ; '\"'; b'\"'; x.unwrap_or(1) }";
    assert_eq!(broken(file, tricky), []);
    assert_eq!(broken(file, &format!("{tricky}\nfn g() {{ x.unwrap() }}")), [("leftover", 3)]);
    let select = |first: &str| format!("fn f() {{\n    tokio::select! {{\n        {first}\n    }}\n}}");
    assert_eq!(broken(file, &select("biased;\n        _ = x => {}")), []);
    assert_eq!(broken(file, &select("_ = x => {}")), [("select", 3)]);
}

#[test]
fn guards_are_checked() {
    let code = "fn f() {\n    assert!(x);\n}\nfn g() {}\n#[cfg(test)]\nmod tests {\n    #[test]\n    fn t() {}\n    fn u() {}\n}\n";
    let found = |item: &str| {
        let text = format!("//! x\n//!\n{GUARDS}\n//!\n//! - {item}\n//! - also: guarded by `tests::t`.\n//!\n//! - `y`\n{code}")
            .replace(GUARDS, &format!("//! {GUARDS}"));
        let outside = ("tests/out.rs".to_owned(), "//! x\n#[tokio::test]\nasync fn t() {}\n".to_owned());
        let scenario = ("tests/scripts/some-story.txt".to_owned(), "nodes 3\n".to_owned());
        let violations = check_guards(&[("src/net/rpc/mod.rs".to_owned(), text), outside, scenario]);
        violations.into_iter().map(|violation| (violation.rule, violation.line)).collect::<Vec<_>>()
    };
    for item in [
        "it holds: guarded by `tests::t`.",
        "it holds: guarded by `net::rpc::tests::t`,\n//!   `out::t` and in `f`.",
        "it holds: guarded by the assertion in `net::rpc::f`.",
        "it holds: guarded by `scripts::some-story`.",
    ] {
        assert_eq!(found(item), [], "{item}");
    }
    for item in [
        "it holds.",
        "it holds: `tests::t`.",
        "it holds: guarded by `tests::gone`.",
        "it holds: guarded by `tests::u`.",
        "it holds: guarded by `scripts::no-story`.",
        "it holds: guarded by `f`.",
        "it holds: guarded by the assertion in `g`.",
        "it holds: guarded by `tests::t`,\n//!   `t`.",
    ] {
        assert_eq!(found(item), [("guard", 5)], "{item}");
    }
}
