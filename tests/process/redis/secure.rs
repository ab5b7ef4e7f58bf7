//! The door from another machine: TLS, and who is there. This machine reaches itself by an address of its network.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Instant;

use bytes::Bytes;
use nodenomad::cmd::serve::interfaces;
use nodenomad::gateway::redis::elsewhere::{Elsewhere, Value};
use nodenomad::gateway::redis::request::STRANGER_WORDS_MAX;
use nodenomad::net::identity::{Identity, pem};
use nodenomad::net::tls;

use super::{LIMIT, Line, free_port};
use crate::support::Cluster;

/// A node whose door is open on all addresses, and one that is not loopback; `None`: this machine has none.
fn open_to_others(args: &[&str]) -> Option<(Cluster, SocketAddr)> {
    let everywhere: IpAddr = "0.0.0.0".parse().unwrap();
    let Some(own) = interfaces::reachable(everywhere).unwrap().into_iter().next() else {
        eprintln!("not tried: this machine has no address but loopback");
        return None;
    };
    let (mut cluster, port) = (Cluster::new(1), free_port());
    let door = format!("0.0.0.0:{port}");
    cluster.restart_all_with(&[&["--bootstrap", "--redis", &door], args].concat());
    Some((cluster, SocketAddr::new(own.address, port)))
}

fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| Bytes::from(word.to_owned())).collect()
}

async fn ask(line: &mut Elsewhere, command: &str) -> Result<Value, String> {
    line.ask(&words(command)).await.map_err(|error| error.to_string())
}

fn text(text: &str) -> Result<Value, String> {
    Ok(Value::Text(Bytes::from(text.to_owned())))
}

/// A user's certificate as PEM.
fn certificate(cluster: &Cluster, user: &str) -> (PathBuf, Identity) {
    let file = cluster.dir().join(format!("{user}.pem"));
    cluster.nomad(&["user", "cert", user, "--pem", "--file", file.to_str().unwrap()]);
    let identity = Identity::from_pem(&std::fs::read_to_string(&file).unwrap()).unwrap();
    (file, identity)
}

#[tokio::test(flavor = "multi_thread")]
async fn who_shows_a_certificate_is_its_user_until_it_is_revoked() {
    let Some((cluster, at)) = open_to_others(&["--redis-user", "admin"]) else { return };
    cluster.nomad(&["role", "add", "app", "read:app/", "write:app/"]);
    cluster.nomad(&["user", "add", "ann", "--role", "app"]);
    let authority = pem::certificates(&cluster.nomad(&["cert", "ca"])).unwrap();
    let (_, ann) = certificate(&cluster, "ann");
    let address = at.to_string();
    let as_ann = std::sync::Arc::new(tls::client(&authority, Some(&ann)).unwrap());
    let begin = Instant::now();
    let mut line = loop {
        match Elsewhere::connect(&address, Some(as_ann.clone())).await {
            Ok(line) => break line,
            Err(error) => assert!(begin.elapsed() < LIMIT, "{error}"),
        }
    };
    assert_eq!(ask(&mut line, "SET app/x 1").await, text("OK"));
    assert!(ask(&mut line, "SET b 1").await.unwrap_err().contains("NOPERM User ann"));
    // Without a certificate he is nobody: whom guests are taken for counts on this machine only.
    let nobody = std::sync::Arc::new(tls::client(&authority, None).unwrap());
    let mut stranger = Elsewhere::connect(&address, Some(nobody.clone())).await.unwrap();
    assert!(ask(&mut stranger, "GET app/x").await.unwrap_err().contains("NOAUTH"));
    cluster.nomad_with(&["user", "password", "ann"], b"open sesame\n");
    stranger.sign_in("ann", "open sesame").await.unwrap();
    assert_eq!(ask(&mut stranger, "GET app/x").await, text("1"));
    // He listens, and says nothing: he is shut out all the same, at once.
    let mut listening = Elsewhere::connect(&address, Some(as_ann.clone())).await.unwrap();
    ask(&mut listening, "SUBSCRIBE app/news").await.unwrap();
    cluster.nomad(&["cert", "revoke", "ann", "-y"]);
    assert!(listening.reply().await.is_err() && stranger.reply().await.is_err());
    let again = async {
        let mut line = Elsewhere::connect(&address, Some(as_ann)).await.map_err(|error| error.to_string())?;
        ask(&mut line, "GET app/x").await
    };
    assert!(again.await.unwrap_err().contains("revoked"));
}

#[test]
fn without_tls_others_are_told_what_to_do_and_strangers_say_little() {
    let Some((cluster, at)) = open_to_others(&[]) else { return };
    let mut here = Line::open(at.port());
    assert_eq!(here.ask("GET a"), r"-NOAUTH Authentication required.\r\n");
    let mut other = Line::to(at);
    assert!(other.ask("GET a").contains("only TLS is spoken here: redis-cli --tls --cacert FILE"));
    let long = vec![&b"GET"[..]; STRANGER_WORDS_MAX + 1];
    here.send(&long);
    assert!(here.reply().contains("unauthenticated multibulk length"));
    drop(cluster);
}

/// The names and addresses that people type, as OpenSSL checks them, which most programs do it by.
#[test]
fn openssl_believes_the_address_that_was_typed() {
    let Some((cluster, at)) = open_to_others(&[]) else { return };
    if Command::new("openssl").arg("version").stdout(Stdio::null()).status().is_err() {
        return eprintln!("not tried: there is no openssl here");
    }
    let ca = cluster.dir().join("ca.pem");
    std::fs::write(&ca, cluster.nomad(&["cert", "ca"])).unwrap();
    Line::open(at.port());
    let checks = |address: &str, name: &[&str]| {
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
        // Whatever leads to the node.
        (local.clone(), &["-verify_hostname", "db.example.com", "-servername", "db.example.com"]),
    ] {
        let (is_good, said) = checks(&address, name);
        assert!(is_good, "{address} {name:?}: {said}");
    }
    let (is_good, _) = checks(&local, &["-verify_hostname", "other.example.com", "-servername", "localhost"]);
    assert!(!is_good, "a name that nobody asked for");
}
