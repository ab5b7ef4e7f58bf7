//! `nomad completions`: prints or installs shell completion scripts.

use std::path::PathBuf;

use clap_complete::Shell;
use clap_complete::env::Shells;
use etcetera::BaseStrategy;

use crate::cluster::global::Global;
use crate::input::path_arg::base_dirs;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};

/// The environment variable that a completion script sets to the name of its shell when it requests
/// candidates.
pub const VARIABLE: &str = "NODENOMAD_COMPLETE";
/// The environment variable in which the script for Bash passes the line up to the cursor.
pub const LINE_VARIABLE: &str = "_NODENOMAD_LINE";

/// Print or install a shell completion script
///
///   nomad completions bash --install     install it for new shells
///   nomad completions zsh                print it
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Completions {
    /// Shell to generate the script for
    shell: Shell,

    /// Install the script for the current user; asks for confirmation and shows how to undo it
    #[arg(long)]
    install: bool,
}

impl Completions {
    /// Prints or installs the script.
    pub fn run(self, global: &Global) -> CommandResult {
        let (ui, script) = (global.ui(), script(self.shell));
        if !self.install {
            ui.bytes(&script)?;
            return Ok(Exit::Done);
        }
        let path = install_path(self.shell)?;
        // The file may belong to another program named `nomad`.
        let existing = std::fs::read(&path).ok().filter(|existing| *existing != script);
        let backup = path.with_extension("before");
        let question = match &existing {
            None => format!("Write {}?", path.display()),
            Some(_) => {
                format!(
                    "Replace {}? The existing file will be saved as {}.",
                    path.display(),
                    backup.display()
                )
            }
        };
        if !ui.confirm(&question)? {
            return Ok(Exit::No);
        }
        let what = || format!("cannot write {}", path.display());
        let folder = path.parent().expect("the install path has a parent directory");
        std::fs::create_dir_all(folder).or_fail(what)?;
        if existing.is_some() {
            std::fs::rename(&path, &backup).or_fail(what)?;
        }
        std::fs::write(&path, script).or_fail(what)?;
        ui.note(&format!("wrote {}; completion will work in new shells", path.display()));
        if self.shell == Shell::Zsh {
            let folder = folder.display();
            ui.note(&format!("add this line to .zshrc, before compinit: fpath+=({folder})"));
        }
        ui.note(&match existing {
            None => format!("undo: rm {}", path.display()),
            Some(_) => format!("undo: mv {} {}", backup.display(), path.display()),
        });
        Ok(Exit::Done)
    }
}

/// Returns the path from which a shell loads the user's own completion script.
fn install_path(shell: Shell) -> Result<PathBuf, Failure> {
    let base_dirs = base_dirs()?;
    match shell {
        Shell::Bash => Ok(base_dirs.data_dir().join("bash-completion/completions/nomad")),
        Shell::Fish => Ok(base_dirs.config_dir().join("fish/completions/nomad.fish")),
        Shell::Zsh => Ok(base_dirs.data_dir().join("zsh/site-functions/_nomad")),
        other => Err(Failure::usage(format!("{other} has no standard directory for completions"))
            .hint(format!("nomad completions {other}, and source its output in your shell profile"))),
    }
}

/// On the first completion, zsh autoloads the script, which only defines the completion function. This suffix
/// also calls it.
const ZSH_AUTOLOAD_SUFFIX: &[u8] =
    b"\nif [[ ${funcstack[1]} == _nomad ]]; then\n    _clap_dynamic_completer_nomad \"$@\"\nfi\n";

/// Returns the completion script for a shell. The script calls this program to get the current candidates.
pub fn script(shell: Shell) -> Vec<u8> {
    let (all, mut script) = (Shells::builtins(), Vec::new());
    let completer = all.completer(&shell.to_string()).expect("every shell has a built-in completer");
    completer
        .write_registration(VARIABLE, "nomad", "nomad", "nomad", &mut script)
        .expect("writing to a Vec cannot fail");
    if shell == Shell::Bash {
        let with_line = format!("{LINE_VARIABLE}=\"${{COMP_LINE:0:COMP_POINT}}\" {VARIABLE}=");
        script = String::from_utf8_lossy(&script).replace(&format!("{VARIABLE}="), &with_line).into_bytes();
    }
    if shell == Shell::Zsh {
        script.extend(ZSH_AUTOLOAD_SUFFIX);
    }
    script
}
