//! Context files. Each file identifies one cluster and holds its endpoints and the user's credentials.
//!
//! A context file is self-contained: `-c FILE` needs nothing else. The user's contexts are stored in
//! `$XDG_CONFIG_HOME/nodenomad/contexts/NAME.toml`, and `contexts/current` holds the name of the current one.
//! Files are replaced atomically. They contain a private key, so only their owner can read them.
//!
//! Guarantees: a corrupt file is reported with its path and is never partially used. Does not connect or
//! verify certificates.

use std::path::{Path, PathBuf};

use etcetera::BaseStrategy;
use nodenomad_client::private_file;

use crate::input::path_arg::base_dirs;
use crate::output::exit::Exit;
use crate::output::failure::{Failure, OrFail};
pub use nodenomad_client::context::{
    Context, ENDPOINTS_MAX, invalid_endpoint_message, is_endpoint, refresh_endpoints,
};
use nodenomad_client::context::{ContextError, FileError};

/// The maximum length of a context name, in bytes.
pub const NAME_MAX_BYTES: usize = 64;
/// The name of the context that is created when a cluster is bootstrapped.
pub const DEFAULT: &str = "default";

const CURRENT: &str = "current";
/// The maximum number of contexts whose names differ only in their numeric suffix.
const SUFFIX_MAX: u32 = 1_000;

impl From<FileError> for Failure {
    fn from(error: FileError) -> Failure {
        let what = error.to_string();
        match error {
            FileError::Read { source, .. } | FileError::Write { source, .. } => {
                Failure::from_io(what, &source)
            }
            FileError::Invalid { source, .. } => {
                let reason = match source {
                    ContextError::Malformed(reason) => reason,
                    other => other.to_string(),
                };
                Failure::usage(what).because(reason).hint("nomad context ls, or pass another file to -c")
            }
        }
    }
}

/// Returns the fields of a context file that only the SDKs read, and that [`Context`] therefore lacks.
pub fn sdk_fields(file: &Path) -> toml::Table {
    let table = private_file::read(file).ok().and_then(|text| toml::from_str::<toml::Table>(&text).ok());
    let is_for_sdks = |name: &str| matches!(name, "gateways" | "gateway-ca" | "tls" | "token");
    table.into_iter().flatten().filter(|(name, _)| is_for_sdks(name)).collect()
}

/// Like [`Context::write`], for a file that the SDKs can use too.
pub fn write_with_sdk_fields(file: &Path, context: &Context, fields: &toml::Table) -> Result<(), Failure> {
    let text = toml::to_string_pretty(context).expect("plain fields always serialize") + &fields.to_string();
    private_file::write(file, text.as_bytes())
        .map_err(|source| FileError::Write { path: file.into(), source }.into())
}

/// A directory of context files.
pub struct Contexts {
    folder: PathBuf,
}

impl Contexts {
    /// Opens the current user's context directory.
    pub fn for_current_user() -> Result<Contexts, Failure> {
        Ok(Contexts::in_folder(base_dirs()?.config_dir().join("nodenomad").join("contexts")))
    }

    /// Opens the contexts in `folder`.
    pub fn in_folder(folder: PathBuf) -> Contexts {
        Contexts { folder }
    }

    /// Returns the path of the context with this name, whether or not it exists.
    pub fn path(&self, name: &str) -> Result<PathBuf, Failure> {
        if !is_valid_name(name) {
            return Err(Failure::usage(format!("`{name}` is not a valid context name"))
                .because(format!(
                    "a name has 1 to {NAME_MAX_BYTES} characters from A-Z a-z 0-9 . _ - and does not start \
                     with . or -"
                ))
                .hint("nomad context ls"));
        }
        Ok(self.folder.join(format!("{name}.toml")))
    }

    /// Returns the names of all contexts, sorted.
    pub fn names(&self) -> Result<Vec<String>, Failure> {
        let listed = match std::fs::read_dir(&self.folder) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            listed => listed.or_fail(|| format!("cannot list {}", self.folder.display()))?,
        };
        let files = listed.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        let mut names: Vec<String> = files
            .filter_map(|file| file.strip_suffix(".toml").map(str::to_owned))
            .filter(|name| is_valid_name(name))
            .collect();
        names.sort();
        Ok(names)
    }

    /// Reads the context with this name.
    pub fn get(&self, name: &str) -> Result<Context, Failure> {
        let path = self.path(name)?;
        if !path.exists() {
            return Err(Failure::usage(format!("there is no context `{name}`"))
                .because(format!("{} does not exist", path.display()))
                .hint("nomad context ls"));
        }
        Ok(Context::read(&path)?)
    }

    /// Adds or replaces a context under its own name.
    pub fn save(&self, context: &Context) -> Result<PathBuf, Failure> {
        let path = self.path(&context.name)?;
        private_file::make_folder(&self.folder)
            .or_fail(|| format!("cannot create {}", self.folder.display()))?;
        context.write(&path)?;
        Ok(path)
    }

    /// Adds a cluster's context under its own name. If another cluster's context has that name, appends a
    /// number instead of overwriting it, because that file may hold the only key to the other cluster.
    /// Returns the context with its final name.
    ///
    /// The current context does not change, even if it was never selected explicitly, so commands keep
    /// reaching the same cluster.
    pub fn add(&self, context: Context, can_replace: impl Fn(&Context) -> bool) -> Result<Context, Failure> {
        let previous = self.current()?.filter(|name| self.get(name).is_ok());
        let added = self.add_with_free_name(context, can_replace)?;
        match previous {
            Some(name) if self.current()?.as_ref() != Some(&name) => self.set_current(&name)?,
            _ => {}
        }
        Ok(added)
    }

    fn add_with_free_name(
        &self,
        context: Context,
        can_replace: impl Fn(&Context) -> bool,
    ) -> Result<Context, Failure> {
        private_file::make_folder(&self.folder)
            .or_fail(|| format!("cannot create {}", self.folder.display()))?;
        for number in 1..=SUFFIX_MAX {
            let name = match number {
                1 => context.name.clone(),
                _ => format!("{}-{number}", context.name),
            };
            let path = self.path(&name)?;
            let is_free =
                private_file::reserve(&path).or_fail(|| format!("cannot write {}", path.display()))?;
            // An unreadable file is not overwritten either.
            let is_replaceable = |old: Context| old.cluster_id == context.cluster_id || can_replace(&old);
            if is_free || Context::read(&path).is_ok_and(is_replaceable) {
                let context = Context { name, ..context };
                return match context.write(&path) {
                    Ok(()) => Ok(context),
                    Err(failure) => {
                        if is_free {
                            let _ = std::fs::remove_file(&path);
                        }
                        Err(failure.into())
                    }
                };
            }
        }
        Err(Failure::usage(format!("there are already {SUFFIX_MAX} contexts named like `{}`", context.name))
            .hint("nomad context ls, then remove unused contexts with nomad context rm"))
    }

    /// Returns the name and contents of the first context that has an endpoint matching `predicate`.
    pub fn find_by_endpoint(
        &self,
        predicate: impl Fn(&str) -> bool,
    ) -> Result<Option<(String, Context)>, Failure> {
        let known = self.names()?.into_iter().filter_map(|name| Some((self.get(&name).ok()?, name)));
        let mut matching =
            known.filter(|(context, _)| context.endpoints.iter().any(|endpoint| predicate(endpoint)));
        Ok(matching.next().map(|(context, name)| (name, context)))
    }

    /// Removes a context. If it was selected as the current context, clears the selection.
    pub fn remove(&self, name: &str) -> Result<(), Failure> {
        let path = self.path(name)?;
        std::fs::remove_file(&path).or_fail(|| format!("cannot remove the context `{name}`"))?;
        if self.read_current_file().as_deref() == Some(name) {
            let _ = std::fs::remove_file(self.folder.join(CURRENT));
        }
        Ok(())
    }

    /// Returns the name of the current context: the selected one, otherwise `default`, otherwise the only
    /// context.
    pub fn current(&self) -> Result<Option<String>, Failure> {
        let names = self.names()?;
        if let Some(chosen) = self.read_current_file().filter(|chosen| names.contains(chosen)) {
            return Ok(Some(chosen));
        }
        Ok(match names.as_slice() {
            [only] => Some(only.clone()),
            names => names.iter().find(|name| *name == DEFAULT).cloned(),
        })
    }

    /// Selects the current context.
    pub fn set_current(&self, name: &str) -> Result<(), Failure> {
        self.get(name)?;
        private_file::write(&self.folder.join(CURRENT), format!("{name}\n").as_bytes())
            .or_fail(|| "cannot save the name of the current context".to_owned())
    }

    fn read_current_file(&self) -> Option<String> {
        let text = private_file::read(&self.folder.join(CURRENT)).ok()?;
        Some(text.trim().to_owned()).filter(|name| is_valid_name(name))
    }
}

/// Reserves a context file before a certificate is requested, so that the cluster does not issue a
/// certificate that cannot be saved.
pub fn reserve(file: &Path) -> Result<(), Failure> {
    match private_file::reserve(file).or_fail(|| format!("cannot write {}", file.display()))? {
        true => Ok(()),
        false => Err(Failure::usage(format!("{} already exists", file.display()))
            .because("it may hold the only copy of a user's private key")
            .hint("rerun with another --file")),
    }
}

fn is_valid_name(name: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    (1..=NAME_MAX_BYTES).contains(&name.len()) && name.chars().all(plain) && !name.starts_with(['.', '-'])
}

/// The failure for a command that has neither a context nor an endpoint. Its hint shows how to get started.
pub fn no_context_failure() -> Failure {
    Failure::new(Exit::Usage, "no cluster is configured")
        .because("there is no current context, and no endpoint was given with -e")
        .hint("nomad up (starts a local cluster), nomad context ls, or -c DIR/admin.toml")
}

#[cfg(test)]
mod tests;
