//! Certificate renewal in clusters of real processes, with certificates that are valid for a few seconds.
//!
//! Nodes and clients renew their certificates, even if they were offline while the certificates expired. A
//! revoked or time-limited certificate cannot be renewed.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use crate::support::writers::{Writers, verify};
use crate::support::{Cluster, NOMAD};
use nodenomad_client::pubsub::Channels;
use nodenomad_client::{Client, Context};
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::{Identity, NodeKey, Validity};
use nodenomad_net::renewal::{self, RenewalError};
use nodenomad_net::transport::Address;
use nodenomad_net::transport::quic::{QuicTransport, Security};
use nodenomad_net::wire::{
    AccessReply, AccessRequest, CertificateIssue, CredentialRevoke, UserAdd, access_request, admin_request,
    credential_revoke::Whose,
};

/// The certificate lifetime in these tests. If a renewal is late by a third of it, the holder is briefly
/// refused.
const LIFETIME: Duration = Duration::from_secs(12);
/// The longest allowed pause in writes while certificates are renewed and a node restarts.
const GAP_MAX: Duration = Duration::from_secs(8);
/// The metric that reports when a node's certificate expires.
const EXPIRY_METRIC: &str = "nodenomad_certificate_end_time_seconds ";

async fn start_with_short_lifetime(nodes: usize) -> (Cluster, Client) {
    let lifetime = format!("{}s", LIFETIME.as_secs());
    let mut cluster = Cluster::new(nodes);
    cluster.start_all_with_settings(
        "",
        &[("member_certificate_ms", &lifetime), ("client_certificate_ms", &lifetime)],
    );
    let admin = cluster.client().await;
    if nodes > 1 {
        cluster.wait_until_replicated(&admin, nodes).await;
    }
    // The first node's certificate was issued before the lifetime was set, so wait for its renewal.
    let expires_soon = |end_s: f64| end_s * 1000.0 <= (now_ms() + LIFETIME.as_millis() as u64) as f64;
    cluster.wait_for_metric(EXPIRY_METRIC, expires_soon, 2 * LIFETIME).await;
    (cluster, admin)
}

async fn access(admin: &Client, body: access_request::Body) -> AccessReply {
    let request = admin_request::Body::Access(AccessRequest { body: Some(body) });
    admin.admin(request).await.unwrap().access.unwrap()
}

/// Adds a user with read and write permissions, and returns the user's identity and context file. The
/// certificate cannot be renewed beyond `ttl`; zero means no limit.
async fn add_user(cluster: &Cluster, admin: &Client, name: &str, ttl: Duration) -> (Identity, PathBuf) {
    let (name, roles) = (name.to_owned(), vec!["reader".to_owned(), "writer".to_owned()]);
    access(admin, access_request::Body::UserAdd(UserAdd { name: name.clone(), roles })).await;
    let (key, ttl_ms) = (NodeKey::generate().unwrap(), ttl.as_millis() as u64);
    let issue = CertificateIssue { user: name.clone(), csr_der: key.csr_der.into(), ttl_ms };
    let issued = access(admin, access_request::Body::CertificateIssue(issue)).await;
    let (ca_der, cert_der) = (issued.ca_der.to_vec(), issued.certificate_der.to_vec());
    let identity = Identity { ca_der, cert_der, key_der: key.key_der };
    let file = cluster.dir().join(name).with_extension("toml");
    let context = Context::read(&cluster.context()).unwrap_or_else(|failure| panic!("{failure:?}"));
    context.with_identity(&identity).write(&file).unwrap_or_else(|failure| panic!("{failure:?}"));
    (identity, file)
}

/// Renames `new` over the context file of `client`, and waits until the client presents its certificate.
async fn replace_and_wait(file: &Path, new: &Path, client: &Client) {
    let until_ms = expiry_ms(new);
    std::fs::rename(new, file).unwrap();
    let switched = async {
        while client.certificate().unwrap().until_ms != until_ms {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), switched).await.expect("the client follows its file");
}

/// Runs a command with this context file, and returns its exit code and stderr.
fn nomad(file: &Path, args: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(NOMAD).args(args).arg("-c").arg(file).stdin(Stdio::null()).output().unwrap();
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[track_caller]
fn succeeds(file: &Path, args: &[&str]) {
    let (code, errors) = nomad(file, args);
    assert_eq!(code, Some(0), "{errors}");
}

/// Returns when the certificate in a context file expires, in milliseconds since the Unix epoch.
fn expiry_ms(file: &Path) -> u64 {
    let context = Context::read(file).unwrap_or_else(|failure| panic!("{failure:?}"));
    let certificate = nodenomad_net::identity::pem::certificates(&context.cert.unwrap()).unwrap();
    Validity::of(&certificate[0]).unwrap().until_ms
}

fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

/// Sleeps in real time, because certificates are validated against the system clock.
async fn wait_until_ms(then_ms: u64) {
    tokio::time::sleep(Duration::from_millis(then_ms.saturating_sub(now_ms()))).await;
}

async fn renew(cluster: &Cluster, n: usize, own: &Identity) -> Result<Identity, RenewalError> {
    let (cluster_id, _) = own.peer().unwrap();
    let security = Security::Mutual { identity: own.clone(), cluster_id };
    let transport = QuicTransport::bind(None, security, Exec::Threads).unwrap();
    renewal::renew(&transport, Exec::Threads, &Address(cluster.quic(n)), own).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn writes_continue_while_nodes_and_clients_renew_certificates() {
    let (mut cluster, admin) = start_with_short_lifetime(3).await;
    let (_, file) = add_user(&cluster, &admin, "app", Duration::ZERO).await;
    let context = std::fs::read_to_string(&file).unwrap();
    let client = Client::open(&context).await.unwrap();
    let first = client.certificate().unwrap();
    let writers = Writers::start(&client, 4);
    let run_for_one_lifetime = async || {
        let until_ms = now_ms() + LIFETIME.as_millis() as u64;
        while now_ms() < until_ms {
            // Each command is a new client, which uses the certificate that the previous one saved in the
            // file.
            succeeds(&file, &["kv", "put", "/command", "x"]);
            writers.wait_for(20, GAP_MAX).await;
        }
    };
    run_for_one_lifetime().await;
    assert!(expiry_ms(&file) > first.until_ms, "the file has a newer certificate");
    // The client's connections are older than its certificate. Restarting a node closes one of them.
    cluster.nodes[1].terminate();
    cluster.nodes[1].restart();
    run_for_one_lifetime().await;
    let newer = client.renewed_context(&context).await.unwrap().expect("the certificate was renewed");
    assert!(client.certificate().unwrap().until_ms > now_ms());
    Client::open(&newer).await.unwrap().get(b"/command").await.unwrap().expect("the key was written");

    let records = writers.stop().await;
    for record in &records {
        assert!(record.failed == 0 && record.longest_gap < GAP_MAX, "{:?}", record.longest_gap);
    }
    assert!(verify(&client, &records).await > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_cluster_starts_after_all_its_certificates_expired() {
    let (mut cluster, admin) = start_with_short_lifetime(3).await;
    let (_, file) = add_user(&cluster, &admin, "app", Duration::ZERO).await;
    succeeds(&file, &["kv", "put", "/a", "kept"]);
    // Simulates a power failure: unflushed data exists only in the logs.
    cluster.nodes.iter_mut().for_each(crate::support::Node::kill);
    wait_until_ms(now_ms() + LIFETIME.as_millis() as u64 + 1_000).await;
    cluster.restart_all();
    assert!(expiry_ms(&file) < now_ms(), "the client's certificate has expired too");
    succeeds(&file, &["kv", "get", "/a"]);
    assert!(expiry_ms(&file) > now_ms(), "the file has a newer certificate");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_certificate_is_not_renewed() {
    let (cluster, admin) = start_with_short_lifetime(1).await;
    let (identity, file) = add_user(&cluster, &admin, "app", Duration::ZERO).await;
    let newer = renew(&cluster, 0, &identity).await.unwrap();
    let whose = Some(Whose::User("app".to_owned()));
    access(&admin, access_request::Body::CredentialRevoke(CredentialRevoke { whose })).await;
    for identity in [&identity, &newer] {
        let refused = renew(&cluster, 0, identity).await;
        assert!(
            matches!(&refused, Err(RenewalError::Refused(reason)) if reason.contains("revoked")),
            "{refused:?}"
        );
    }
    wait_until_ms(expiry_ms(&file)).await;
    let (code, errors) = nomad(&file, &["kv", "get", "/a"]);
    assert!(code == Some(4) && errors.contains("revoked"), "{errors}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_time_limited_certificate_is_not_renewed_beyond_its_limit() {
    let (cluster, admin) = start_with_short_lifetime(1).await;
    let (identity, file) = add_user(&cluster, &admin, "guest", Duration::from_secs(5)).await;
    let end_ms = expiry_ms(&file);
    let client = Client::open(&std::fs::read_to_string(&file).unwrap()).await.unwrap();
    client.put(b"/guest", "was here").await.unwrap();
    let newer = renew(&cluster, 0, &identity).await.unwrap();
    assert!(Validity::of(&newer.cert_der).unwrap().until_ms <= end_ms);
    wait_until_ms(end_ms + 1_000).await;
    assert!(client.get(b"/guest").await.is_err(), "open connections close when the certificate expires");
    let refused = renew(&cluster, 0, &identity).await;
    assert!(
        matches!(&refused, Err(RenewalError::Refused(reason)) if reason.contains("issued for a limited time, which has expired")),
        "{refused:?}"
    );
    let (code, errors) = nomad(&file, &["kv", "get", "/a"]);
    assert!(code == Some(4) && errors.contains("the client certificate has expired"), "{errors}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_client_follows_its_context_file() {
    let cluster = Cluster::single();
    let admin = cluster.client().await;
    let revoke = async |user: &str| {
        let whose = Some(Whose::User(user.to_owned()));
        access(&admin, access_request::Body::CredentialRevoke(CredentialRevoke { whose })).await;
    };
    let (_, file) = add_user(&cluster, &admin, "first", Duration::ZERO).await;
    let (_, second) = add_user(&cluster, &admin, "second", Duration::from_secs(3600)).await;
    let (_, third) = add_user(&cluster, &admin, "third", Duration::from_secs(7200)).await;
    let client = Client::open_file(&file).await.unwrap();
    let writers = Writers::start(&client, 2);
    writers.wait_for(20, GAP_MAX).await;

    // A subscription opens a new connection, for which the client reads the file.
    std::fs::write(&file, "half a context").unwrap();
    client.subscribe(Channels::new().channel(b"news")).await.unwrap();

    // The periodic check finds this replacement.
    replace_and_wait(&file, &second, &client).await;
    revoke("first").await;
    writers.wait_for(20, GAP_MAX).await;

    // This revocation normally precedes the next check.
    std::fs::rename(&third, &file).unwrap();
    revoke("second").await;
    writers.wait_for(20, GAP_MAX).await;
    let records = writers.stop().await;
    for record in &records {
        assert_eq!((record.failed, record.unknown), (0, 0));
    }
    assert!(verify(&client, &records).await > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn writes_continue_during_ca_rotation() {
    let (mut cluster, admin) = Cluster::start_replicated(3, "").await;
    let (_, file) = add_user(&cluster, &admin, "app", Duration::ZERO).await;
    let (_, idle_user) = add_user(&cluster, &admin, "sleeper", Duration::ZERO).await;
    let client = Client::open(&std::fs::read_to_string(&file).unwrap()).await.unwrap();
    let (_, followed) = add_user(&cluster, &admin, "predecessor", Duration::ZERO).await;
    let follower = Client::open_file(&followed).await.unwrap();
    let writers = Writers::start(&client, 4);
    let authority = |file: &Path| Context::read(file).unwrap_or_else(|failure| panic!("{failure:?}")).ca;
    let first = authority(&file);
    let rotate = |more: &[&str]| {
        let args = [&["cert", "rotate-ca", "--yes", "-o", "raw", "--timeout", "30s"], more].concat();
        cluster.nomad(&args).trim().to_owned()
    };
    assert_eq!(rotate(&[]), "replaced");
    // Certificates signed by the old CA stay valid, even for new connections.
    succeeds(&idle_user, &["kv", "put", "/sleeper", "x"]);
    assert_eq!(authority(&idle_user), first);
    assert_eq!(rotate(&["--now"]), "settled");
    cluster.nodes[1].terminate();
    cluster.nodes[1].restart();
    for file in [&file, &idle_user] {
        succeeds(file, &["kv", "put", "/command", "x"]);
        assert_ne!(authority(file), first, "a client that connects later gets a certificate from the new CA");
    }

    // A client takes the new CA from its replaced file. It cannot renew its old certificate, which is revoked.
    let admin = cluster.client().await;
    let (_, successor) = add_user(&cluster, &admin, "successor", Duration::from_secs(3600)).await;
    assert_ne!(authority(&successor), first);
    replace_and_wait(&followed, &successor, &follower).await;
    let whose = Some(Whose::User("predecessor".to_owned()));
    access(&admin, access_request::Body::CredentialRevoke(CredentialRevoke { whose })).await;
    follower.put(b"/follower", "x").await.unwrap();

    writers.wait_for(100, GAP_MAX).await;
    let records = writers.stop().await;
    for record in &records {
        assert!(record.failed == 0 && record.longest_gap < GAP_MAX, "{:?}", record.longest_gap);
    }
    assert!(verify(&client, &records).await > 0);
}
