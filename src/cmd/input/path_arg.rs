//! Tilde expansion for path arguments, because not every shell expands the `~` in `--dir=~/x`.
//!
//! A path that exists literally takes precedence, because version 0.1.0 created directories named `~` in the
//! working directory.

use std::path::{Path, PathBuf};

use clap::builder::{OsStringValueParser, TypedValueParser};
use etcetera::BaseStrategy;
use etcetera::base_strategy::Xdg;

use crate::output::failure::Failure;

/// A clap parser for a path argument, with tilde expansion.
pub fn path_parser() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().map(|path| expand_tilde(Path::new(&path)))
}

/// Expands a leading `~` to the home directory, unless the literal path exists.
pub fn expand_tilde(path: &Path) -> PathBuf {
    expand_with_home(path, etcetera::home_dir().ok())
}

/// Returns the XDG state directory, for data that is kept between runs of this program.
pub fn state_folder() -> Result<PathBuf, Failure> {
    let dirs = base_dirs()?;
    Ok(dirs.state_dir().unwrap_or_else(|| dirs.data_dir()).join("nodenomad"))
}

/// Returns the user's XDG base directories.
pub fn base_dirs() -> Result<Xdg, Failure> {
    Xdg::new().map_err(|error| {
        Failure::usage("cannot find your home directory")
            .caused_by(&error)
            .hint("set HOME and rerun the command")
    })
}

fn expand_with_home(path: &Path, home: Option<PathBuf>) -> PathBuf {
    match (path.strip_prefix("~"), home) {
        (Ok(relative), Some(home)) if !path.exists() => home.join(relative),
        _ => path.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leading_tilde_is_expanded() {
        let home = || Some(PathBuf::from("/home/a"));
        for (path, expected) in
            [("~/x", "/home/a/x"), ("~", "/home/a/"), ("x/~", "x/~"), ("~b/x", "~b/x"), ("/x", "/x")]
        {
            assert_eq!(expand_with_home(Path::new(path), home()), Path::new(expected), "{path}");
        }
        assert_eq!(
            expand_with_home(Path::new("~/x"), None),
            Path::new("~/x"),
            "the home directory is unknown"
        );
    }
}
