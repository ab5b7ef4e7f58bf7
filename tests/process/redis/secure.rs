//! Remote access to the Redis gateway: TLS and authentication. To appear remote, the tests connect to a
//! non-loopback address of this machine.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Instant;

use bytes::Bytes;
use nodenomad_cmd::serve::interfaces;
use nodenomad_net::identity::{Identity, pem};
use nodenomad_net::tls;
use nodenomad_redis::import::resp_client::{RespClient, RespValue};
use nodenomad_resp::request::UNAUTHENTICATED_ARGS_MAX;

use super::{RespConnection, TIMEOUT, free_port};
use crate::support::Cluster;

/// Starts a node whose gateway listens on all addresses, and returns a non-loopback address of the gateway.
/// Returns `None` if this machine has no such address.
fn start_public_gateway(args: &[&str]) -> Option<(Cluster, SocketAddr)> {
    let found = interfaces::reachable(interfaces::Families::Ipv4Only, &interfaces::running().unwrap());
    let Some(own) = found.first() else {
        crate::support::skip("address", "this machine has only loopback addresses");
        return None;
    };
    let (mut cluster, port) = (Cluster::new(1), free_port());
    let listen_address = format!("0.0.0.0:{port}");
    cluster.restart_all_with(&[&["--bootstrap", "--redis", &listen_address], args].concat());
    Some((cluster, SocketAddr::new(own.address, port)))
}

fn split_args(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| Bytes::from(word.to_owned())).collect()
}

async fn request(line: &mut RespClient, command: &str) -> Result<RespValue, String> {
    line.request(&split_args(command)).await.map_err(|error| error.to_string())
}

fn text(text: &str) -> Result<RespValue, String> {
    Ok(RespValue::Text(Bytes::from(text.to_owned())))
}

/// Issues a certificate for a user, and returns its PEM file and the parsed identity.
fn certificate(cluster: &Cluster, user: &str) -> (PathBuf, Identity) {
    let file = cluster.dir().join(format!("{user}.pem"));
    cluster.nomad(&["user", "cert", user, "--pem", "--file", file.to_str().unwrap()]);
    let identity = Identity::from_pem(&std::fs::read_to_string(&file).unwrap()).unwrap();
    (file, identity)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_certificate_authenticates_until_it_is_revoked() {
    let Some((cluster, at)) = start_public_gateway(&["--redis-user", "admin"]) else { return };
    cluster.nomad(&["role", "add", "app", "read:app/", "write:app/"]);
    cluster.nomad(&["user", "add", "ann", "--role", "app"]);
    let authority = pem::certificates(&cluster.nomad(&["cert", "ca"])).unwrap();
    let (_, ann) = certificate(&cluster, "ann");
    let address = at.to_string();
    let as_ann = std::sync::Arc::new(tls::client(&authority, Some(&ann)).unwrap());
    let begin = Instant::now();
    let mut line = loop {
        match RespClient::connect(&address, Some(as_ann.clone())).await {
            Ok(line) => break line,
            Err(error) => assert!(begin.elapsed() < TIMEOUT, "{error}"),
        }
    };
    assert_eq!(request(&mut line, "SET app/x 1").await, text("OK"));
    assert!(request(&mut line, "SET b 1").await.unwrap_err().contains("NOPERM User ann"));
    // Without a certificate, the client is unauthenticated. The default user applies only to loopback
    // connections.
    let anonymous_tls = std::sync::Arc::new(tls::client(&authority, None).unwrap());
    let mut anonymous = RespClient::connect(&address, Some(anonymous_tls.clone())).await.unwrap();
    assert!(request(&mut anonymous, "GET app/x").await.unwrap_err().contains("NOAUTH"));
    cluster.nomad_with(&["user", "password", "ann"], b"open sesame\n");
    anonymous.authenticate("ann", "open sesame").await.unwrap();
    assert_eq!(request(&mut anonymous, "GET app/x").await, text("1"));
    // An idle subscriber is also disconnected immediately.
    let mut subscriber = RespClient::connect(&address, Some(as_ann.clone())).await.unwrap();
    request(&mut subscriber, "SUBSCRIBE app/news").await.unwrap();
    cluster.nomad(&["cert", "revoke", "ann", "-y"]);
    assert!(subscriber.reply().await.is_err() && anonymous.reply().await.is_err());
    let again = async {
        let mut line =
            RespClient::connect(&address, Some(as_ann)).await.map_err(|error| error.to_string())?;
        request(&mut line, "GET app/x").await
    };
    assert!(again.await.unwrap_err().contains("revoked"));
}

#[test]
fn remote_clients_need_tls_and_unauthenticated_commands_are_limited() {
    let Some((cluster, at)) = start_public_gateway(&[]) else { return };
    let mut local = RespConnection::open(at.port());
    assert_eq!(local.request("GET a"), r"-NOAUTH Authentication required.\r\n");
    let mut other = RespConnection::connect(at);
    assert!(
        other.request("GET a").contains("remote connections require TLS: use redis-cli --tls --cacert FILE")
    );
    let long = vec![&b"GET"[..]; UNAUTHENTICATED_ARGS_MAX + 1];
    local.send(&long);
    assert!(local.reply().contains("unauthenticated multibulk length"));
    drop(cluster);
}

/// Verifies the certificate for the host names and addresses that users connect to. The test uses OpenSSL, as
/// most clients do.
#[test]
fn openssl_verifies_the_address_that_the_client_used() {
    let Some((cluster, at)) = start_public_gateway(&[]) else { return };
    if Command::new("openssl").arg("version").stdout(Stdio::null()).status().is_err() {
        return crate::support::skip("openssl", "openssl is not installed");
    }
    let ca = cluster.dir().join("ca.pem");
    std::fs::write(&ca, cluster.nomad(&["cert", "ca"])).unwrap();
    RespConnection::open(at.port());
    let verify = |address: &str, name: &[&str]| {
        let mut command = Command::new("openssl");
        command.args(["s_client", "-connect", address, "-verify_return_error", "-x509_strict", "-CAfile"]);
        let output = command.arg(&ca).args(name).stdin(Stdio::null()).output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (ip, local) = (at.ip().to_string(), format!("127.0.0.1:{}", at.port()));
    for (address, name) in [
        (at.to_string(), ["-verify_ip", &ip, "-noservername"].as_slice()),
        (local.clone(), &["-verify_ip", "127.0.0.1", "-noservername"]),
        (local.clone(), &["-verify_hostname", "localhost", "-servername", "localhost"]),
        // Any host name that the client sends with SNI.
        (local.clone(), &["-verify_hostname", "db.example.com", "-servername", "db.example.com"]),
    ] {
        let (is_verified, stderr) = verify(&address, name);
        assert!(is_verified, "{address} {name:?}: {stderr}");
    }
    let (is_verified, _) =
        verify(&local, &["-verify_hostname", "other.example.com", "-servername", "localhost"]);
    assert!(!is_verified, "the certificate must not cover a name that was not requested");
}
