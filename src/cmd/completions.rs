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
    #[arg(long, add = crate::input::effect::Mutating)]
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

/// The script of clap ends the word after a folder whose name has a colon. It also drops a candidate that equals the
/// typed folder, so zsh would insert a prefix that only the listed keys share.
const ZSH_SCRIPT: &str = r#"#compdef nomad
_nomad() {
    local found line
    local -a folders others
    found=$(_CLAP_COMPLETE_INDEX=$((CURRENT - 1)) NODENOMAD_COMPLETE=zsh nomad -- "${words[@]}" 2>/dev/null)
    # A tilde that is part of a candidate would be inserted with quotes.
    compset -P '(|-*=)\~/' && found=${(F)${${(f)found}#$IPREFIX}}
    for line in ${(f)found}; do
        # A description follows the first unescaped colon.
        if [[ ${${line//\\?/x}%%:*} == */ ]]; then folders+=("$line"); else others+=("$line"); fi
    done
    _describe -V values folders -S '' -- others
}
# When zsh autoloads this file, a completion is already in progress.
if [[ ${funcstack[1]} == _nomad ]] && (( CURRENT )); then _nomad "$@"; else compdef _nomad nomad; fi
"#;

/// Returns the completion script for a shell. The script calls this program to get the current candidates.
pub fn script(shell: Shell) -> Vec<u8> {
    if shell == Shell::Zsh {
        return ZSH_SCRIPT.as_bytes().to_vec();
    }
    let (all, mut script) = (Shells::builtins(), Vec::new());
    let completer = all.completer(&shell.to_string()).expect("every shell has a built-in completer");
    completer
        .write_registration(VARIABLE, "nomad", "nomad", "nomad", &mut script)
        .expect("writing to a Vec cannot fail");
    if shell == Shell::Bash {
        let with_line = format!("{LINE_VARIABLE}=\"${{COMP_LINE:0:COMP_POINT}}\" {VARIABLE}=");
        script = String::from_utf8_lossy(&script).replace(&format!("{VARIABLE}="), &with_line).into_bytes();
    }
    script
}
