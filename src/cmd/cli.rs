//! The top-level command definition, and the dispatch to each subcommand.
//!
//! Subcommands must be spelled out in full; prefixes are not accepted.

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::access::Access;
use crate::audit::Audit;
use crate::backup::Backup;
use crate::bench::Bench;
use crate::cert::Cert;
use crate::class::Class;
use crate::clients::Clients;
use crate::cluster::global::Global;
use crate::collections;
use crate::completions::Completions;
use crate::config::Config;
use crate::console::Console;
use crate::context::ContextCommand;
use crate::debug::Debug;
use crate::demo::Demo;
use crate::doctor::Doctor;
use crate::encryption::Encryption;
use crate::events::Events;
use crate::feed::Feed;
use crate::graph::GraphCommand;
use crate::health::Health;
use crate::help::{self, Help};
use crate::job::Job;
use crate::kv::Kv;
use crate::lock::Lock;
use crate::login::Login;
use crate::man::Man;
use crate::meta::Meta;
use crate::migrate::Migrate;
use crate::node::Node;
use crate::outbox::Outbox;
use crate::output::failure::{CommandResult, Failure};
use crate::query::Query;
use crate::range::Range;
use crate::recover::Recover;
use crate::redis::Redis;
use crate::restore::Restore;
use crate::ring::Ring;
use crate::role::Role;
use crate::schema::Schema;
use crate::serve::Serve;
use crate::shard::Shard;
use crate::shell::Shell;
use crate::status::Status;
use crate::token::Token;
use crate::top::Top;
use crate::txn::Txn;
use crate::undo::Undo;
use crate::up::Up;
use crate::upgrade::Upgrade;
use crate::user::User;
use crate::version::Version;
use crate::view::View;
use crate::why::Why;

/// A distributed, sharded, strongly consistent key-value database
///
/// One executable contains the server, the client and the administration tools.
///
///   nomad demo                 a two-minute demonstration of fault tolerance
///   nomad up                   run a local cluster that keeps its data
///   nomad top                  monitor the cluster
///   nomad kv put hello world   write a key
///   nomad kv get hello         read it back
#[derive(Debug, Parser)]
#[command(
    name = "nomad",
    bin_name = "nomad",
    version,
    verbatim_doc_comment,
    arg_required_else_help = true,
    disable_help_subcommand = true,
    max_term_width = 100
)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    Demo(Demo),
    Up(Up),
    Serve(Box<Serve>),
    #[command(add = crate::input::effect::ReadOnly)]
    Health(Health),
    #[command(add = crate::input::effect::ReadOnly)]
    Status(Status),
    Top(Top),
    Console(Console),
    #[command(add = crate::input::effect::ReadOnly)]
    Doctor(Doctor),
    #[command(subcommand)]
    Kv(Kv),
    #[command(add = crate::input::effect::ReadOnly)]
    Range(Range),
    #[command(add = crate::input::effect::ReadOnly)]
    Query(Query),
    #[command(subcommand)]
    Set(collections::Set),
    #[command(subcommand)]
    Map(collections::Map),
    #[command(subcommand)]
    List(collections::List),
    #[command(subcommand)]
    View(View),
    #[command(subcommand)]
    Feed(Feed),
    #[command(subcommand)]
    Txn(Txn),
    #[command(subcommand)]
    Graph(Box<GraphCommand>),
    #[command(subcommand)]
    Job(Job),
    Undo(Undo),
    Shell(Shell),
    Lock(Lock),
    #[command(subcommand)]
    Outbox(Outbox),
    #[command(subcommand)]
    Backup(Backup),
    Restore(Box<Restore>),
    #[command(subcommand)]
    Schema(Schema),
    #[command(subcommand)]
    Recover(Recover),
    Bench(Box<Bench>),
    #[command(subcommand)]
    Shard(Shard),
    Migrate(Box<Migrate>),
    #[command(subcommand)]
    Node(Node),
    #[command(add = crate::input::effect::ReadOnly)]
    Ring(Ring),
    #[command(subcommand)]
    Why(Why),
    Clients(Clients),
    Events(Events),
    #[command(subcommand)]
    Token(Token),
    #[command(subcommand)]
    User(User),
    #[command(subcommand)]
    Role(Role),
    #[command(subcommand)]
    Access(Access),
    #[command(subcommand)]
    Cert(Cert),
    #[command(subcommand)]
    Encryption(Encryption),
    #[command(add = crate::input::effect::ReadOnly)]
    Audit(Audit),
    Login(Login),
    #[command(subcommand)]
    Redis(Redis),
    #[command(subcommand)]
    Context(ContextCommand),
    #[command(subcommand)]
    Config(Config),
    #[command(subcommand)]
    Class(Class),
    #[command(add = crate::input::effect::ReadOnly)]
    Upgrade(Upgrade),
    #[command(subcommand)]
    Meta(Meta),
    #[command(subcommand)]
    Debug(Debug),
    #[command(add = crate::input::effect::ReadOnly)]
    Completions(Completions),
    Man(Man),
    #[command(add = crate::input::effect::ReadOnly)]
    Version(Version),
    Help(Help),
}

impl Command {
    /// Whether the command needs a multi-threaded runtime or handles Ctrl-C itself.
    pub fn is_long_running(&self) -> bool {
        use Command::{Bench, Console, Demo, Lock, Migrate, Node, Serve, Shell, Up};
        matches!(
            self,
            Bench(_) | Console(_) | Demo(_) | Lock(_) | Migrate(_) | Node(_) | Serve(_) | Shell(_) | Up(_)
        )
    }

    fn can_print_csv(&self) -> bool {
        match self {
            Command::Graph(graph) => matches!(**graph, GraphCommand::Query(_)),
            other => matches!(other, Command::Query(_)),
        }
    }

    pub async fn run(self, global: &Global) -> CommandResult {
        if global.ui().is_csv() && !self.can_print_csv() {
            return Err(Failure::usage("this command cannot print CSV")
                .because("only `nomad query` and `nomad graph query` support -o csv and -o csv-raw")
                .hint("-o json"));
        }
        match self {
            Command::Demo(demo) => demo.run(global, command()).await,
            Command::Up(up) => up.run(global).await,
            Command::Serve(serve) => serve.run(global).await,
            Command::Health(health) => health.run(global).await,
            Command::Status(status) => status.run(global).await,
            Command::Top(top) => top.run(global, command()).await,
            Command::Console(console) => console.run(global).await,
            Command::Doctor(doctor) => doctor.run(global).await,
            Command::Kv(kv) => kv.run(global).await,
            Command::Range(range) => range.run(global).await,
            Command::Set(set) => set.run(global).await,
            Command::Map(map) => map.run(global).await,
            Command::List(list) => list.run(global).await,
            Command::Query(query) => query.run(global).await,
            Command::View(view) => view.run(global).await,
            Command::Feed(feed) => Box::pin(feed.run(global)).await,
            Command::Txn(txn) => txn.run(global).await,
            Command::Graph(graph) => Box::pin(graph.run(global)).await,
            Command::Shell(shell) => shell.run(global, command()).await,
            Command::Lock(lock) => lock.run(global).await,
            Command::Backup(backup) => backup.run(global).await,
            Command::Outbox(outbox) => outbox.run(global).await,
            Command::Recover(recover) => recover.run(global).await,
            Command::Restore(restore) => restore.run(global).await,
            Command::Schema(schema) => schema.run(global).await,
            Command::Bench(bench) => bench.run(global).await,
            Command::Shard(shard) => shard.run(global).await,
            Command::Undo(undo) => Box::pin(undo.run(global)).await,
            Command::Job(job) => job.run(global).await,
            Command::Migrate(migrate) => migrate.run(global).await,
            Command::Node(node) => node.run(global).await,
            Command::Ring(ring) => ring.run(global).await,
            Command::Why(why) => why.run(global).await,
            Command::Clients(clients) => clients.run(global).await,
            Command::Events(events) => events.run(global).await,
            Command::Token(token) => token.run(global).await,
            Command::User(user) => user.run(global).await,
            Command::Role(role) => role.run(global).await,
            Command::Access(access) => access.run(global).await,
            Command::Cert(cert) => cert.run(global).await,
            Command::Encryption(encryption) => encryption.run(global).await,
            Command::Audit(audit) => audit.run(global).await,
            Command::Login(login) => login.run(global).await,
            Command::Redis(redis) => redis.run(global).await,
            Command::Context(context) => context.run(global).await,
            Command::Config(config) => config.run(global).await,
            Command::Class(class) => class.run(global).await,
            Command::Upgrade(upgrade) => upgrade.run(global).await,
            Command::Meta(meta) => meta.run(global).await,
            Command::Debug(debug) => debug.run(global).await,
            Command::Completions(completions) => completions.run(global),
            Command::Man(man) => man.run(global, help::for_manual(command())),
            Command::Version(version) => version.run(global),
            Command::Help(help) => help.run(global, command()),
        }
    }
}

/// Returns the clap definition for parsing and completions. [`help`] extends it for help and manual pages.
pub fn command() -> clap::Command {
    with_rm(Cli::command())
}

/// Parses a command line. A request for help is an error that holds the help text.
pub fn parse(args: &[OsString]) -> Result<Cli, clap::Error> {
    let found = command().try_get_matches_from(args).or_else(|error| match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            help::for_terminal(command()).try_get_matches_from(args)
        }
        _ => Err(error),
    })?;
    Cli::from_arg_matches(&found)
}

/// Makes `rm` an alias of every removal command that has another name.
fn with_rm(command: clap::Command) -> clap::Command {
    let is_removal = matches!(command.get_name(), "del" | "rem" | "remove" | "drop");
    if is_removal { command.visible_alias("rm") } else { command.mut_subcommands(with_rm) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_definition_is_valid() {
        command().debug_assert();
    }

    fn parses(line: &str) -> bool {
        command().try_get_matches_from(line.split(' ')).is_ok()
    }

    #[test]
    fn values_may_start_with_a_dash() {
        assert!(parses("nomad kv incr k -5"));
        assert!(parses("nomad kv put k -5"));
        assert!(parses("nomad kv put k -"));
        assert!(parses("nomad kv put k -- -value"));
        assert!(parses("nomad kv cas k --absent -- -new"));
        assert!(parses("nomad kv cas k -- -old -new"));
        assert!(!parses("nomad kv put k -value"));
    }

    #[test]
    fn abbreviations_and_invalid_combinations_are_rejected() {
        assert!(!parses("nomad stat"));
        assert!(!parses("nomad kv ge k"));
        assert!(!parses("nomad kv get"));
        assert!(!parses("nomad kv put k"));
        assert!(!parses("nomad kv put k v --file f"));
        assert!(!parses("nomad range a --complete"));
    }

    #[test]
    fn global_options_are_accepted_in_any_position() {
        assert!(parses("nomad -o json kv get k"));
        assert!(parses("nomad kv get k -o json --timeout 2s -c x -e a:1,b:2 -y -q -vv --color never"));
    }
}
