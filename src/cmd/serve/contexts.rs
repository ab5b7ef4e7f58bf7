//! Creates the administrator's context when a node bootstraps a cluster.
//!
//! Guarantees: a new cluster never overwrites another cluster's context, which may hold the only key to it.
//! It reuses another cluster's address only with `--new-cluster`. Contexts are refreshed by `run`, not here.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use nodenomad_machine::member;
use nodenomad_node::run::server::ReadyInfo;

use crate::cluster::context_file::{Context, Contexts, DEFAULT};
use crate::cluster::session;
use crate::output::failure::Failure;
use crate::output::ui::Ui;
use crate::serve::options::{ServeConfig, StartMode};

pub const HOW_TO_GET_A_CONTEXT: &str = "to get an administrator's context, set NODENOMAD_DATA and the source of \
     the encryption key, and run nomad user cert admin --file FILE, with a FILE on another disk";

/// Returns the path of the administrator's context in a data directory.
pub fn admin_file(data: &Path) -> PathBuf {
    data.join("admin.toml")
}

/// Stores the administrator's context in the data directory, if this node has just created the cluster.
///
/// In an encrypted directory, that private key would let the thief of the disk read all data from the running
/// cluster. Such a directory gets no context, and loses one that an earlier release has left. No access is lost,
/// because the node's key can issue another.
pub fn store_admin_context(data: &Path, ready: &ReadyInfo, is_encrypted: bool) -> io::Result<()> {
    let file = admin_file(data);
    if !is_encrypted || ready.insecure {
        return admin_context(ready).map_or(Ok(()), |admin| admin.store(&file));
    }
    // A symbolic link holds no key.
    if file.symlink_metadata().is_ok_and(|metadata| metadata.is_file()) {
        std::fs::remove_file(&file)?;
        tracing::warn!("removed {}, because it was not encrypted; {HOW_TO_GET_A_CONTEXT}", file.display());
    }
    Ok(())
}

/// Adds the administrator's context to the user's contexts, prints its name, and returns its path.
pub fn add_to_user_contexts(ui: &Ui, ready: &ReadyInfo) -> Option<PathBuf> {
    let admin = admin_context(ready)?;
    let saved = Contexts::for_current_user().and_then(|contexts| add(ui, &contexts, admin));
    // The node keeps running even if the user's home directory is not writable.
    saved.map_err(|failure| ui.warn(&failure.one_line())).ok()
}

fn add(ui: &Ui, contexts: &Contexts, admin: Context) -> Result<PathBuf, Failure> {
    let added = contexts.add(admin, |_| false)?.name;
    ui.note(&match contexts.current()? == Some(added.clone()) {
        true => format!("saved the context `{added}` as the current context; try nomad status"),
        false => format!(
            "saved the context `{added}`; try nomad -c {added} status, or switch to it with nomad context \
             use {added}"
        ),
    });
    contexts.path(&added)
}

/// Refuses to create a cluster at an address that an existing context uses for another cluster. The likely
/// cause is an unmounted data disk.
pub fn check_address(config: &ServeConfig, contexts: &Contexts) -> Result<(), Failure> {
    let is_new = config.start_mode == StartMode::Bootstrap && !config.data.join(member::FILE).exists();
    if !is_new || config.new_cluster || config.no_context {
        return Ok(());
    }
    let Some((name, known)) = contexts.find_by_endpoint(|endpoint| is_reachable_at(config, endpoint))? else {
        return Ok(());
    };
    let dir = config.data.display();
    Err(Failure::usage("refusing to create a new cluster at the address of an existing one")
        .because(format!(
            "the context `{name}` expects cluster {} at this address, but {dir} contains no node; is its \
             disk mounted?",
            known.cluster_id
        ))
        .hint(format!("mount or restore {dir} and retry, or add --new-cluster to create a new cluster")))
}

/// Whether a node with this configuration would be reachable at `endpoint`.
fn is_reachable_at(config: &ServeConfig, endpoint: &str) -> bool {
    let listen = config.listen;
    match (&config.advertise, endpoint.parse::<SocketAddr>()) {
        (Some(advertised), _) => endpoint == advertised,
        // The node listens on all local addresses. An address is local if it can be bound.
        (None, Ok(known)) if listen.ip().is_unspecified() => {
            known.port() == listen.port() && UdpSocket::bind((known.ip(), 0)).is_ok()
        }
        (None, known) => known == Ok(listen),
    }
}

/// Returns the administrator's context, if this node has just created the cluster.
fn admin_context(ready: &ReadyInfo) -> Option<Context> {
    let insecure = ready.insecure && ready.bootstrapped;
    if ready.admin.is_none() && !insecure {
        return None;
    }
    let context = Context {
        name: DEFAULT.to_owned(),
        cluster_id: ready.cluster_id.clone(),
        endpoints: vec![ready.quic.to_string()],
        insecure,
        ..Context::default()
    };
    Some(match &ready.admin {
        Some(identity) => session::with_identity(context, identity),
        None => context,
    })
}

#[cfg(test)]
mod tests {
    use nodenomad_node::run::server::{InitMode, Server, ServerOptions};

    use super::*;
    use crate::output::ui::ColorChoice;
    use crate::serve::options::Serve;

    #[test]
    fn new_cluster_at_a_known_address_needs_the_flag() {
        let folder = tempfile::tempdir().unwrap();
        let (contexts, data) = (Contexts::in_folder(folder.path().join("c")), folder.path().join("n1"));
        let known = Context {
            name: "prod".into(),
            cluster_id: "c0ffee".into(),
            endpoints: vec!["127.0.0.1:7300".into()],
            insecure: true,
            ..Context::default()
        };
        contexts.save(&known).unwrap();
        let serve = Serve { data: Some(data.clone()), bootstrap: true, ..Serve::default() };
        let check = |serve: &Serve| check_address(&serve.clone().resolve().unwrap(), &contexts);
        let failure = check(&serve).unwrap_err();
        assert!(
            failure.because[0].contains("c0ffee") && failure.hint.contains("--new-cluster"),
            "{failure:?}"
        );
        assert!(check(&Serve { new_cluster: true, ..serve.clone() }).is_ok());
        assert!(check(&Serve { listen: "127.0.0.1:7301".parse().ok(), ..serve.clone() }).is_ok());
        let everywhere = Serve { listen: "0.0.0.0:7300".parse().ok(), ..serve.clone() };
        let named = |name: &str| Serve { advertise: Some(name.into()), ..everywhere.clone() };
        assert!(check(&named("127.0.0.1:7300")).is_err() && check(&named("db:7300")).is_ok());
        let config = everywhere.resolve().unwrap();
        assert!(is_reachable_at(&config, "127.0.0.1:7300"));
        assert!(!is_reachable_at(&config, "127.0.0.1:7301") && !is_reachable_at(&config, "192.0.2.1:7300"));
        // An existing node does not create a new cluster.
        std::fs::create_dir(&data).unwrap();
        std::fs::write(data.join(member::FILE), "{}").unwrap();
        assert!(check(&serve).is_ok());
    }

    #[test]
    fn new_cluster_context_gets_an_unused_name() {
        let folder = tempfile::tempdir().unwrap();
        let contexts = Contexts::in_folder(folder.path().to_owned());
        let admin = |cluster: &str| Context {
            name: DEFAULT.into(),
            cluster_id: cluster.into(),
            endpoints: vec!["127.0.0.1:7300".into()],
            insecure: true,
            ..Context::default()
        };
        let ui = Ui::new(None, ColorChoice::Never, true, false);
        let added = ["old", "new"].map(|cluster| add(&ui, &contexts, admin(cluster)).unwrap());
        assert_eq!(added.map(|path| Context::read(&path).unwrap().cluster_id), ["old", "new"]);
        assert_eq!(contexts.get(DEFAULT).unwrap().cluster_id, "old");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn admin_context_is_stored_before_the_node_is_ready() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path();
        let options = ServerOptions {
            memory_bytes: None,
            data_dir: data.to_owned(),
            storage: Default::default(),
            start: InitMode::Bootstrap { split_at: Vec::new() },
            lan: false,
            listen: "127.0.0.1:0".parse().unwrap(),
            http_listen: None,
            advertise: None,
            zone: String::new(),
            weight: None,
            labels: Vec::new(),
            insecure: false,
            is_loopback_only: true,
            readiness: Default::default(),
        };
        let full = |_: &ReadyInfo, _| Err(io::ErrorKind::StorageFull.into());
        assert!(Server::start_and_persist(options.clone(), Box::new(full)).await.is_err());
        assert!(!data.join("node.json").exists());
        // Simulate a restart after a crash: the context that was not stored is created again.
        let again = tempfile::tempdir().unwrap();
        let (from, data) = (data.join("."), again.path());
        // Tasks of the first server still run in this process, so a file may disappear during the copy.
        let copy =
            |_| std::process::Command::new("cp").arg("-r").args([&from, data]).status().unwrap().success();
        assert!((0..100).any(copy));
        let server = Server::start_and_persist(
            ServerOptions { data_dir: data.to_owned(), ..options },
            Box::new(|ready, _| {
                assert!(!data.join("node.json").exists());
                store_admin_context(data, ready, false)
            }),
        );
        let server = server.await.unwrap();
        assert!(data.join("node.json").exists());
        let admin = Context::read(&admin_file(data)).unwrap();
        assert!(admin.key.is_some() && admin.cluster_id == server.ready_info().cluster_id);
        server.shutdown().await;
    }
}
