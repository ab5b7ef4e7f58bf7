//! Runs the commands of `docs/NAME.md` in order, as the plan `NAME.txt` in this folder directs.
//!
//! A command that the plan does not select runs as printed, and must succeed. Requests with `curl` are left to
//! `tests/tools/test_manual.py`. The page's other blocks are the files `blocks/1.json`, `blocks/2.json`, `blocks/1.text`
//! and so on, and `$PORT` is a free port. A plan has these entries:
//!
//! | Entry | Meaning |
//! |---|---|
//! | `nodes N [SPLIT_KEYS]` | Start the nodes `n1` to `nN`, each in its own zone. |
//! | `kill` | Kill those nodes. |
//! | `needs redis` | Start a Redis server on `$REDIS_PORT`, and provide `redis-cli`. |
//! | `replace OLD => NEW` | Change the rest of the page. |
//! | `$ COMMAND` | Run a command that is not on the page. |
//! | `> START` | Run the page up to and including the next command that starts with this text. |
//!
//! Indented lines under `$` and `>` apply to that command. Runs of spaces in the output count as one.
//!
//! | Line | Meaning |
//! |---|---|
//! | `replace OLD => NEW`, `confirm` | Change the command, or add `--yes`. |
//! | `skip` | Do not run it. A comment in the plan says why. |
//! | `background TEXT` | Leave it running, and wait until it prints this text. |
//! | `repeat` | Repeat it until the expectations hold. Exit codes 3 and 5 always cause a retry. |
//! | `exits CODE...` | Expect one of these codes instead of 0. |
//! | `prints LINE` | Expect exactly these lines on standard output. |
//! | `mentions TEXT` | Expect this text in the output. |
//! | `shows FILE` | Expect every line of a block in the output, apart from timestamps and IDs. |

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::process::Child;
use std::time::{Duration, Instant};

use super::page;
use super::shell::{Execution, Shell};
use crate::support::{Cluster, Node, UP_LOCK, free_port, start_redis_server};

const RETRY_TIMEOUT: Duration = Duration::from_secs(90);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// A line of a plan, with the indented lines under it.
#[derive(Default)]
struct Entry<'p> {
    keyword: &'p str,
    argument: &'p str,
    details: Vec<(&'p str, &'p str)>,
}

struct Session<'p> {
    // The shell's jobs must end before the cluster's directory is removed.
    shell: Shell,
    cluster: Cluster,
    redis: Option<Child>,
    replacements: Vec<(&'p str, &'p str)>,
}

pub async fn run(name: &str) {
    run_after(name, |_| {}).await;
}

/// Like [`run`], but first calls `prepare` with the home directory of the session.
pub async fn run_after(name: &str, prepare: impl FnOnce(&Path)) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/process/documentation");
    let plan = std::fs::read_to_string(folder.join(format!("{name}.txt"))).unwrap();
    let entries = parse(&plan);
    let nodes = entries.iter().find(|entry| entry.keyword == "nodes");
    let (count, split_at) = split_word(nodes.map_or("0", |entry| entry.argument));
    let cluster = Cluster::new(count.parse().unwrap());
    let mut commands = unpack(name, &cluster.dir().join("blocks"));
    let mut session =
        Session { shell: Shell::start(cluster.dir()), cluster, redis: None, replacements: Vec::new() };
    prepare(session.cluster.dir());
    session.shell.run(&format!("PORT={}", free_port()));
    for entry in &entries {
        match (entry.keyword, entry.argument) {
            ("nodes", _) => session.start_nodes(split_at).await,
            ("kill", "") => session.cluster.nodes.iter_mut().for_each(Node::kill),
            ("needs", "redis") => {
                let Some((server, port)) = start_redis_server() else { return };
                session.use_redis(server, port);
            }
            ("replace", rule) => session.replacements.push(rule.split_once(" => ").expect("OLD => NEW")),
            ("$", command) => session.execute(command.to_owned(), entry),
            (">", start) => {
                let position = commands.iter().position(|command| command.starts_with(start));
                let position = position.unwrap_or_else(|| panic!("no further command starts with `{start}`"));
                for command in commands.drain(..position) {
                    session.execute(session.adapt(&command), &Entry::default());
                }
                session.execute(session.adapt(&commands.pop_front().unwrap()), entry);
            }
            unknown => panic!("unknown entry {unknown:?}"),
        }
    }
    for command in commands {
        session.execute(session.adapt(&command), &Entry::default());
    }
}

fn parse(plan: &str) -> Vec<Entry<'_>> {
    const DETAILS: [&str; 9] =
        ["replace", "confirm", "skip", "background", "repeat", "exits", "prints", "mentions", "shows"];
    let mut entries: Vec<Entry> = Vec::new();
    for line in plan.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (keyword, argument) = split_word(line.trim());
        if line.starts_with(' ') {
            assert!(DETAILS.contains(&keyword), "unknown line `{line}`");
            entries.last_mut().expect("a command precedes its details").details.push((keyword, argument));
        } else {
            entries.push(Entry { keyword, argument, details: Vec::new() });
        }
    }
    entries
}

fn split_word(text: &str) -> (&str, &str) {
    text.split_once(' ').unwrap_or((text, ""))
}

/// Returns the commands of a page, and writes its other blocks to `folder`.
fn unpack(name: &str, folder: &Path) -> VecDeque<String> {
    std::fs::create_dir(folder).unwrap();
    let mut commands = VecDeque::new();
    let mut counts = BTreeMap::new();
    for block in page::blocks(&format!("docs/{name}.md")) {
        if block.has_commands() {
            commands.extend(block.commands().into_iter().filter(|command| !command.contains("curl ")));
        } else {
            let count: &mut usize = counts.entry(block.language.clone()).or_default();
            *count += 1;
            std::fs::write(folder.join(format!("{count}.{}", block.language)), &block.text).unwrap();
        }
    }
    commands
}

impl Session<'_> {
    async fn start_nodes(&mut self, split_at: &str) {
        for (n, node) in self.cluster.nodes.iter_mut().enumerate() {
            node.env.push(("NODENOMAD_ZONE", format!("zone-{n}")));
        }
        self.cluster.start_all(split_at);
        // Only with three nodes is the final placement known.
        if self.cluster.nodes.len() == 3 {
            self.cluster.wait_until_replicated(&self.cluster.client().await, 3).await;
        }
        self.cluster.wait_until_healthy();
    }

    fn use_redis(&mut self, server: Child, port: u16) {
        self.redis = Some(server);
        self.shell.run(&format!("REDIS_PORT={port}"));
        if let Ok(server) = std::env::var("NODENOMAD_REDIS_SERVER") {
            // Cargo runs the tests in the repository, to which the path may be relative.
            let server = std::path::absolute(server).unwrap();
            self.shell.run(&format!("PATH=$PATH:'{}'", server.parent().unwrap().display()));
        }
    }

    fn adapt(&self, text: &str) -> String {
        self.replacements.iter().fold(text.to_owned(), |text, (old, new)| text.replace(old, new))
    }

    fn execute(&mut self, mut command: String, entry: &Entry) {
        if entry.has("skip") {
            return;
        }
        for rule in entry.all("replace") {
            let (old, new) = rule.split_once(" => ").expect("OLD => NEW");
            assert!(command.contains(old), "`{command}` does not contain `{old}`");
            command = command.replacen(old, new, 1);
        }
        if entry.has("confirm") {
            command = command.replacen("nomad ", "nomad --yes ", 1);
        }
        let is_background = entry.has("background");
        if is_background {
            command = format!("{} &", command.split(" # ").next().unwrap());
        }
        let _ports = command.starts_with("nomad up --dir").then(|| UP_LOCK.lock());
        let begin = Instant::now();
        let mut execution = self.shell.run_example(&command);
        while let Some(problem) = self.problem(&execution, entry) {
            let can_improve = is_background || entry.has("repeat") || matches!(execution.code, 3 | 5);
            assert!(
                can_improve && begin.elapsed() < RETRY_TIMEOUT,
                "`{command}` {problem}:\n{}",
                execution.output()
            );
            std::thread::sleep(RETRY_INTERVAL);
            if !is_background {
                execution = self.shell.run_example(&command);
            }
        }
    }

    /// Returns the first expectation that does not hold.
    fn problem(&self, execution: &Execution, entry: &Entry) -> Option<String> {
        let codes = entry.all("exits").next().unwrap_or("0");
        if !codes.split(' ').any(|code| code.parse() == Ok(execution.code)) {
            return Some(format!("exited with {}", execution.code));
        }
        let printed: Vec<&str> = entry.all("prints").collect();
        if !printed.is_empty() && normalized_lines(&execution.stdout()) != printed {
            return Some(format!("did not print {printed:?}"));
        }
        let output = normalized_lines(&execution.output());
        let mut mentioned = entry.all("mentions").chain(entry.all("background"));
        if let Some(text) = mentioned.find(|text| !output.iter().any(|line| line.contains(*text))) {
            return Some(format!("did not mention `{text}`"));
        }
        let block = std::fs::read_to_string(self.cluster.dir().join(entry.all("shows").next()?)).unwrap();
        let is_shown =
            |line: &str| line.starts_with("$ ") || output.iter().any(|real| masked(real) == masked(line));
        let missing = normalized_lines(&self.adapt(&block)).into_iter().find(|line| !is_shown(line))?;
        Some(format!("did not show `{missing}`"))
    }
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        if let Some(server) = &mut self.redis {
            let _ = server.kill();
            let _ = server.wait();
        }
    }
}

impl Entry<'_> {
    fn all(&self, keyword: &str) -> impl Iterator<Item = &str> {
        self.details.iter().filter(move |(name, _)| *name == keyword).map(|(_, argument)| *argument)
    }

    fn has(&self, keyword: &str) -> bool {
        self.all(keyword).next().is_some()
    }
}

fn normalized_lines(text: &str) -> Vec<String> {
    text.trim().lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
}

/// The parts of a line apart from timestamps and IDs, which are long runs of hexadecimal digits and the punctuation of a time.
fn masked(line: &str) -> Vec<&[u8]> {
    let is_variable = |byte: &u8| byte.is_ascii_hexdigit() || b"-:.TZ".contains(byte);
    let runs = line.as_bytes().chunk_by(|a, b| is_variable(a) == is_variable(b));
    runs.filter(|run| run.len() < 16 || !is_variable(&run[0])).collect()
}
