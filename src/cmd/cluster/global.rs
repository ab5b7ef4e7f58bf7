//! The global options, which every command accepts.
//!
//! Flags override the environment, the environment overrides the context file, and the context file overrides
//! the defaults. This module does not connect.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use nodenomad_client::Client;

use crate::cluster::context_file::{self, Context, Contexts};
use crate::cluster::node_context;
use crate::input::path_arg::expand_tilde;
use crate::output::failure::Failure;
use crate::output::format;
use crate::output::ui::{ColorChoice, Format, Ui};

/// The default for `--timeout`.
pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// Options that may appear before or after any command.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Nodes to connect to, instead of the context's endpoints
    #[arg(short, long, global = true, env = "NODENOMAD_ENDPOINT", hide_env_values = true, value_delimiter = ',',
          value_name = "HOST:PORT", value_parser = parse_endpoint)]
    pub endpoint: Vec<String>,

    /// Context to use: a name, or a file (a path that contains `/` or ends in .toml)
    #[arg(
        short,
        long,
        global = true,
        env = "NODENOMAD_CONTEXT",
        hide_env_values = true,
        value_name = "NAME|FILE"
    )]
    pub context: Option<String>,

    /// Output format
    #[arg(
        short,
        long,
        global = true,
        env = "NODENOMAD_OUTPUT",
        hide_env_values = true,
        value_name = "FORMAT"
    )]
    pub output: Option<Format>,

    /// Request timeout, such as 500ms, 30s or 2m [default: 10s]
    #[arg(long, global = true, env = "NODENOMAD_TIMEOUT", hide_env_values = true, value_parser = format::parse_duration)]
    pub timeout: Option<Duration>,

    /// Answer yes to all confirmation prompts
    #[arg(short, long, global = true)]
    pub yes: bool,

    /// Print only results, without notes or progress
    #[arg(short, long, global = true)]
    pub quiet: bool,

    /// Log debug messages to stderr; repeat for more detail
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    pub verbose: u8,

    /// Record this command's reads and writes for `debug slow`
    #[arg(long, global = true)]
    pub trace: bool,

    /// When to use color; NO_COLOR is respected
    #[arg(
        long,
        global = true,
        env = "NODENOMAD_COLOR",
        hide_env_values = true,
        value_name = "WHEN",
        default_value = "auto",
        hide_possible_values = false
    )]
    pub color: ColorChoice,

    #[arg(skip)]
    pub simulation: Option<Simulation>,
}

/// Replaces the connection and the standard streams, so that a test can run a command on a simulated cluster.
#[derive(Clone)]
pub struct Simulation {
    pub client: Client,
    pub ui: Ui,
}

impl fmt::Debug for Simulation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Simulation")
    }
}

/// The cluster that a command connects to, and the file that describes it.
pub struct Target {
    pub context: Context,
    /// The context file to refresh, if the endpoints came from it.
    pub file: Option<std::path::PathBuf>,
    pub timeout: Duration,
}

impl Global {
    /// Creates a [`Ui`] configured by these options.
    pub fn ui(&self) -> Ui {
        match &self.simulation {
            Some(simulation) => simulation.ui.clone(),
            None => Ui::new(self.output, self.color, self.quiet, self.yes),
        }
    }

    /// Resolves the target cluster. Reads context files only when necessary.
    pub fn target(&self) -> Result<Target, Failure> {
        let (mut context, file) = match &self.context {
            _ if self.simulation.is_some() => (Context::default(), None),
            Some(text) if is_path(text) => {
                let path = expand_tilde(Path::new(text));
                (Context::read(&path)?, Some(path))
            }
            Some(name) => load_named(&Contexts::for_current_user()?, name)?,
            None => match self.current() {
                Ok(Some(found)) => found,
                Ok(None) if self.endpoint.is_empty() => {
                    (node_context::from_environment().ok_or_else(context_file::no_context_failure)??, None)
                }
                // The user of a container may have no home directory.
                Err(failure) if self.endpoint.is_empty() && Contexts::for_current_user().is_err() => {
                    (node_context::from_environment().ok_or(failure)??, None)
                }
                Err(failure) if self.endpoint.is_empty() => return Err(failure),
                // Without credentials, only an insecure cluster can be reached.
                Ok(None) | Err(_) => (Context { insecure: true, ..Context::default() }, None),
            },
        };
        let timeout = self.timeout(&context)?;
        if self.endpoint.is_empty() {
            return Ok(Target { context, file, timeout });
        }
        context.endpoints = self.endpoint.clone();
        Ok(Target { context, file: None, timeout })
    }

    /// Returns options that keep selecting the same cluster after `nomad context use`.
    pub fn pinned(&self) -> Global {
        let current = || Contexts::for_current_user().ok()?.current().ok()?;
        // With `--endpoint`, an unreadable current context is ignored.
        let context = self.context.clone().or_else(|| current().filter(|_| self.current().is_ok()));
        Global { context, ..self.clone() }
    }

    fn current(&self) -> Result<Option<(Context, Option<std::path::PathBuf>)>, Failure> {
        let contexts = Contexts::for_current_user()?;
        contexts.current()?.map(|name| load_named(&contexts, &name)).transpose()
    }

    fn timeout(&self, context: &Context) -> Result<Duration, Failure> {
        match (self.timeout, &context.timeout) {
            (Some(given), _) => Ok(given),
            (None, Some(text)) => format::parse_duration(text).map_err(|reason| {
                Failure::usage(format!("the context `{}` has an invalid timeout", context.name))
                    .because(reason)
            }),
            (None, None) => Ok(TIMEOUT_DEFAULT),
        }
    }
}

fn load_named(contexts: &Contexts, name: &str) -> Result<(Context, Option<std::path::PathBuf>), Failure> {
    Ok((contexts.get(name)?, Some(contexts.path(name)?)))
}

pub(crate) fn is_path(text: &str) -> bool {
    text.contains('/') || text.ends_with(".toml")
}

pub(crate) fn parse_endpoint(text: &str) -> Result<String, String> {
    let text = text.trim();
    if context_file::is_endpoint(text) {
        Ok(text.to_owned())
    } else {
        Err(context_file::invalid_endpoint_message(text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        global: Global,
    }

    fn target(folder: &tempfile::TempDir, args: &str) -> Target {
        let file = folder.path().join("a.toml");
        std::fs::write(&file, "endpoints = ['file:1']\ninsecure = true\ntimeout = '7s'\n").unwrap();
        let args = args.replace("FILE", file.to_str().unwrap());
        let cli = TestCli::try_parse_from(std::iter::once("x").chain(args.split_whitespace())).unwrap();
        cli.global.target().unwrap()
    }

    #[test]
    fn flags_override_the_file_which_overrides_defaults() {
        let folder = tempfile::tempdir().unwrap();
        let from_file = target(&folder, "-c FILE");
        assert_eq!(
            (from_file.context.endpoints, from_file.timeout.as_secs()),
            (vec!["file:1".to_owned()], 7)
        );
        assert!(from_file.file.is_some());
        let from_flag = target(&folder, "-c FILE -e flag:1,flag:2 --timeout 2s");
        assert_eq!(from_flag.context.endpoints, ["flag:1", "flag:2"]);
        assert_eq!(from_flag.timeout.as_secs(), 2);
        assert!(from_flag.file.is_none(), "endpoints of a flag are not written to the file");
    }

    #[test]
    fn invalid_endpoint_is_rejected() {
        assert!(TestCli::try_parse_from(["x", "-e", "nowhere"]).is_err());
    }
}
