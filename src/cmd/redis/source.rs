//! Interprets the arguments that name the source of an import. No error quotes a URL, which can contain a password.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nodenomad_model::data::key::Database;
use nodenomad_model::requests::text::BOM;
use nodenomad_redis::import::{Server, Source};
use percent_encoding::percent_decode_str;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};

use crate::input::path_arg::expand_tilde;
use crate::input::secret_input::SecretReader;
use crate::output::failure::Failure;

const DEFAULT_PORT: u16 = 6379;
/// Where Debian, Red Hat, and Alpine and macOS keep the system's CA certificates.
const SYSTEM_CA_FILES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];

/// `[redis://|rediss://][[USER][:PASSWORD]@]HOST[:PORT][/DATABASE]`
#[derive(Debug, Default, PartialEq)]
struct Url {
    uses_tls: bool,
    user: Option<String>,
    password: Option<String>,
    address: String,
    database: Option<u8>,
}

/// Returns the source, and the database that its URL selects. Prompts for the password of a user.
pub async fn open(
    args: &[String],
    user: Option<String>,
    ca: Option<&Path>,
) -> Result<(Source, Option<u8>), Failure> {
    let is_file = |arg: &String| !arg.contains(':') || expand_tilde(Path::new(arg)).is_file();
    if args.iter().all(is_file) {
        let files: Vec<PathBuf> = args.iter().map(|arg| expand_tilde(Path::new(arg))).collect();
        for (path, file) in args.iter().zip(&files) {
            let metadata = fs::metadata(file).map_err(|error| {
                Failure::from_io(format!("cannot read {path}"), &error)
                    .hint("pass an RDB file, or a server as HOST:PORT")
            })?;
            if !metadata.is_file() {
                return Err(Failure::usage(format!("{path} is not a regular file"))
                    .because("an RDB file is read twice: to check it, and to copy it")
                    .hint("save the data in a file first"));
            }
        }
        return Ok((Source::Files(files, open_file), None));
    }
    let url = Url::parse(&args[0]).filter(|_| args.len() == 1).ok_or_else(|| {
        Failure::usage("the source is neither one server nor a list of files")
            .hint("use HOST:PORT or redis[s]://[USER@]HOST[:PORT][/DATABASE]")
    })?;
    if ca.is_some() && !url.uses_tls {
        return Err(Failure::usage("--source-ca needs a source with TLS")
            .hint("use a URL that starts with rediss://"));
    }
    let tls = url.uses_tls.then(|| tls_config(ca)).transpose()?;
    if url.password.is_some() {
        return Err(Failure::usage("a password cannot be passed as an argument")
            .because("other users of this machine can read arguments")
            .hint("--user NAME or --user default, with the password at the prompt or on standard input"));
    }
    let (user, mut password) = (user.or(url.user), None);
    if let Some(user) = &user {
        let line =
            SecretReader::from_stdin().line(&format!("password for {user} at {}", url.address)).await?;
        password = Some(line.trim_start_matches(BOM).to_owned());
    }
    // Redis before release 6 accepts no user name, and later ones assume this one.
    let user = user.filter(|user| user != "default");
    Ok((Source::Server(Server { address: url.address, tls, user, password }), url.database))
}

fn open_file(path: &Path) -> io::Result<Box<dyn Read>> {
    Ok(Box::new(File::open(path)?))
}

/// Unlike the cluster's own connections, this one also accepts TLS 1.2, which some services are limited to.
fn tls_config(ca: Option<&Path>) -> Result<Arc<ClientConfig>, Failure> {
    let system = SYSTEM_CA_FILES.into_iter().map(Path::new).find(|path| path.is_file());
    let without_ca = |what: String| Failure::usage(what).hint("pass the server's CA with --source-ca FILE");
    let path = ca.or(system).ok_or_else(|| without_ca("this system has no CA certificates".to_owned()))?;
    let pem = fs::read(path)
        .map_err(|error| Failure::from_io(format!("cannot read {}", path.display()), &error))?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).map_while(Result::ok));
    if roots.is_empty() {
        return Err(without_ca(format!("{} contains no certificate in PEM format", path.display())));
    }
    let builder = ClientConfig::builder_with_provider(nodenomad_net::tls::provider());
    let builder = builder.with_safe_default_protocol_versions().expect("ring supports the default versions");
    Ok(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()))
}

impl Url {
    fn parse(text: &str) -> Option<Url> {
        let (uses_tls, rest) = match text.split_once("://") {
            Some(("rediss" | "valkeys", rest)) => (true, rest),
            Some(("redis" | "valkey", rest)) => (false, rest),
            Some(_) => return None,
            None => (false, text),
        };
        let (credentials, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        let decode = |part: &str| {
            Some(percent_decode_str(part).decode_utf8_lossy().into_owned()).filter(|it| !it.is_empty())
        };
        let (host, database) = rest.split_once('/').unwrap_or((rest, ""));
        let address = match host.rsplit_once(':').filter(|_| !host.ends_with(']')) {
            Some((_, port)) => port.parse::<u16>().ok().map(|_| host.to_owned())?,
            None if host.is_empty() => return None,
            None => format!("{host}:{DEFAULT_PORT}"),
        };
        let database = match database {
            "" => None,
            number => Some(Database::new(number.parse().ok()?)?.number()),
        };
        Some(Url { uses_tls, user: decode(user), password: decode(password), address, database })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_urls_are_parsed() {
        let plain = |address: &str| Url { address: address.to_owned(), ..Url::default() };
        assert_eq!(Url::parse("db1:7"), Some(plain("db1:7")));
        assert_eq!(Url::parse("redis://[::1]/"), Some(plain("[::1]:6379")));
        assert_eq!(
            Url::parse("redis://:a@b@db1:7"),
            Some(Url { password: Some("a@b".into()), ..plain("db1:7") })
        );
        let full = Url {
            uses_tls: true,
            user: Some("ann".into()),
            password: Some("p/ w".into()),
            database: Some(3),
            ..plain("db1:6379")
        };
        assert_eq!(Url::parse("rediss://ann:p/%20w@db1/3"), Some(full));
        for invalid in ["http://db1", "redis://", "redis://ann:secret", "redis://db1/16", "redis://db1/0?x=1"]
        {
            assert_eq!(Url::parse(invalid), None, "{invalid}");
        }
    }
}
