//! S3 credentials, from environment variables or from the shared AWS credentials file.
//!
//! Secrets never appear in messages or in `Debug` output. The lookup makes no network requests.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use nodenomad_machine::disk::Disk;
use nodenomad_machine::disk::overlay::OverlayDisk;

/// The maximum size of the credentials file.
const FILE_MAX_BYTES: u64 = 1 << 20;

/// Looks up an environment variable.
pub type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

#[derive(Default, PartialEq, Eq)]
pub struct Credentials {
    pub key_id: String,
    pub secret_key: String,
    /// Present for temporary credentials.
    pub session_token: Option<String>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials(..)")
    }
}

impl Credentials {
    /// Returns the credentials from the environment, or else from the file. The error lists the sources that
    /// were tried.
    pub fn find(env: Environment) -> Result<Credentials, String> {
        if let (Some(key_id), Some(secret_key)) = (env("AWS_ACCESS_KEY_ID"), env("AWS_SECRET_ACCESS_KEY")) {
            return Ok(Credentials { key_id, secret_key, session_token: env("AWS_SESSION_TOKEN") });
        }
        let not_in_env = "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY are not both set";
        let file = env("AWS_SHARED_CREDENTIALS_FILE").map(PathBuf::from);
        let Some(file) = file.or_else(|| Some(Path::new(&env("HOME")?).join(".aws/credentials"))) else {
            return Err(not_in_env.to_owned());
        };
        let profile = env("AWS_PROFILE").unwrap_or_else(|| "default".to_owned());
        let text = read(&file).map_err(|error| format!("{not_in_env}, and {}: {error}", file.display()))?;
        parse_profile(&text, &profile)
            .ok_or_else(|| format!("{not_in_env}, and {} has no keys for {profile}", file.display()))
    }
}

fn read(file: &Path) -> io::Result<String> {
    let (folder, name) = (file.parent().unwrap_or(Path::new("")), file.file_name().unwrap_or_default());
    let file = OverlayDisk(folder.to_owned()).open(Path::new(name), false)?;
    let bytes = file.len()?;
    if bytes > FILE_MAX_BYTES {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    let mut text = vec![0; bytes as usize];
    file.read_at(0, &mut text)?;
    String::from_utf8(text).map_err(|_| io::ErrorKind::InvalidData.into())
}

/// Parses the `name = value` lines of the section `[profile]`.
fn parse_profile(text: &str, profile: &str) -> Option<Credentials> {
    let section_name =
        |line: &str| line.strip_prefix('[')?.strip_suffix(']').map(|name| name.trim().to_owned());
    let lines =
        text.lines().map(str::trim).skip_while(|line| section_name(line).as_deref() != Some(profile)).skip(1);
    let mut found = Credentials::default();
    for (name, value) in
        lines.take_while(|line| section_name(line).is_none()).filter_map(|line| line.split_once('='))
    {
        let value = value.trim().to_owned();
        match name.trim() {
            "aws_access_key_id" => found.key_id = value,
            "aws_secret_access_key" => found.secret_key = value,
            "aws_session_token" => found.session_token = Some(value),
            _ => {}
        }
    }
    (!found.key_id.is_empty() && !found.secret_key.is_empty()).then_some(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "# a\n[default]\naws_access_key_id = one\naws_secret_access_key=a=b\n\n[ other ]\n\
        aws_access_key_id=two\naws_secret_access_key=c\naws_session_token=d\n[third]\naws_access_key_id=three\n";

    fn keys(key_id: &str, secret_key: &str, session_token: Option<&str>) -> Credentials {
        let session_token = session_token.map(str::to_owned);
        Credentials { key_id: key_id.to_owned(), secret_key: secret_key.to_owned(), session_token }
    }

    #[test]
    fn credentials_come_from_environment_or_shared_file() {
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir(home.path().join(".aws")).unwrap();
        std::fs::write(home.path().join(".aws/credentials"), FILE).unwrap();
        let find = |set: &[(&str, &str)]| {
            let set = |name: &str| set.iter().find(|(set, _)| *set == name).map(|(_, to)| (*to).to_owned());
            let home = home.path().to_str().unwrap().to_owned();
            Credentials::find(&|name| if name == "HOME" { Some(home.clone()) } else { set(name) })
        };
        assert_eq!(find(&[]), Ok(keys("one", "a=b", None)));
        assert_eq!(find(&[("AWS_PROFILE", "other")]), Ok(keys("two", "c", Some("d"))));
        let set = [("AWS_ACCESS_KEY_ID", "x"), ("AWS_SECRET_ACCESS_KEY", "y"), ("AWS_SESSION_TOKEN", "z")];
        assert_eq!(find(&set), Ok(keys("x", "y", Some("z"))));
        assert!(find(&[("AWS_PROFILE", "third")]).unwrap_err().ends_with("has no keys for third"));
        assert!(find(&[("AWS_SHARED_CREDENTIALS_FILE", "/no/file")]).unwrap_err().contains("/no/file: "));
        assert!(Credentials::find(&|_| None).is_err());
        assert_eq!(format!("{:?}", keys("x", "y", None)), "Credentials(..)");
    }
}
