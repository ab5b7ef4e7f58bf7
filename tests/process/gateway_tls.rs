//! The server certificates of gateways, as OpenSSL verifies them.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::redis::RespConnection;
use crate::support::commands::eventually;
use crate::support::{Cluster, free_port};

/// The signature algorithms that a browser offers.
const WITHOUT_ED25519: &[&str] = &["-sigalgs", "ecdsa_secp256r1_sha256:rsa_pss_rsae_sha256"];
/// A gRPC client that offers Ed25519, as Node.js does.
const GRPC: &[&str] = &["-alpn", "h2", "-x509_strict"];

/// The output of `openssl`, if it succeeded.
fn openssl(directory: &Path, arguments: &[&str]) -> Option<String> {
    let output =
        Command::new("openssl").current_dir(directory).args(arguments).stdin(Stdio::null()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The description of a handshake, if the certificate was verified with this CA file.
fn handshake(cluster: &Cluster, port: u16, ca_file: &str, options: &[&str]) -> Option<String> {
    let address = format!("127.0.0.1:{port}");
    let fixed = ["s_client", "-connect", &address, "-verify_return_error", "-verify_hostname", "localhost"];
    openssl(cluster.dir(), &[&fixed[..], &["-CAfile", ca_file], options].concat())
}

fn has_openssl() -> bool {
    let found = openssl(Path::new("."), &["version"]).is_some();
    if !found {
        crate::support::skip("openssl", "openssl is not installed");
    }
    found
}

#[test]
fn clients_with_and_without_ed25519_verify_the_gateway() {
    if !has_openssl() {
        return;
    }
    let (mut cluster, port) = (Cluster::new(1), free_port());
    cluster.restart_all_with(&["--bootstrap", "--redis", &format!("127.0.0.1:{port}")]);
    RespConnection::open(port);
    let save = |name: &str, pem: &str| std::fs::write(cluster.dir().join(name), pem).unwrap();
    let save_all = || {
        let cas: serde_json::Value =
            serde_json::from_str(&cluster.nomad(&["cert", "ca", "-o", "json"])).unwrap();
        save("both.pem", &cluster.nomad(&["cert", "ca"]));
        save("gateway.pem", cas["gateway_certificate"].as_str().unwrap_or_default());
        cas["certificate"].as_str().unwrap().to_owned()
    };
    save("released.pem", &save_all());
    for (file, options) in [
        ("both.pem", WITHOUT_ED25519),
        ("gateway.pem", WITHOUT_ED25519),
        ("both.pem", &["-x509_strict"][..]),
        ("gateway.pem", &["-x509_strict"]),
        ("released.pem", &["-x509_strict"]),
    ] {
        let described =
            handshake(&cluster, port, file, options).unwrap_or_else(|| panic!("{file} {options:?}"));
        assert!(described.to_lowercase().contains("peer signature type: ecdsa"), "{described}");
    }

    // A refused handshake is audited.
    assert_eq!(handshake(&cluster, port, "released.pem", WITHOUT_ED25519), None);
    eventually(|| cluster.nomad(&["audit", "-o", "json"]).contains("TLS handshake failed"));

    std::fs::copy(cluster.dir().join("gateway.pem"), cluster.dir().join("previous.pem")).unwrap();
    cluster.nomad(&["cert", "rotate-ca", "-y"]);
    assert!(handshake(&cluster, port, "released.pem", &[]).is_some());
    for options in [&[][..], WITHOUT_ED25519] {
        assert!(
            handshake(&cluster, port, "both.pem", options).is_some(),
            "the file for REST clients: {options:?}"
        );
    }
    save_all();
    // An SDK context has only a gateway CA.
    let sdks_verify =
        |file| [WITHOUT_ED25519, GRPC].map(|options| handshake(&cluster, port, file, options).is_some());
    assert_eq!(["previous.pem", "gateway.pem"].map(sdks_verify), [[true; 2]; 2]);
    cluster.nomad(&["cert", "rotate-ca", "--now", "-y"]);
    assert_eq!(
        ["previous.pem", "gateway.pem"].map(sdks_verify),
        [[false; 2], [true; 2]],
        "both CAs are replaced"
    );
}

#[test]
fn an_operators_certificate_is_presented_and_reloaded() {
    if !has_openssl() {
        return;
    }
    let (mut cluster, port) = (Cluster::new(1), free_port());
    let directory = cluster.dir().to_owned();
    let path = |name: &str| directory.join(name).display().to_string();
    for name in ["first", "second"] {
        let request = format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost -keyout {name}.key -out {name}.pem"
        );
        openssl(&directory, &request.split(' ').collect::<Vec<_>>()).unwrap();
    }
    let install = |name: &str, ending: &str| {
        std::fs::copy(path(&format!("{name}.{ending}")), path(&format!("tls.{ending}"))).unwrap()
    };
    install("first", "pem");
    install("second", "key");
    let (certificate, key, redis) = (path("tls.pem"), path("tls.key"), format!("127.0.0.1:{port}"));
    let options = ["--bootstrap", "--redis", &redis, "--tls-cert", &certificate, "--tls-key", &key];
    let mut mismatched = Command::new(crate::support::NOMAD);
    mismatched
        .args(["serve", "--no-context", "--listen", "127.0.0.1:0", "--data", &path("unused")])
        .args(options);
    let refused = mismatched.output().unwrap();
    assert_eq!(refused.status.code(), Some(2));
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("the key does not belong to the first certificate"),
        "{refused:?}"
    );

    install("first", "key");
    cluster.restart_all_with(&options);
    RespConnection::open(port);
    let verifies = |file: &str| handshake(&cluster, port, file, WITHOUT_ED25519).is_some();
    assert!(verifies("first.pem") && !verifies("second.pem"));
    install("second", "pem");
    assert!(verifies("first.pem"), "the new certificate still lacks its key");
    install("second", "key");
    assert!(verifies("second.pem") && !verifies("first.pem"));
}
