//! Runs a node until it is told to stop.
//!
//! Promises: `node.json` is written and the ready line printed only once the node serves and the
//! administrator's context is on the disk, which follows the members within seconds. Does not: decide (see
//! `options`).

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::context_file::{Context, Contexts};
use crate::exit::Exit;
use crate::fail::{Answer, Failure, OrFail};
use crate::global::Global;
use crate::serve::options::{Beginning, Decided, Serve, only_address};
use crate::serve::{backups, contexts, interfaces};
use crate::ui::Ui;
use crate::{log, private_file, session};
use nodenomad_gateway::Host;
use nodenomad_gateway::operator_certificate::OperatorCertificate;
use nodenomad_net::chance::Chance;
use nodenomad_net::transport::Address;
use nodenomad_node::disk::{is_newer, lacks_files, lacks_room};
use nodenomad_node::life::LifeError;
use nodenomad_node::member;
use nodenomad_node::meta::join::JoinError;
use nodenomad_node::process;
use nodenomad_node::replica::ReplicaError;
use nodenomad_node::running::NodeError;
use nodenomad_node::server::{ReadyInfo, Server, ServerOptions, Start, StartError, Stopped};
use nodenomad_node::wal::WalError;

/// How often contexts are compared with the members.
const REFRESH_EVERY: Duration = Duration::from_secs(1);
/// Files and connections that a large node has open.
const FILES_WANTED: u64 = 4096;

impl Serve {
    pub async fn run(self, global: &Global) -> Answer {
        use_small_pages();
        let ui = global.ui();
        let mut decided = self.decide()?;
        if decided.listen.ip().is_unspecified() && decided.advertise.is_none() {
            decided.advertise = Some(own_address(decided.listen)?);
        }
        log::start(&ui, decided.log_format, &decided.log_level)?;
        allow_many_files();
        // Without a home there are no contexts.
        if let Ok(contexts) = Contexts::of_user() {
            contexts::check_address(&decided, &contexts)?;
        }
        check_directory(&decided)?;
        let certificate = operator_certificate(&decided)?;
        let mut signals = Signals::listen()?;
        let server = tokio::select! {
            biased;
            // Nobody relies on a node that was not ready: it may end as in a power cut.
            () = signals.next() => return Ok(Exit::Done),
            started = start(&decided) => started?,
        };
        open_redis(&decided, &server, &Host::start(server.handle(), certificate, Chance::system())).await?;
        backups::make(&server);
        let ready = server.ready_info();
        let contexts = announce(&ui, &decided, ready)?;
        serve_until_told(&server, &contexts, &mut signals).await?;
        tokio::select! {
            biased;
            () = signals.next() => {
                tracing::warn!("told to stop twice: stopping at once");
                Ok(Exit::Interrupted)
            }
            () = server.shutdown() => Ok(Exit::Done),
        }
    }
}

/// Where others reach a node that listens on all addresses of this machine.
fn own_address(listen: SocketAddr) -> Result<String, Failure> {
    let found = interfaces::reachable(listen.ip()).map_err(|error| {
        Failure::usage("cannot see which addresses this machine has")
            .caused_by(&error)
            .cure("the same with --advertise HOST:PORT")
    })?;
    only_address(listen, &found)
}

/// Has the kernel give this process the memory it touches and no more. Each replica reserves some MiB for
/// queues that are empty nearly always; in huge pages all of that is resident: 300 idle shards take 650 MiB
/// instead of 115.
fn use_small_pages() {
    // Safe: no memory is handed over. Where the kernel does not know it, things stay as they are.
    #[cfg(target_os = "linux")]
    unsafe {
        libc::prctl(libc::PR_SET_THP_DISABLE, 1, 0, 0, 0)
    };
}

/// Has this process open as many files as it may: each shard has some, each connection one.
fn allow_many_files() {
    if let Some(most) = process::allow_many_files().filter(|most| *most < FILES_WANTED) {
        tracing::warn!(
            most,
            "few files may be open here: raise the limit to {FILES_WANTED} (ulimit -n, LimitNOFILE=)"
        );
    }
}

fn operator_certificate(decided: &Decided) -> Result<Option<Arc<OperatorCertificate>>, Failure> {
    let opened = decided.tls.clone().map(|(certificate, key)| OperatorCertificate::open(certificate, key));
    opened.transpose().map_err(|error| {
        Failure::usage("cannot use the TLS certificate for the gateways").caused_by(&error).cure(
            "the same with a PEM certificate chain in --tls-cert, and its unencrypted PEM key in --tls-key",
        )
    })
}

/// Opens the Redis door, if it was asked for.
async fn open_redis(decided: &Decided, server: &Server, host: &Host) -> Result<(), Failure> {
    let Some(listen) = decided.redis else { return Ok(()) };
    let opened = nodenomad_redis::open(listen, decided.redis_user.clone(), host).await;
    if let Err(error) = opened {
        server.shutdown().await;
        return Err(Failure::usage(format!("cannot open the Redis door at {listen}"))
            .caused_by(&error)
            .cure("the same with another --redis, or without"));
    }
    Ok(())
}

async fn start(decided: &Decided) -> Result<Server, Failure> {
    let keep = |ready: &ReadyInfo| contexts::keep(&decided.data, ready);
    Server::start_keeping(server_options(decided), keep).await.map_err(|error| not_started(decided, &error))
}

/// Returns when told to stop; fails if the node stops by itself.
async fn serve_until_told(
    server: &Server,
    contexts: &[PathBuf],
    signals: &mut Signals,
) -> Result<(), Failure> {
    let mut refresh = tokio::time::interval(REFRESH_EVERY);
    let mut members = Vec::new();
    loop {
        tokio::select! {
            biased;
            () = signals.next() => {
                tracing::info!("told to stop: handing leadership over");
                return Ok(());
            }
            stopped = server.stopped() => {
                if matches!(stopped, Stopped::Removed) {
                    // Perhaps it was asked itself to see to its removal: that is answered first.
                    server.shutdown().await;
                }
                return Err(stopped_by_itself(&stopped));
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

fn stopped_by_itself(stopped: &Stopped) -> Failure {
    let damaged = |cause: &str| {
        Failure::new(Exit::Damaged, "the node stopped by itself")
            .because(cause)
            .cure("the same again once the disk is well; what was acknowledged is on it")
    };
    match stopped {
        Stopped::Disk(cause) => damaged(cause),
        Stopped::Asked => damaged("it was asked to"),
        Stopped::Outgrown(outgrown) => Failure::new(Exit::Usage, "this node needs a newer nomad")
            .because(outgrown.to_string())
            .cure(format!(
                "a nomad that supports version {} (nomad version says); nothing is lost",
                outgrown.version
            )),
        Stopped::Outdated(why) => Failure::new(Exit::Damaged, "this node's disk is not the newest there is of it")
            .because(why)
            .cure(
                "if a copy runs elsewhere, leave it at that; else keep this directory, nomad node remove NODE, and \
                 nomad serve --data AN_EMPTY_DIR --join HOST:PORT --token T",
            ),
        Stopped::Revoked => Failure::new(Exit::Forbidden, "this node's certificate was revoked")
            .because("the other members no longer accept its key")
            .cure("nomad node remove NODE --force, then nomad serve --data AN_EMPTY_DIR --join HOST:PORT --token T"),
        Stopped::Removed => Failure::new(Exit::Forbidden, "this node was removed from the cluster")
            .because("what it held is on other nodes, and nobody needs its directory any more")
            .cure("nomad serve --data AN_EMPTY_DIR --join HOST:PORT --token T, to have this machine back"),
    }
}

/// Writes and prints what others need. Returns the context files to keep fresh.
fn announce(ui: &Ui, decided: &Decided, ready: &ReadyInfo) -> Result<Vec<PathBuf>, Failure> {
    let (quic, http) = (ready.quic.to_string(), ready.http.to_string());
    let (node, cluster_id) = (ready.node, ready.cluster_id.clone());
    let line = format!("ready: node {node} quic={quic} http={http} cluster={cluster_id}");
    if decided.insecure {
        ui.warn("this cluster is insecure: whoever reaches it may read and write everything");
    }
    ui.line(&line)?;
    match &ready.join_token {
        Some(token) if !ui.is_quiet() => {
            ui.line("on the next machine:")?;
            ui.line(&format!("  nomad serve --data DIR --join {} --token {token}", ready.quic))?;
        }
        _ => {}
    }
    let own = if decided.no_context { None } else { contexts::remember(ui, ready) };
    let admin_file = Some(contexts::admin_file(&decided.data)).filter(|file| file.exists());
    Ok(own.into_iter().chain(admin_file).collect())
}

/// A directory that was never used, and not enough that says how to begin.
fn check_directory(decided: &Decided) -> Result<(), Failure> {
    let dir = decided.data.display();
    if let Beginning::Join { token, .. } = &decided.beginning
        && token.is_empty()
        && !decided.data.join(member::FILE).exists()
    {
        return Err(Failure::usage("a token is needed to join")
            .because(format!("{dir} does not belong to a cluster yet"))
            .cure("nomad token new, on a machine with an administrator's context"));
    }
    private_file::make_folder(&decided.data).or_fail(|| format!("cannot use {dir}"))?;
    let mut entries = std::fs::read_dir(&decided.data).or_fail(|| format!("cannot use {dir}"))?;
    if decided.beginning == Beginning::Resume && entries.next().is_none() {
        return Err(Failure::usage(format!("there is no node in {dir}"))
            .because("the directory is empty, and nothing says whether to make a cluster or to join one")
            .cure(format!("nomad serve --data {dir} --bootstrap, or with --join HOST:PORT --token T")));
    }
    Ok(())
}

fn server_options(decided: &Decided) -> ServerOptions {
    ServerOptions {
        data_dir: decided.data.clone(),
        start: match &decided.beginning {
            Beginning::Resume => Start::Resume,
            Beginning::Bootstrap => Start::Bootstrap { split_at: decided.split_at.clone() },
            Beginning::Join { members, token } => Start::Join {
                addresses: members.iter().cloned().map(Address).collect(),
                token: token.clone(),
            },
        },
        listen: decided.listen,
        http_listen: Some(decided.http),
        advertise: decided.advertise.clone(),
        zone: decided.zone.clone(),
        weight: decided.weight,
        insecure: decided.insecure,
        memory_bytes: decided.memory_bytes,
    }
}

fn not_started(decided: &Decided, error: &StartError) -> Failure {
    match error {
        StartError::Stopped(stopped) => return stopped_by_itself(stopped),
        StartError::Node(NodeError::Life(LifeError::Ended(why))) => {
            return stopped_by_itself(&Stopped::Outdated(why.clone()));
        }
        _ => {}
    }
    let (exit, cure) = meaning(error);
    Failure::new(exit, format!("cannot start the node in {}", decided.data.display()))
        .caused_by(error)
        .cure(cure)
}

/// What a failed start means to a script, and what to type now.
fn meaning(error: &StartError) -> (Exit, &'static str) {
    const AGAIN: &str = "the same once the cause above is gone";
    const DAMAGED: &str =
        "keep the directory; the other replicas have the data: join again with an empty one";
    const LOST: &str =
        "nomad debug shard DIR shows what is left; keep the directory, no other node has what it lost";
    const FULL: &str = "the same once there is room on its disk; nothing is lost";
    const FILES: &str = "the same where it may open more files (ulimit -n 65536, or LimitNOFILE= of its unit); nothing is lost";
    const NEWER: &str = "the nomad that ran here last; nothing is lost, and nothing was changed";
    if comes_from(error, lacks_room) {
        return (Exit::Unreachable, FULL);
    }
    if comes_from(error, lacks_files) {
        return (Exit::Unreachable, FILES);
    }
    if comes_from(error, is_newer) {
        return (Exit::Usage, NEWER);
    }
    match error {
        StartError::NotInitialised { .. } => {
            (Exit::Usage, "the same with --bootstrap, or with --join and --token")
        }
        StartError::Directory { source, .. } => match source.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof | io::ErrorKind::NotFound => {
                (Exit::Damaged, DAMAGED)
            }
            io::ErrorKind::PermissionDenied => (Exit::Forbidden, "the same as a user who may use it"),
            _ => (Exit::Usage, "the same once no other process uses it, or with another --data"),
        },
        StartError::Token(_) => (Exit::Usage, "the whole token, as nomad token new -o raw prints it"),
        StartError::Identity(_) => (Exit::Damaged, DAMAGED),
        StartError::Listen { .. } => {
            (Exit::Usage, "the same with another --listen or --http (port 0 picks a free one)")
        }
        StartError::Join(JoinError::Refused(_)) => {
            (Exit::Forbidden, "the same with a fresh token (nomad token new)")
        }
        StartError::Join(JoinError::Foreign { .. }) => (
            Exit::Forbidden,
            "the same with a token of that cluster (nomad token new), or --join of the token's",
        ),
        StartError::Join(JoinError::Unreachable { .. }) => {
            (Exit::Unreachable, "the same with --join naming members that run")
        }
        StartError::InsecureAddress { .. } => (Exit::Usage, "the same with --listen 127.0.0.1:7300"),
        StartError::Node(NodeError::Bootstrap(_)) => (Exit::Unreachable, AGAIN),
        StartError::Node(NodeError::Wal(WalError::Lost(_))) => (Exit::Damaged, LOST),
        StartError::Node(NodeError::Replica(ReplicaError::Sole { .. })) => (Exit::Damaged, LOST),
        StartError::Node(_) => (Exit::Damaged, DAMAGED),
        StartError::FirstUser(_) | StartError::FirstToken(_) | StartError::Stopped(_) => {
            (Exit::Unreachable, AGAIN)
        }
    }
}

/// True if what it comes from is such an error of the disk.
fn comes_from(error: &StartError, is_such: fn(&io::Error) -> bool) -> bool {
    let chain = std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source());
    let mut causes = chain.filter_map(|error| error.downcast_ref::<io::Error>());
    causes.any(is_such)
}

/// SIGINT and SIGTERM.
struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    fn listen() -> Result<Signals, Failure> {
        let what = || "cannot listen for signals".to_owned();
        let interrupt = signal(SignalKind::interrupt()).or_fail(what)?;
        Ok(Signals { interrupt, terminate: signal(SignalKind::terminate()).or_fail(what)? })
    }

    /// Returns when one arrives.
    async fn next(&mut self) {
        tokio::select! {
            biased;
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_node::disk::newer;
    use nodenomad_node::store::StoreError;

    #[test]
    fn an_empty_directory_needs_a_beginning() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path().join("new");
        let serve = Serve { data: Some(data.clone()), ..Serve::default() };
        let failure = check_directory(&serve.clone().decide().unwrap()).unwrap_err();
        assert_eq!(failure.exit, Exit::Usage);
        std::fs::write(data.join("something"), "").unwrap();
        assert!(check_directory(&serve.decide().unwrap()).is_ok());
    }

    #[test]
    fn only_a_member_needs_no_token_to_look_for_the_others() {
        let data = tempfile::tempdir().unwrap();
        let join = vec!["10.0.0.1:7300".to_owned()];
        let serve = Serve { data: Some(data.path().to_owned()), join, ..Serve::default() };
        let failure = check_directory(&serve.clone().decide().unwrap()).unwrap_err();
        assert!(failure.exit == Exit::Usage && failure.cure.contains("nomad token new"), "{failure:?}");
        std::fs::write(data.path().join(member::FILE), "").unwrap();
        assert!(check_directory(&serve.decide().unwrap()).is_ok());
    }

    #[test]
    fn a_start_without_room_is_no_damage() {
        let failed =
            |kind: io::ErrorKind| StartError::Node(NodeError::Wal(WalError::from(io::Error::from(kind))));
        let (exit, cure) = meaning(&failed(io::ErrorKind::StorageFull));
        assert!(exit == Exit::Unreachable && cure.contains("room"), "{cure}");
        assert_eq!(meaning(&failed(io::ErrorKind::InvalidData)).0, Exit::Damaged);
    }

    #[test]
    fn too_few_files_are_no_damage() {
        for code in [libc::EMFILE, libc::ENFILE] {
            let failed = || std::io::Error::from_raw_os_error(code);
            let log = StartError::Node(NodeError::Wal(WalError::from(failed())));
            let shard = StartError::Node(NodeError::Replica(StoreError::Failed(failed().into()).into()));
            for (exit, cure) in [log, shard].iter().map(meaning) {
                assert!(exit == Exit::Unreachable && cure.contains("LimitNOFILE"), "{cure}");
            }
        }
    }

    #[test]
    fn files_of_a_newer_program_are_no_damage() {
        let log = StartError::Node(NodeError::Wal(WalError::from(newer())));
        let shard = StartError::Node(NodeError::Replica(StoreError::Failed(newer().into()).into()));
        for (exit, cure) in [log, shard].iter().map(meaning) {
            assert!(exit == Exit::Usage && cure.contains("ran here last"), "{cure}");
        }
    }
}
