//! Parses the `--config` file and resolves the paths in it.
//!
//! Guarantees: an error names the line and the setting, but quotes nothing else from the file, because it may
//! contain a token. This module does not interpret the settings.

use std::path::{Path, PathBuf};

use nodenomad_client::private_file;
use nodenomad_machine::member;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};

use crate::output::failure::{Failure, OrFail};

/// Reads a settings file. `names` lists the valid settings, for error messages.
pub fn read<T: DeserializeOwned>(path: &Path, names: &[String]) -> Result<T, Failure> {
    let shown = path.display();
    let text = private_file::read(path).or_fail(|| format!("cannot read the settings in {shown}"))?;
    toml::from_str(&text).map_err(|error| {
        Failure::usage(format!("cannot parse the settings in {shown}"))
            .because(describe_error(&text, &error, names))
            .hint("nomad serve --help lists all settings")
    })
}

/// Reads a boolean, which can also be written as `"on"` or `"off"`.
pub fn switch<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    match toml::Value::deserialize(deserializer)? {
        toml::Value::Boolean(value) => Ok(value),
        toml::Value::String(text) if text == "on" || text == "off" => Ok(text == "on"),
        _ => Err(D::Error::custom("expected a boolean")),
    }
}

/// Describes a parse error and its line.
fn describe_error(text: &str, error: &toml::de::Error, names: &[String]) -> String {
    let message = error.message();
    let Some(span) = error.span() else { return expected(message) };
    let before = &text.as_bytes()[..span.start.min(text.len())];
    let line = before.iter().filter(|byte| **byte == b'\n').count();
    if let Some(unknown) = message.strip_prefix("unknown field `").and_then(|rest| rest.split('`').next()) {
        let hyphenated = unknown.replace('_', "-");
        let hint = if names.contains(&hyphenated) {
            format!("; it is written `{hyphenated}`")
        } else {
            String::new()
        };
        return format!("line {}: there is no setting `{unknown}`{hint}", line + 1);
    }
    // A value may span several lines, so search backward for the name of its setting.
    let lines: Vec<&str> = text.lines().take(line + 1).collect();
    let name = lines.iter().rev().find_map(|line| {
        let name = line.split_once('=')?.0.trim();
        names.iter().find(|known| *known == name)
    });
    let name = name.map_or(String::new(), |name| format!(", `{name}`"));
    format!("line {}{name}: {}", line + 1, expected(message))
}

/// Returns the parser's message without the offending value.
fn expected(message: &str) -> String {
    let Some((_, expected)) = message.rsplit_once("expected ") else { return message.to_owned() };
    let expected = match expected {
        "u32" => "a whole number",
        "a boolean" => "true or false",
        "a sequence" => r#"a list, such as ["a", "b"]"#,
        other => other,
    };
    format!("expected {expected}")
}

/// Resolves a path relative to `folder` (the working directory if `folder` is empty), and expands `~` to the
/// home directory. Version 0.1.0 did neither, and resolved paths literally against the working directory. If
/// a node exists at that literal path, the literal path is used.
pub fn resolve_path(path: PathBuf, folder: &Path) -> Result<PathBuf, Failure> {
    let resolved = match path.strip_prefix("~") {
        Ok(below) => home()?.join(below),
        Err(_) => folder.join(&path),
    };
    let has_node = |dir: &Path| dir.join(member::FILE).exists();
    if resolved == path || !has_node(&path) {
        return Ok(resolved);
    }
    let is_same = path.canonicalize().ok() == resolved.canonicalize().ok();
    match has_node(&resolved) && !is_same {
        false => Ok(path),
        true => Err(Failure::usage(format!("the path {} is ambiguous", path.display()))
            .because(format!(
                "there is a node in {}, and another at the literal path relative to the working directory",
                resolved.display()
            ))
            .hint("use an absolute path")),
    }
}

fn home() -> Result<PathBuf, Failure> {
    etcetera::home_dir().map_err(|error| {
        Failure::usage("cannot find your home directory")
            .caused_by(&error)
            .hint("set HOME, or use a path without ~")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::exit::Exit;

    #[derive(Debug, Default, Deserialize)]
    #[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
    struct TestSettings {
        token: String,
        weight: u32,
        split_at: Vec<String>,
        listen: Option<std::net::SocketAddr>,
    }

    #[test]
    fn errors_name_the_line_and_setting_but_not_the_value() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("node.toml");
        let names = ["token", "weight", "split-at", "listen"].map(str::to_owned);
        for (text, because) in [
            ("\ntokn = 'SECRET'", "line 2: there is no setting `tokn`"),
            ("split_at = ['SECRET']", "line 1: there is no setting `split_at`; it is written `split-at`"),
            ("token = 'a'\nweight = 'SECRET'", "line 2, `weight`: expected a whole number"),
            ("split-at = [\n 'a',\n 77,\n]", "line 3, `split-at`: expected a string"),
            ("listen = 'SECRET'", "line 1, `listen`: invalid socket address syntax"),
        ] {
            std::fs::write(&path, text).unwrap();
            assert_eq!(read::<TestSettings>(&path, &names).unwrap_err().because, [because], "{text}");
        }
        for text in ["\n\ntoken = SECRET", "\n\ntoken = 'SECRET", "\n\ntoken SECRET", "\n\ntoken = 'SECRET'x"]
        {
            std::fs::write(&path, text).unwrap();
            let because = read::<TestSettings>(&path, &names).unwrap_err().because.concat();
            assert!(because.starts_with("line 3") && !because.contains("SECRET"), "{text}: {because}");
        }
    }

    #[test]
    fn paths_are_relative_to_the_file_unless_a_node_exists_at_the_literal_path() {
        let folder = tempfile::tempdir().unwrap();
        let etc = folder.path().join("etc");
        assert_eq!(resolve_path("n1".into(), &etc).unwrap(), etc.join("n1"));
        assert_eq!(resolve_path("/n1".into(), &etc).unwrap(), Path::new("/n1"));
        assert_eq!(resolve_path("n1".into(), Path::new("")).unwrap(), Path::new("n1"));
        assert_eq!(resolve_path("~/n1".into(), &etc).unwrap(), etcetera::home_dir().unwrap().join("n1"));

        let make_node = |dir: &Path| {
            std::fs::create_dir_all(dir).unwrap();
            std::fs::write(dir.join(member::FILE), "{}").unwrap();
        };
        let old = folder.path().join("old");
        make_node(&old);
        let below_root = old.strip_prefix("/").unwrap();
        let depth = std::env::current_dir().unwrap().components().count() - 1;
        let from_here = std::iter::repeat_n("..", depth).collect::<PathBuf>().join(below_root);
        assert_eq!(resolve_path(from_here.clone(), &etc).unwrap(), from_here);
        // A directory that is as deep below `folder` as the working directory is below the root.
        let deep =
            std::iter::repeat_n("d", depth).fold(folder.path().to_owned(), |path, name| path.join(name));
        std::fs::create_dir_all(&deep).unwrap();
        make_node(&folder.path().join(below_root));
        assert_eq!(resolve_path(from_here, &deep).unwrap_err().exit, Exit::Usage, "the path is ambiguous");
    }
}
