//! The parser of the prompt, which decides whether a line is a script, a query or a client command.
//!
//! A valid script stays a script, except for `range` with an unquoted option of `nomad range`. A client command is
//! split by the quoting rules of scripts, and parsed by the command tree of the executable.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use clap::ArgMatches;
use clap::error::{ContextKind, ErrorKind};
use clap::parser::ValueSource;
use nodenomad_model::requests::script::{self, Argument, COMMANDS};

use super::{is_query, query_text, shell_command};
use crate::input::effect;
use crate::input::path_arg::expand_tilde;
use crate::output::failure::Failure;
use crate::txn::steps::{self, Source};
use crate::usage;

/// The commands that take over the terminal, run servers or other programs, or select a cluster for later commands.
pub const UNAVAILABLE: [&str; 10] =
    ["serve", "up", "demo", "top", "shell", "console", "lock", "login", "context add", "context use"];

/// One command of the prompt.
pub enum Statement {
    /// One of the shell's own commands, such as `begin`.
    Control(&'static str),
    Query(String),
    /// A transaction script, which can be invalid.
    Script,
    /// The arguments of a request for help.
    Help(Vec<OsString>),
    Client(ClientCommand),
}

/// A valid command of the executable.
pub struct ClientCommand {
    /// The arguments after `nomad`.
    pub args: Vec<OsString>,
    /// The name without aliases, such as `kv del`.
    pub name: String,
    /// Whether the command can change data or the cluster.
    pub is_change: bool,
    /// The arguments of the last subcommand, including the global options.
    matches: ArgMatches,
}

pub fn parse(tree: &clap::Command, source: Source) -> Result<Statement, Failure> {
    if let Some(word) = shell_command(source.text) {
        return Ok(Statement::Control(word));
    }
    if is_query(source.text) {
        let text = str::from_utf8(source.text).map_err(|_| Failure::usage("the query is not valid UTF-8"))?;
        return Ok(Statement::Query(query_text(text)));
    }
    // The script parser reports quoting errors with their position.
    let commands = script::split(source.text, &source.environment()).ok();
    let Some(commands) = commands.filter(|all| !all.iter().flatten().any(|word| word.is_misquoted)) else {
        return Ok(Statement::Script);
    };
    let valid_script = script::parse(source.text).is_ok().then_some(source.text);
    if !commands.iter().any(|words| is_client_command(tree, words, valid_script)) {
        return Ok(Statement::Script);
    }
    let [words] = &commands[..] else {
        return Err(Failure::usage("a client command must be alone on its line")
            .because(
                "a line is one transaction, which can contain only get, put, del, incr, add, range and if",
            )
            .hint("enter one command per line"));
    };
    parse_client_command(tree, words).map_err(|failure| match source.lines_before {
        0 => failure,
        before => failure.at(format!("line {}", before.saturating_add(1))),
    })
}

/// Whether the command can change data or the cluster. An invalid command changes nothing, because it is never run.
pub fn is_change(tree: &clap::Command, text: &str) -> bool {
    let source = Source { text: text.as_bytes(), lines_before: 0 };
    match parse(tree, source) {
        Ok(Statement::Client(command)) => command.is_change,
        Ok(Statement::Script) => {
            steps::parse(source, false).is_ok_and(|steps| steps.iter().any(|step| step.act.writes()))
        }
        Ok(Statement::Control(_) | Statement::Query(_) | Statement::Help(_)) | Err(_) => false,
    }
}

/// Returns the words that a prompt implies before `first`, if that word starts a client command.
pub fn implied_words(tree: &clap::Command, first: &str) -> Option<&'static [&'static str]> {
    match first {
        "nomad" => Some(&[]),
        _ if tree.find_subcommand(first).is_some() => Some(&["nomad"]),
        _ if tree.find_subcommand("kv")?.find_subcommand(first).is_some() => Some(&["nomad", "kv"]),
        _ => None,
    }
}

fn keyword(word: &Argument) -> String {
    String::from_utf8_lossy(&word.text).to_ascii_lowercase()
}

fn is_client_command(tree: &clap::Command, words: &[Argument], valid_script: Option<&[u8]>) -> bool {
    let first = keyword(&words[0]);
    let mut options = words.iter().filter_map(option_name);
    if let Some(text) = valid_script {
        // `--prefix='a'` is an option, but `'--prefix=a'` is a key.
        let is_unquoted =
            |name: &str| text.split(u8::is_ascii_whitespace).any(|raw| raw.starts_with(name.as_bytes()));
        return first == "range"
            && options.any(|option| is_range_option(tree, option) && is_unquoted(option));
    }
    match COMMANDS.iter().any(|(name, ..)| *name == first) {
        true => first != "if" && options.next().is_some(),
        false => {
            implied_words(tree, &first).is_some()
                || option_name(&words[0]).is_some()
                || is_misspelled(tree, &first)
        }
    }
}

/// Whether the parser of client commands would suggest a command. A short word is more likely meant for a script.
fn is_misspelled(tree: &clap::Command, word: &str) -> bool {
    COMMANDS.iter().all(|(name, ..)| word.len() > name.len())
        && tree
            .clone()
            .try_get_matches_from(["nomad", word])
            .is_err_and(|error| error.get(ContextKind::SuggestedSubcommand).is_some())
}

/// Returns the name of an option with its dashes. A quoted word and a negative number are not options.
fn option_name(word: &Argument) -> Option<&str> {
    let text = str::from_utf8(&word.text).ok()?;
    let name = text.split_once('=').map(|(name, _)| name).or(word.is_bare.then_some(text))?;
    name.strip_prefix('-')?.trim_start_matches('-').starts_with(char::is_alphabetic).then_some(name)
}

fn is_range_option(tree: &clap::Command, option: &str) -> bool {
    let commands = tree.find_subcommand("range").into_iter().chain([tree]);
    let mut names = commands.flat_map(clap::Command::get_arguments).filter_map(clap::Arg::get_long);
    matches!(option, "-o" | "-h" | "--help") || names.any(|name| option.strip_prefix("--") == Some(name))
}

fn parse_client_command(tree: &clap::Command, words: &[Argument]) -> Result<Statement, Failure> {
    if words
        .iter()
        .any(|word| word.is_bare && matches!(&word.text[..], b"|" | b"<" | b">" | b">>" | b"&" | b"&&"))
    {
        return Err(Failure::usage("this prompt has no pipes, redirections or background commands")
            .hint("quote the symbol, or run the command in your system's shell"));
    }
    if words.iter().any(|word| word.text.contains(&0)) {
        return Err(Failure::usage("an argument of a client command cannot contain a zero byte")
            .hint(r"write the key in single quotes, as in --escaped '/a\x00'"));
    }
    let mut args: Vec<OsString> = words.iter().map(|word| OsStr::from_bytes(&word.text).to_owned()).collect();
    let first = keyword(&words[0]);
    match implied_words(tree, &first) {
        Some(implied) => {
            args[0] = first.into();
            args = implied.iter().map(OsString::from).chain(args).collect();
        }
        None => args.insert(0, "nomad".into()),
    }
    let mut matches = match tree.clone().try_get_matches_from(&args) {
        Ok(matches) => matches,
        Err(error) if matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) => {
            return Ok(Statement::Help(args.split_off(1)));
        }
        Err(error) => return Err(usage::failure(tree, &error, &args)),
    };
    let (mut path, mut definition) = (Vec::new(), tree);
    while let Some((name, below)) = matches.remove_subcommand() {
        definition = definition.find_subcommand(&name).expect("the parser has found this subcommand");
        path.push(name);
        matches = below;
    }
    // Unlike other paths, a backup location relies on the shell to expand a tilde.
    if let Ok(Some(location)) = matches.try_get_one::<String>("place")
        && let Some(arg) = args.iter_mut().rfind(|arg| arg.as_bytes() == location.as_bytes())
    {
        *arg = expand_tilde(Path::new(location)).into();
    }
    let is_change =
        effect::is_change(definition, |id| matches.value_source(id) == Some(ValueSource::CommandLine));
    let command = ClientCommand { args: args.split_off(1), name: path.join(" "), is_change, matches };
    match command.name.as_str() {
        "help" => Ok(Statement::Help(command.args)),
        name if UNAVAILABLE.contains(&name) => {
            Err(Failure::usage(format!("`{name}` cannot run at this prompt"))
                .hint(format!("run nomad {name} in your system's shell")))
        }
        name if command.reads_stdin() => {
            Err(Failure::usage(format!("`{name}` cannot read stdin at this prompt"))
                .hint("name a file, or run the command in your system's shell"))
        }
        _ => Ok(Statement::Client(command)),
    }
}

impl ClientCommand {
    pub fn names_context(&self) -> bool {
        self.given().any(|id| id == "context")
    }

    /// Returns the script with the same effect, if there is one. Only such a command can join a transaction.
    pub fn as_script(&self) -> Option<String> {
        let (verb, ids): (&str, &[&str]) = match self.name.as_str() {
            "kv get" => ("get", &["key"]),
            "kv put" => ("put", &["key", "value"]),
            "kv del" => ("del", &["key"]),
            "kv incr" => ("incr", &["key", "by"]),
            "range" if self.values("prefix").is_empty() => ("range", &["start", "end"]),
            "range" => ("range", &["prefix"]),
            _ => return None,
        };
        if !self.given().all(|id| ids.contains(&id)) {
            return None;
        }
        let mut words = vec![verb.to_owned()];
        words.extend(ids.iter().flat_map(|id| self.values(id)).map(script::quoted));
        // A script needs quotes to delete a key that looks like a prefix.
        if let [verb, key] = &mut words[..]
            && verb == "del"
            && !key.starts_with(['\'', '"'])
        {
            *key = format!("'{key}'");
        }
        if let Some(prefix) = self.values("prefix").pop()
            && let Some(last) = prefix.iter().rposition(|byte| *byte < u8::MAX)
        {
            let mut end = prefix[..=last].to_vec();
            end[last] += 1;
            words.push(script::quoted(&end));
        }
        Some(words.join(" "))
    }

    fn reads_stdin(&self) -> bool {
        self.ids().any(|id| {
            let is_file = self.matches.try_get_one::<PathBuf>(id).is_ok_and(|path| path.is_some());
            self.values(id).into_iter().any(|value| match value {
                b"-" => is_file || matches!(id, "value" | "values" | "text" | "subject"),
                b"/dev/stdin" | b"/dev/fd/0" => is_file,
                _ => false,
            })
        })
    }

    /// The IDs of the arguments that have a value. The capitalized IDs are the groups that clap derives from structs.
    fn ids(&self) -> impl Iterator<Item = &str> {
        self.matches.ids().map(clap::Id::as_str).filter(|id| !id.starts_with(char::is_uppercase))
    }

    /// The IDs of the arguments that the user typed.
    fn given(&self) -> impl Iterator<Item = &str> {
        self.ids().filter(move |id| self.matches.value_source(id) == Some(ValueSource::CommandLine))
    }

    fn values(&self, id: &str) -> Vec<&[u8]> {
        self.matches.try_get_raw(id).ok().flatten().into_iter().flatten().map(OsStr::as_bytes).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Result<Statement, Failure> {
        parse(&crate::command(), Source { text: line.as_bytes(), lines_before: 0 })
    }

    fn client_command(line: &str) -> ClientCommand {
        let Ok(Statement::Client(command)) = parsed(line) else { panic!("not a client command: {line}") };
        command
    }

    #[test]
    fn valid_scripts_stay_scripts() {
        for line in [
            "put /a --ttl",
            "put /a -",
            "del --prefix=/a/",
            "incr /a -5; get status",
            "range '--prefix' /user/",
            "range '--prefix=/user/'",
            "range --a --b",
            "if exists a then\nput a -x\nend",
            "# status",
        ] {
            assert!(matches!(parsed(line), Ok(Statement::Script)), "{line}");
        }
    }

    #[test]
    fn client_commands_can_omit_nomad_and_kv() {
        for (line, name) in [
            ("range --prefix /user/", "range"),
            ("range --prefix='/a b'", "range"),
            ("PUT /s x --ttl 5m;\n", "kv put"),
            ("nomad kv rm /a # old", "kv del"),
            ("-o json status", "status"),
        ] {
            assert_eq!(client_command(line).name, name);
        }
        assert!(matches!(parsed("serve -h"), Ok(Statement::Help(_))));
    }

    #[test]
    fn the_tilde_of_a_backup_location_is_expanded() {
        let expected = etcetera::home_dir().unwrap().join("b");
        assert_eq!(client_command("backup ls ~/b").args[2], expected.into_os_string());
        assert_eq!(client_command("backup ls s3://b/~/").args[2], "s3://b/~/");
    }

    #[test]
    fn a_misspelled_client_command_gets_a_suggestion() {
        assert!(parsed("stauts").err().unwrap().render(str::to_owned).contains("'status'"));
        assert!(matches!(parsed("gte /a"), Ok(Statement::Script)));
    }

    #[test]
    fn commands_that_need_a_system_shell_are_refused() {
        for line in [
            "up",
            "context use other",
            "nomad -q top",
            "kv batch",
            "kv put k -",
            "query -",
            "set add k a > f",
            "del a; status",
        ] {
            assert!(parsed(line).is_err(), "{line}");
        }
    }

    #[test]
    fn only_the_forms_that_change_nothing_are_read_only() {
        let tree = crate::command();
        for line in ["get a", "select 1", "kv put -h"] {
            assert!(!is_change(&tree, line), "{line}");
        }
        assert!(is_change(&tree, "if exists a then del a end"));
        let reads = "status, doctor, upgrade, graph check, node drain n1 --dry-run, why node n1, node links, \
            kv watch a, job watch 1, debug slow, backup schedule, backup log, shard recover, recover status, \
            feed follow f --peek, redis import a:1 --verify, outbox ls --data d, completions zsh";
        for line in reads.split(", ") {
            assert!(!client_command(line).is_change, "{line}");
        }
        let changes = "kv put a -- --dry-run, upgrade hold, graph check --repair, backup schedule --off, \
            backup schedule d --every 1h, backup log d, backup log --off, shard recover --apply, feed follow f, \
            redis import a:1, outbox ls --data d --encryption-key-command c, completions zsh --install";
        for line in changes.split(", ") {
            assert!(client_command(line).is_change, "{line}");
        }
    }

    #[test]
    fn a_command_joins_a_transaction_only_if_no_option_is_lost() {
        for (line, script) in [
            ("kv put /a 'x; y'", Some("put /a 'x; y'")),
            ("kv del /a/", Some("del '/a/'")),
            ("kv incr /a", Some("incr /a 1")),
            ("range --prefix /u/", Some("range /u/ /u0")),
            ("put /a x --ttl 5m", None),
            ("del --prefix /a", None),
            ("-c other kv del /a", None),
        ] {
            assert_eq!(client_command(line).as_script().as_deref(), script, "{line}");
        }
    }
}
