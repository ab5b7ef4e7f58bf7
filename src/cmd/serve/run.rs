//! Starts a node and runs it until it receives a signal.
//!
//! Guarantees: `node.json` is written and the ready line is printed only after the node is serving and the
//! administrator's context is on disk, unless the directory is encrypted. That context follows membership changes
//! within seconds. The configuration is resolved by `options`.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nodenomad_admin::tokens;
use nodenomad_client::private_file;
use nodenomad_gateway::Host;
use nodenomad_gateway::operator_certificate::OperatorCertificate;
use nodenomad_machine::disk::encrypted::WrappingKey;
use nodenomad_machine::disk::{is_newer_format, is_out_of_descriptors, is_out_of_space};
use nodenomad_machine::storage::{self, StorageOptions};
use nodenomad_machine::{member, process};
use nodenomad_model::metadata::locality::Locality;
use nodenomad_net::error_chain;
use nodenomad_net::rng::Rng;
use nodenomad_net::transport::Address;
use nodenomad_node::joining::formation::candidate::FormationError;
use nodenomad_node::liveness::incarnation::IncarnationError;
use nodenomad_node::meta::join::JoinError;
use nodenomad_node::readiness::Readiness;
use nodenomad_node::run::http::STARTING;
use nodenomad_node::run::running::NodeError;
use nodenomad_node::run::server::{
    InitMode, NodeHandle, ReadyInfo, Server, ServerOptions, StartError, StopReason,
};
use nodenomad_replication::replica::ReplicaError;
use nodenomad_services::{Services, shutdown_wait};
use nodenomad_wal::WalError;

use crate::cluster::context_file::{Context, Contexts};
use crate::cluster::data_dir;
use crate::cluster::global::Global;
use crate::cluster::session;
use crate::encryption::{serve_rotations, watch_key_file};
use crate::input::signals::Signals;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail, READ_ONLY_HINT};
use crate::output::log;
use crate::output::ui::Ui;
use crate::serve::options::{Serve, ServeConfig, StartMode};
use crate::serve::systemd::Notifier;
use crate::serve::{addresses, backups, contexts};

/// How often context files are compared with the current membership.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The number of open files and connections that a large node needs.
const OPEN_FILES_RECOMMENDED: u64 = 4096;

impl Serve {
    pub async fn run(self, global: &Global) -> CommandResult {
        use_small_pages();
        let ui = global.ui();
        let mut config = self.resolve()?;
        log::start(&ui, config.log_format, &config.log_level)?;
        addresses::complete(&mut config).await?;
        raise_file_limit();
        // Without a home directory there are no contexts to check.
        if let Ok(contexts) = Contexts::for_current_user() {
            contexts::check_address(&config, &contexts)?;
        }
        check_directory(&config)?;
        let certificate = operator_certificate(&config)?;
        let mut signals = Signals::stop()?;
        let readiness = Readiness::default();
        let starting = readiness.hold(STARTING);
        let notifier = Notifier::from_environment(&readiness);
        if notifier.is_some() {
            // Reload hooks send SIGHUP, and systemd does not restart a service that it ends. The handler is permanent.
            Signals::interrupt()?.and(&[rustix::process::Signal::HUP])?;
        }
        let (server, host) = tokio::select! {
            biased;
            // Nothing depends on a node that is not ready yet, so it can exit without a clean shutdown.
            _ = signals.next() => return Ok(Exit::Done),
            started = start(&config, certificate, readiness.clone()) => started?,
        };
        let redis = start_redis_gateway(&config, &server, &host).await?;
        super::otlp::start(server.handle());
        drop(starting);
        let contexts = announce(&ui, &config, &server, redis).await?;
        serve_until_signal(&server, &contexts, &mut signals).await?;
        let _stopping = readiness.hold("the node is stopping");
        stop(&server, &config, notifier, &mut signals).await
    }
}

/// Keeps serving for the configured delay and wait, and then shuts the node down.
async fn stop(
    server: &Server,
    config: &ServeConfig,
    notifier: Option<Notifier>,
    signals: &mut Signals,
) -> CommandResult {
    let node = server.handle();
    shutdown_wait::announce(&node, config.shutdown_wait);
    let keep_serving = async {
        if let Some(notifier) = notifier {
            notifier.stopping().await;
        }
        if !config.shutdown_delay.is_zero() {
            tracing::info!("serving for another {}", humantime::format_duration(config.shutdown_delay));
            tokio::time::sleep(config.shutdown_delay).await;
        }
        shutdown_wait::wait(&node, config.shutdown_wait, &Rng::system()).await;
    };
    tokio::select! {
        biased;
        _ = signals.next() => {
            if config.shutdown_wait.is_zero() {
                return Ok(interrupted());
            }
            tracing::warn!("received a second signal; ending the wait");
        }
        () = keep_serving => {}
        stopped = server.stopped() => {
            // A removed node is intact, and may still have to respond to the request for its removal.
            if !matches!(stopped, StopReason::Removed) {
                return Err(stop_failure(&stopped));
            }
        }
    }
    tokio::select! {
        biased;
        _ = signals.next() => Ok(interrupted()),
        () = server.shutdown() => Ok(Exit::Done),
    }
}

fn interrupted() -> Exit {
    tracing::warn!("received another signal; stopping immediately");
    Exit::Interrupted
}

/// Disables transparent huge pages. Each replica reserves several MiB for queues that are almost always
/// empty, and huge pages make all of that memory resident: 300 idle shards then use 650 MiB instead of 115.
fn use_small_pages() {
    // On a kernel without this option, the call has no effect.
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Raises the open file limit as far as allowed. Each shard uses several files, and each connection uses one.
fn raise_file_limit() {
    if let Some(most) = process::raise_open_file_limit().filter(|most| *most < OPEN_FILES_RECOMMENDED) {
        tracing::warn!(
            most,
            "the open file limit is low; raise it to {OPEN_FILES_RECOMMENDED} (ulimit -n, LimitNOFILE=)"
        );
    }
}

fn operator_certificate(config: &ServeConfig) -> Result<Option<Arc<OperatorCertificate>>, Failure> {
    let opened = config.tls.clone().map(|(certificate, key)| OperatorCertificate::open(certificate, key));
    opened.transpose().map_err(|error| {
        Failure::usage("cannot use the TLS certificate for the gateways")
            .caused_by(&error)
            .hint("pass a PEM certificate chain to --tls-cert, and its unencrypted PEM key to --tls-key")
    })
}

/// Starts the Redis gateway, if `--redis` was given, and returns its address.
async fn start_redis_gateway(
    config: &ServeConfig,
    server: &Server,
    host: &Host,
) -> Result<Option<SocketAddr>, Failure> {
    let Some(listen) = config.redis else {
        nodenomad_redis::start_executor(host);
        return Ok(None);
    };
    let options = nodenomad_redis::GatewayOptions {
        guest: config.redis_user.clone(),
        guest_uid: config.http_options.guest_uid,
        cluster_mode: config.redis_cluster,
        sentinel_name: config.redis_sentinel_name.clone(),
    };
    let opened = nodenomad_redis::open(listen, options, host).await;
    if let Err(error) = opened {
        server.shutdown().await;
        return Err(Failure::usage(format!("cannot start the Redis gateway at {listen}"))
            .caused_by(&error)
            .hint("use another address for --redis, or omit it"));
    }
    Ok(opened.ok())
}

/// Starts the node, its background services and its HTTP gateway, whose address `node.json` announces.
async fn start(
    config: &ServeConfig,
    certificate: Option<Arc<OperatorCertificate>>,
    readiness: Readiness,
) -> Result<(Server, Host), Failure> {
    let keys = unlock_keys(config).await?;
    let mut host = None;
    let before_ready = |ready: &ReadyInfo, node: NodeHandle| {
        contexts::store_admin_context(&config.data, ready, !keys.is_empty())?;
        nodenomad_services::start(node.clone(), Services::all(backups::opener(node.exec)), Rng::system());
        nodenomad_http::open(
            host.insert(Host::start(node, certificate, Rng::system())),
            config.http_options.clone(),
        );
        Ok(())
    };
    let started =
        Server::start_and_persist(server_options(config, &keys, readiness)?, Box::new(before_ready)).await;
    let server = started.map_err(|error| start_failure(config, &error))?;
    if let (Some(encryption), Some(source), Some(first)) =
        (server.encryption(), &config.key_source, keys.first())
    {
        let reports = server.handle().requests.reports.clone();
        let rotations =
            serve_rotations(config.data.clone(), encryption, source.clone(), first.clone(), reports.clone());
        server.handle().until_stopped(watch_key_file(config.data.clone(), source.clone(), reports));
        server.handle().until_stopped(rotations);
    }
    Ok((server, host.expect("a node that has started has run the callback")))
}

/// Reads the unlock keys, if a source is configured. A failure names the key that the directory needs.
async fn unlock_keys(config: &ServeConfig) -> Result<Vec<WrappingKey>, Failure> {
    let Some(source) = &config.key_source else { return Ok(Vec::new()) };
    source.read().await.map_err(|failure| match storage::read_key_file(&config.data) {
        Ok(Some(file)) => failure.because(format!("{} needs key {}", config.data.display(), file.unlock_key)),
        _ => failure,
    })
}

/// Returns when a stop signal arrives. Fails if the node stops by itself.
async fn serve_until_signal(
    server: &Server,
    contexts: &[PathBuf],
    signals: &mut Signals,
) -> Result<(), Failure> {
    let mut refresh = tokio::time::interval(REFRESH_INTERVAL);
    let mut members = Vec::new();
    loop {
        tokio::select! {
            biased;
            _ = signals.next() => {
                tracing::info!("received a stop signal");
                return Ok(());
            }
            stopped = server.stopped() => {
                if matches!(stopped, StopReason::Removed) {
                    // This node may be serving the request for its own removal, so let it respond first.
                    server.shutdown().await;
                }
                return Err(stop_failure(&stopped));
            }
            _ = refresh.tick() => {
                let now = server.members();
                if now != members {
                    for file in contexts {
                        if let Ok(context) = Context::read(file) {
                            session::refresh(file, &context, &session::member_endpoints(&now));
                        }
                    }
                    members = now;
                }
            }
        }
    }
}

fn stop_failure(stopped: &StopReason) -> Failure {
    let damaged = |cause: &str| {
        Failure::new(Exit::Damaged, "the node stopped unexpectedly")
            .because(cause)
            .hint("fix the disk and restart the node; if its files are damaged, keep them and see nomad recover --help")
    };
    match stopped {
        StopReason::Disk(cause) => damaged(cause),
        StopReason::Requested => damaged("a shutdown was requested"),
        StopReason::UnsupportedVersion(outgrown) => Failure::new(Exit::Usage, "this node needs a newer nomad")
            .because(outgrown.to_string())
            .hint(format!(
                "install a release that supports cluster version {} (see nomad version); no data is lost",
                outgrown.version
            )),
        StopReason::Outdated(why) => Failure::new(Exit::Damaged, "this node's data directory is an outdated copy")
            .because(why)
            .hint(
                "if the disks of all nodes were restored from snapshots, stop all nodes, and run nomad recover snapshots \
                 --data DIR for each (with Helm, the recovery Job with recovery.snapshots=true); \
                 to make a separate cluster of copied directories, run nomad recover apply BACKUP --data DIR (one --data \
                 for each), and nomad restore BACKUP in a new cluster; if this node runs nowhere else, keep this \
                 directory, run nomad node remove NODE, and then \
                 NODENOMAD_TOKEN=T nomad serve --data AN_EMPTY_DIR --join HOST:PORT",
            ),
        StopReason::Revoked => Failure::new(Exit::Forbidden, "this node's certificate was revoked")
            .because("the other members no longer accept its key")
            .hint("nomad node remove NODE --force, then NODENOMAD_TOKEN=T nomad serve --data AN_EMPTY_DIR --join HOST:PORT"),
        StopReason::Removed => Failure::new(Exit::Forbidden, "this node was removed from the cluster")
            .because("its data is on other nodes, and its directory is no longer needed")
            .hint("to add this machine again: NODENOMAD_TOKEN=T nomad serve --data AN_EMPTY_DIR --join HOST:PORT"),
    }
}

/// Prints the ready line and the join command, and saves the context. Returns the context files to keep up to
/// date.
async fn announce(
    ui: &Ui,
    config: &ServeConfig,
    server: &Server,
    redis: Option<SocketAddr>,
) -> Result<Vec<PathBuf>, Failure> {
    let ready = server.ready_info();
    let (quic, http) = (ready.quic.to_string(), ready.http.to_string());
    let (node, cluster_id) = (ready.node, ready.cluster_id.clone());
    let mut line = format!("ready: node {node} quic={quic} http={http} cluster={cluster_id}");
    // The caller cannot know a port that the system chose.
    if let Some(redis) = redis.filter(|redis| Some(*redis) != config.redis) {
        line += &format!(" redis={redis}");
    }
    if config.insecure {
        ui.warn("this cluster is insecure: any client that can connect can read and write all data");
    }
    ui.line(&line)?;
    // Founders that share a secret need no token.
    if ready.bootstrapped && config.start_mode == StartMode::Bootstrap && !ui.is_quiet() {
        print_join_command(ui, config, server).await?;
    }
    let own = if config.no_context { None } else { contexts::add_to_user_contexts(ui, ready) };
    if own.is_none() && ready.admin.is_some() && config.key_source.is_some() {
        ui.note(contexts::HOW_TO_GET_A_CONTEXT);
    }
    let admin_file = Some(contexts::admin_file(&config.data)).filter(|file| file.exists());
    Ok(own.into_iter().chain(admin_file).collect())
}

/// A token admits a node that reads all data, so only a terminal gets one. Any other output may be a log.
async fn print_join_command(ui: &Ui, config: &ServeConfig, server: &Server) -> Result<(), Failure> {
    let quic = &server.ready_info().quic;
    let token = if ui.stdout_is_terminal() { server.first_token().await.ok() } else { None };
    let members = if config.lan { "--peers lan".to_owned() } else { format!("--join {quic}") };
    ui.line(match token {
        Some(_) => "on the next machine:",
        None => "on the next machine, with a token from nomad token new:",
    })?;
    ui.line(&format!("  {}", tokens::join_command(token.as_deref().unwrap_or("TOKEN"), &members)))?;
    if quic.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback()) {
        ui.note(&format!(
            "only this machine can reach {quic}; to join a node here, add --listen with a free port"
        ));
    }
    Ok(())
}

/// Rejects a new data directory if the options do not say how to create or join a cluster.
fn check_directory(config: &ServeConfig) -> Result<(), Failure> {
    let dir = config.data.display();
    if let StartMode::Join { token, .. } = &config.start_mode
        && token.is_empty()
        && !config.data.join(member::FILE).exists()
    {
        return Err(Failure::usage("a token is needed to join")
            .because(format!("{dir} does not belong to a cluster yet"))
            .hint("nomad token new, on a machine with an administrator's context"));
    }
    private_file::make_folder(&config.data).or_fail(|| format!("cannot use {dir}"))?;
    let mut entries = std::fs::read_dir(&config.data).or_fail(|| format!("cannot use {dir}"))?;
    if config.start_mode == StartMode::Resume && entries.next().is_none() {
        if config.lan {
            return Err(Failure::usage("--peers lan needs a token or a secret to join a cluster")
                .because(format!("{dir} does not belong to a cluster yet"))
                .hint(
                    "add --bootstrap on the first machine, and NODENOMAD_TOKEN or --secret-file F on the others",
                ));
        }
        return Err(Failure::usage(format!("there is no node in {dir}"))
            .because("the directory is empty, and neither --bootstrap nor --join was given")
            .hint(format!(
                "nomad serve --data {dir} --bootstrap, or with --join HOST:PORT and NODENOMAD_TOKEN"
            )));
    }
    Ok(())
}

fn server_options(
    config: &ServeConfig,
    keys: &[WrappingKey],
    readiness: Readiness,
) -> Result<ServerOptions, Failure> {
    Ok(ServerOptions {
        data_dir: config.data.clone(),
        storage: StorageOptions { wal_dir: config.wal_dir.clone(), keys: keys.to_vec() },
        start: match &config.start_mode {
            StartMode::Resume => InitMode::Resume,
            StartMode::Peers(peers) => InitMode::Peers(peers.open(config.new_cluster, &config.split_at)?),
            StartMode::Bootstrap => InitMode::Bootstrap { split_at: config.split_at.clone() },
            StartMode::Join { members, token } => InitMode::Join {
                addresses: members.iter().cloned().map(Address).collect(),
                token: token.clone(),
            },
        },
        lan: config.lan,
        listen: config.listen,
        http_listen: Some(config.http),
        advertise: config.advertise.clone(),
        zone: Locality { region: &config.region, zone: &config.zone }.to_string(),
        weight: config.weight,
        labels: config.labels.clone(),
        insecure: config.insecure,
        is_loopback_only: [config.listen, config.http]
            .iter()
            .chain(&config.redis)
            .all(|it| it.ip().is_loopback()),
        memory_bytes: config.memory_bytes,
        readiness,
    })
}

fn start_failure(config: &ServeConfig, error: &StartError) -> Failure {
    match error {
        StartError::Stopped(stopped) => return stop_failure(stopped),
        StartError::Storage(refused) => {
            return data_dir::refusal(format!("cannot start the node in {}", config.data.display()), refused);
        }
        StartError::Node(NodeError::Incarnation(IncarnationError::Outdated(why))) => {
            return stop_failure(&StopReason::Outdated(why.clone()));
        }
        _ => {}
    }
    let (exit, hint) = classify(error);
    Failure::new(exit, format!("cannot start the node in {}", config.data.display()))
        .caused_by(error)
        .hint(hint)
}

/// Returns the exit code and the hint for a failed start.
fn classify(error: &StartError) -> (Exit, &'static str) {
    const RETRY: &str = "fix the cause above and retry";
    const DAMAGED: &str =
        "keep the directory, and rejoin with an empty one; the other replicas have the data";
    const LOST: &str = "keep the directory, because no other node has the lost data; nomad recover plan --data DIR shows what remains";
    const FULL: &str = "free some disk space and retry; no data is lost";
    const FILES: &str = "raise the open file limit (ulimit -n 65536, or LimitNOFILE= in the systemd unit) and retry; no \
         data is lost";
    const NEWER: &str =
        "run the newer release that last used this directory; no data is lost, and nothing was changed";
    if has_io_cause(error, is_out_of_space) {
        return (Exit::Unreachable, FULL);
    }
    if has_io_cause(error, is_out_of_descriptors) {
        return (Exit::Unreachable, FILES);
    }
    if has_io_cause(error, is_newer_format) {
        return (Exit::Usage, NEWER);
    }
    if has_io_cause(error, |error| error.kind() == io::ErrorKind::ReadOnlyFilesystem) {
        return (Exit::Usage, READ_ONLY_HINT);
    }
    match error {
        StartError::NotInitialised { .. } => {
            (Exit::Usage, "rerun with --bootstrap, or with --join and NODENOMAD_TOKEN")
        }
        StartError::Directory { source, .. } => match source.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof | io::ErrorKind::NotFound => {
                (Exit::Damaged, DAMAGED)
            }
            io::ErrorKind::PermissionDenied => {
                (Exit::Forbidden, "rerun as a user with access to the directory")
            }
            io::ErrorKind::ResourceBusy => {
                (Exit::Usage, "stop the other process that uses the directory, or use another --data")
            }
            _ => (Exit::Usage, "check that --data is a directory on a working disk"),
        },
        StartError::Storage(_) => (Exit::Usage, RETRY),
        StartError::Token(_) => {
            (Exit::Usage, "pass the complete token, as printed by nomad token new -o raw")
        }
        StartError::Identity(_) => (Exit::Damaged, DAMAGED),
        StartError::Listen { .. } => {
            (Exit::Usage, "use another --listen or --http address (port 0 picks a free port)")
        }
        StartError::Join(JoinError::Refused(_)) => (
            Exit::Forbidden,
            "fix the cause above and retry; only an invalid or expired token needs a new one (nomad token new)",
        ),
        StartError::Join(JoinError::OldCluster { .. }) => {
            (Exit::Usage, "upgrade the cluster to this release, and retry with the same directory and token")
        }
        StartError::Join(JoinError::WrongCluster { .. }) => (
            Exit::Forbidden,
            "use a token from that cluster (nomad token new), or --join the cluster that issued this token",
        ),
        StartError::Join(JoinError::Unreachable { .. }) => {
            (Exit::Unreachable, "pass the addresses of running nodes to --join")
        }
        StartError::Lan(_) => (Exit::Usage, "list the nodes instead: --peers a:7300,b:7300,c:7300"),
        StartError::Formation(FormationError::OtherCluster { .. }) => {
            (Exit::Usage, "mount the data directory of that cluster, or correct --cluster")
        }
        StartError::Formation(_) => (Exit::Damaged, DAMAGED),
        StartError::InsecureAddress { .. } => (Exit::Usage, "rerun with --listen 127.0.0.1:7300"),
        StartError::OtherSecurity { is_insecure: true } => (
            Exit::Usage,
            "rerun on loopback addresses, or restore a backup into a new cluster without --insecure",
        ),
        StartError::OtherSecurity { is_insecure: false } => (Exit::Usage, "rerun without --insecure"),
        StartError::EarlierRelease { .. } => (
            Exit::Usage,
            "stop all nodes, then start all with this release; or first upgrade node by node to 0.5.0, and run its nomad \
             upgrade finish",
        ),
        StartError::Node(NodeError::Bootstrap(_)) => (Exit::Unreachable, RETRY),
        StartError::Node(NodeError::Wal(WalError::Lost(_))) => (Exit::Damaged, LOST),
        StartError::Node(NodeError::Replica(ReplicaError::SoleVoterDamaged { .. })) => (Exit::Damaged, LOST),
        StartError::Node(_) => (Exit::Damaged, DAMAGED),
        StartError::FirstUser(_) | StartError::Stopped(_) => (Exit::Unreachable, RETRY),
    }
}

/// Whether any I/O error in the chain of causes matches `predicate`.
fn has_io_cause(error: &StartError, predicate: fn(&io::Error) -> bool) -> bool {
    error_chain::causes(error).filter_map(|error| error.downcast_ref::<io::Error>()).any(predicate)
}

#[cfg(test)]
mod tests {
    use nodenomad_machine::disk::newer_format_error;
    use nodenomad_store::StoreError;

    use super::*;

    #[test]
    fn empty_directory_needs_bootstrap_or_join() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path().join("new");
        let serve = Serve { data: Some(data.clone()), ..Serve::default() };
        let failure = check_directory(&serve.clone().resolve().unwrap()).unwrap_err();
        assert_eq!(failure.exit, Exit::Usage);
        std::fs::write(data.join("something"), "").unwrap();
        assert!(check_directory(&serve.resolve().unwrap()).is_ok());
    }

    #[test]
    fn only_an_existing_member_can_join_without_a_token() {
        let data = tempfile::tempdir().unwrap();
        let join = vec!["10.0.0.1:7300".to_owned()];
        let serve = Serve { data: Some(data.path().to_owned()), join, ..Serve::default() };
        let failure = check_directory(&serve.clone().resolve().unwrap()).unwrap_err();
        assert!(failure.exit == Exit::Usage && failure.hint.contains("nomad token new"), "{failure:?}");
        std::fs::write(data.path().join(member::FILE), "").unwrap();
        assert!(check_directory(&serve.resolve().unwrap()).is_ok());
    }

    #[test]
    fn full_disk_at_startup_is_not_reported_as_damage() {
        let failed =
            |kind: io::ErrorKind| StartError::Node(NodeError::Wal(WalError::from(io::Error::from(kind))));
        let (exit, hint) = classify(&failed(io::ErrorKind::StorageFull));
        assert!(exit == Exit::Unreachable && hint.contains("disk space"), "{hint}");
        assert_eq!(classify(&failed(io::ErrorKind::InvalidData)).0, Exit::Damaged);
    }

    #[test]
    fn read_only_directory_gets_a_hint_for_systemd() {
        let config = Serve { data: Some("/d".into()), ..Serve::default() }.resolve().unwrap();
        let read_only = || io::Error::from_raw_os_error(libc::EROFS);
        let directory = |source| StartError::Directory { dir: "/d".into(), source };
        let log = storage::StorageError::LogDir { dir: "/w".into(), source: read_only() };
        for failure in [
            Failure::from_io("cannot create the directory".to_owned(), &read_only()),
            start_failure(&config, &directory(read_only())),
            start_failure(&config, &StartError::Storage(log)),
        ] {
            assert!(failure.exit == Exit::Usage && failure.hint.contains("ReadWritePaths"), "{failure:?}");
        }
        let blames_a_process =
            |kind: io::ErrorKind| classify(&directory(kind.into())).1.contains("other process");
        assert!(blames_a_process(io::ErrorKind::ResourceBusy) && !blames_a_process(io::ErrorKind::Other));
    }

    #[test]
    fn file_limit_is_not_reported_as_damage() {
        for code in [libc::EMFILE, libc::ENFILE] {
            let failed = || std::io::Error::from_raw_os_error(code);
            let log = StartError::Node(NodeError::Wal(WalError::from(failed())));
            let shard = StartError::Node(NodeError::Replica(StoreError::Failed(failed().into()).into()));
            for (exit, hint) in [log, shard].iter().map(classify) {
                assert!(exit == Exit::Unreachable && hint.contains("LimitNOFILE"), "{hint}");
            }
        }
    }

    #[test]
    fn files_from_a_newer_release_are_not_reported_as_damage() {
        let log = StartError::Node(NodeError::Wal(WalError::from(newer_format_error())));
        let shard =
            StartError::Node(NodeError::Replica(StoreError::Failed(newer_format_error().into()).into()));
        for (exit, hint) in [log, shard].iter().map(classify) {
            assert!(exit == Exit::Usage && hint.contains("newer release that last used"), "{hint}");
        }
    }
}
