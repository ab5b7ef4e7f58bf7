//! A context that authenticates with the private key in a node's data directory.
//!
//! Nodes are allowed every request, so the context grants nothing that a reader of the directory could not already take.
//! It needs no quorum, names no user, and is never written to a file.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use nodenomad_machine::disk::encrypted::WrappingKey;
use nodenomad_machine::member::{Member, read_file};
use nodenomad_net::identity::Identity;
use nodenomad_node::run::server::IDENTITY_FILE;

use crate::cluster::context_file::{Context, ENDPOINTS_MAX, no_context_failure};
use crate::cluster::data_dir;
use crate::cluster::node_file::NodeFile;
use crate::input::path_arg::expand_tilde;
use crate::input::unlock_keys::UnlockKeyArgs;
use crate::output::exit::Exit;
use crate::output::failure::{Failure, OrFail};

/// Builds a context from the node's own identity and the cluster addresses that it knows.
pub fn load(data: &Path, keys: &[WrappingKey]) -> Result<Context, Failure> {
    let what = || format!("cannot load the identity of the node in {}", data.display());
    let hint = "pass a running node's directory to --data, as a user who can read it";
    let disk = data_dir::open(data, keys, None)?;
    let member = match Member::load(&disk) {
        Ok(Some(member)) => member,
        Ok(None) => {
            return Err(Failure::usage(what()).because("it is not a node's data directory").hint(hint));
        }
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            return Err(Failure::new(Exit::Forbidden, what()).caused_by(&error).hint(hint));
        }
        Err(error) => return Err(Failure::usage(what()).caused_by(&error).hint(hint)),
    };
    let own = NodeFile::read(data).map(|node| node.quic);
    let others = member.seeds.into_iter().map(|seed| seed.quic);
    let endpoints = own.into_iter().chain(others).take(ENDPOINTS_MAX).collect();
    let context = Context { cluster_id: member.cluster_id, endpoints, ..Context::default() };
    if member.insecure {
        return Ok(Context { insecure: true, ..context });
    }
    let pem =
        read_file(&*disk, Path::new(IDENTITY_FILE)).and_then(|pem| pem.ok_or(ErrorKind::NotFound.into()));
    let identity = Identity::from_pem(&String::from_utf8_lossy(&pem.or_fail(what)?))
        .map_err(|error| Failure::new(Exit::Damaged, what()).caused_by(&error).hint(hint))?;
    Ok(context.with_identity(&identity))
}

/// Returns the context of the node in `NODENOMAD_DATA`, or `None` if that variable is not set.
pub fn from_environment() -> Option<Result<Context, Failure>> {
    // A command resolves its target several times, and a key command may prompt for a passphrase.
    static LOADED: OnceLock<Result<Context, Failure>> = OnceLock::new();
    let data = std::env::var_os("NODENOMAD_DATA").filter(|data| !data.is_empty())?;
    Some(LOADED.get_or_init(|| load_local(&expand_tilde(Path::new(&data)))).clone())
}

fn load_local(data: &Path) -> Result<Context, Failure> {
    let node = NodeFile::read(data).ok_or_else(|| {
        no_context_failure()
            .because(format!(
                "the node in {} has not started, or this user cannot read its files",
                data.display()
            ))
            .hint("nomad health, or pass a context to -c")
    })?;
    let context = load(data, &keys_from_environment()?).map_err(|failure| {
        failure.hint("rerun with the node's user and NODENOMAD_ENCRYPTION_KEY_FILE, or pass a context to -c")
    })?;
    // No other member is listed, because only the key's own node can tell a command from that node, and audit it.
    Ok(Context { name: format!("n{}", node.node_id), endpoints: vec![node.quic], ..context })
}

fn keys_from_environment() -> Result<Vec<WrappingKey>, Failure> {
    let source = UnlockKeyArgs {
        encryption_key_file: std::env::var_os("NODENOMAD_ENCRYPTION_KEY_FILE").map(PathBuf::from),
        encryption_key_command: std::env::var("NODENOMAD_ENCRYPTION_KEY_COMMAND").ok(),
    };
    // The caller is synchronous but runs on a runtime, and a thread can drive only one.
    let reader = std::thread::spawn(move || -> Result<Vec<WrappingKey>, Failure> {
        let built = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = built.or_fail(|| "cannot read the encryption key".to_owned())?;
        runtime.block_on(source.read())
    });
    reader.join().expect("reading a key does not panic")
}
