//! Tests of names, certificates, signing requests and tokens. The QUIC transport tests cover their use in
//! TLS.

use proptest::prelude::*;

use super::name::{CertificateSubject, parse, uri};
use super::*;
use crate::rng::Rng;

const NOW_MS: u64 = 1_795_000_000_000;

fn authority() -> Authority {
    Authority::create("blue", NOW_MS).unwrap()
}

#[test]
fn certificates_name_members_and_clients() {
    let authority = authority();
    let node = authority.issue_node(NodeId(7), NOW_MS).unwrap();
    assert_eq!(peer_from_certificate(&node.cert_der, "blue").unwrap(), Peer::Node(NodeId(7)));
    let client = authority.issue_client("ann", NOW_MS).unwrap();
    assert_eq!(peer_from_certificate(&client.cert_der, "blue").unwrap(), Peer::Client("ann".to_owned()));
}

#[test]
fn private_keys_have_the_form_that_openssl_loads() {
    // From the example in section 10.3 of RFC 8410.
    let prefix = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
    let client = authority().issue_client("ann", NOW_MS).unwrap();
    for key_der in [&client.key_der, &NodeKey::generate().unwrap().key_der] {
        assert_eq!(key_der.strip_prefix(prefix).map(<[u8]>::len), Some(32));
    }
    let requested = request_key_hash(&client.signing_request().unwrap()).unwrap();
    assert_eq!(key_hash(&client.cert_der).unwrap(), requested);
}

#[test]
fn gateway_certificate_is_not_a_member_or_client_identity() {
    let hosts = ["db1.example.com", "10.0.0.1", "::1"].map(str::to_owned);
    let server = authority().issue_server(&hosts, NOW_MS).unwrap();
    let (_, certificate) = x509_parser::parse_x509_certificate(&server.cert_der).unwrap();
    let usage = certificate.extended_key_usage().unwrap().unwrap().value;
    assert!(usage.server_auth && !usage.client_auth);
    assert_eq!(certificate.subject_alternative_name().unwrap().unwrap().value.general_names.len(), 3);
    assert!(parse_subject(&server.cert_der).is_err());
}

#[test]
fn certificate_of_another_cluster_is_rejected() {
    let node = authority().issue_node(NodeId(7), NOW_MS).unwrap();
    let error = peer_from_certificate(&node.cert_der, "green").unwrap_err();
    assert!(matches!(error, IdentityError::Foreign { found, .. } if found == "blue"));
}

#[test]
fn ca_certificate_is_not_a_peer_identity() {
    let authority = authority();
    assert!(peer_from_certificate(authority.ca_der(), "blue").is_err());
}

#[test]
fn ca_round_trips_through_its_parts() {
    let (cert, key) = authority().to_parts();
    let again = Authority::from_parts(&cert, &key).unwrap();
    assert_eq!(again.cluster_id(), "blue");
    assert_eq!(again.fingerprint(), fingerprint(&cert));
    let request = NodeKey::generate().unwrap();
    let signed = again.sign_node(&request.csr_der, NodeId(3), NOW_MS).unwrap();
    assert_eq!(peer_from_certificate(&signed, "blue").unwrap(), Peer::Node(NodeId(3)));
}

#[test]
fn ca_rejects_a_mismatched_key() {
    let (cert, _) = authority().to_parts();
    let (_, key) = authority().to_parts();
    assert!(Authority::from_parts(&cert, &key).is_err());
}

#[test]
fn only_the_key_of_a_request_is_used() {
    // A request that asks for the identity of member 1 and for an unrelated server name.
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let mut greedy = rcgen::CertificateParams::new(["example.org".to_owned()]).unwrap();
    let name = uri("blue", &CertificateSubject::Peer(Peer::Node(NodeId(1))));
    greedy.subject_alt_names.push(rcgen::SanType::URI(name.try_into().unwrap()));
    greedy.distinguished_name.push(rcgen::DnType::CommonName, "n1");
    let request = greedy.serialize_request(&key).unwrap();
    let signed = authority().sign_node(request.der(), NodeId(9), NOW_MS).unwrap();
    assert_eq!(peer_from_certificate(&signed, "blue").unwrap(), Peer::Node(NodeId(9)));
    assert!(!signed.windows(11).any(|window| window == b"example.org"));
}

#[test]
fn a_request_signed_by_another_key_is_refused() {
    let request = NodeKey::generate().unwrap();
    assert!(authority().sign_node(&request.csr_der, NodeId(2), NOW_MS).is_ok());
    let mut forged = request.csr_der.clone();
    *forged.last_mut().unwrap() ^= 1;
    assert!(authority().sign_node(&forged, NodeId(2), NOW_MS).is_err());
}

#[test]
fn requests_with_another_kind_of_key_or_too_large_are_refused() {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let request = rcgen::CertificateParams::default().serialize_request(&key).unwrap();
    assert!(authority().sign_node(request.der(), NodeId(2), NOW_MS).is_err());
    assert!(authority().sign_node(&vec![0x30; 1 << 20], NodeId(2), NOW_MS).is_err());
}

#[test]
fn a_repeated_request_has_the_same_key_hash() {
    let (one, other) = (NodeKey::generate().unwrap(), NodeKey::generate().unwrap());
    assert_eq!(request_key_hash(&one.csr_der).unwrap(), request_key_hash(&one.csr_der).unwrap());
    assert_ne!(request_key_hash(&one.csr_der).unwrap(), request_key_hash(&other.csr_der).unwrap());
}

#[test]
fn renewed_certificate_keeps_key_and_name() {
    const DAY_MS: u64 = 24 * 60 * 60 * 1000;
    let days = |days: u64| std::time::Duration::from_millis(days * DAY_MS);
    let authority = authority().with_lifetimes(CertificateLifetimes { member: days(90), client: days(360) });
    let node = authority.issue_node(NodeId(7), NOW_MS).unwrap();
    let (first, later_ms) = (Validity::of(&node.cert_der).unwrap(), NOW_MS + 60 * DAY_MS);
    assert_eq!((first.made_ms, first.lifetime_ms()), (NOW_MS, 90 * DAY_MS));
    assert!(
        !first.needs_renewal(later_ms - 1) && first.needs_renewal(later_ms) && !first.is_expired(later_ms)
    );
    let newer = authority.renew(&node, later_ms).unwrap();
    assert_eq!(newer.peer().unwrap(), node.peer().unwrap());
    assert_eq!(key_hash(&newer.cert_der).unwrap(), key_hash(&node.cert_der).unwrap());
    assert_eq!(Validity::of(&newer.cert_der).unwrap().until_ms, later_ms + 90 * DAY_MS);
    // A client renews by sending a signing request.
    let ann = authority.issue_client("ann", NOW_MS).unwrap();
    let request = ann.signing_request().unwrap();
    assert_eq!(request_key_hash(&request).unwrap(), key_hash(&ann.cert_der).unwrap());
    let signed = authority.with_max_lifetime(days(5)).sign_client(&request, "ann", later_ms).unwrap();
    assert_eq!(Validity::of(&signed).unwrap().lifetime_ms(), 5 * DAY_MS);
}

#[test]
fn identity_round_trips_through_pem() {
    let identity = authority().issue_client("ann", NOW_MS).unwrap();
    assert_eq!(Identity::from_pem(&identity.to_pem()).unwrap(), identity);
    let without_key = identity.to_pem().split("-----BEGIN PRIVATE").next().unwrap().to_owned();
    assert!(Identity::from_pem(&without_key).is_err());
    assert!(Identity::from_pem("").is_err());
}

/// Secrets must not be printed by accident.
#[test]
fn debug_output_and_errors_contain_no_secrets() {
    let authority = authority();
    let identity = authority.issue_client("ann", NOW_MS).unwrap();
    let token = JoinToken::generate(&authority.fingerprint(), &Secrets::System);
    let shown = format!("{authority:?} {identity:?} {token:?} {:?}", NodeKey::generate().unwrap());
    let word = token.to_string();
    let secret = word.rsplit('.').next().unwrap();
    assert!(shown.contains("ann") && shown.contains(&token.id));
    assert!(!shown.contains(secret));
    assert!(shown.len() < 300, "{shown}");
    // A mistyped token still contains most of the secret.
    let error = format!("{word}0").parse::<JoinToken>().unwrap_err();
    assert!(!format!("{error} {error:?}").contains(secret));
}

#[test]
fn invalid_names_are_rejected() {
    assert!(authority().issue_client("a/../node/1", NOW_MS).is_err());
    assert!(authority().issue_client("", NOW_MS).is_err());
    assert!(authority().issue_client(&"x".repeat(65), NOW_MS).is_err());
    assert!(Authority::create("blue/node", NOW_MS).is_err());
}

#[test]
fn join_token_round_trips_as_a_single_word() {
    let token = JoinToken::generate(&authority().fingerprint(), &Secrets::System);
    let word = token.to_string();
    assert!(word.starts_with("nn1.") && !word.contains(char::is_whitespace));
    assert_eq!(format!(" {word}\n").parse::<JoinToken>().unwrap(), token);
    for broken in
        ["", "nn1", "nn1...", "nn2.0.0.0", &word[1..], &word[..word.len() - 1], &format!("{word}.00")]
    {
        assert!(broken.parse::<JoinToken>().is_err(), "{broken}");
    }
}

#[test]
fn only_simulated_secrets_are_reproducible() {
    let simulated = || Secrets::Simulated(Rng::from_seed(1));
    assert_eq!(JoinToken::generate("00", &simulated()), JoinToken::generate("00", &simulated()));
    let one = simulated();
    assert_ne!(JoinToken::generate("00", &one), JoinToken::generate("00", &one));
    assert_ne!(JoinToken::generate("00", &Secrets::System), JoinToken::generate("00", &Secrets::System));
}

#[test]
fn only_the_right_secret_matches() {
    let (token, other) =
        (JoinToken::generate("00", &Secrets::System), JoinToken::generate("00", &Secrets::System));
    assert!(secret_matches(&token.secret_hash(), token.secret()));
    assert!(!secret_matches(&token.secret_hash(), other.secret()));
    assert!(!secret_matches(&token.secret_hash()[..31], token.secret()));
    assert!(!secret_matches(&[], &[]));
}

proptest! {
    #[test]
    fn uris_round_trip(cluster in "[A-Za-z0-9._-]{1,64}", client in "[A-Za-z0-9._-]{1,64}", node: u64) {
        for subject in [CertificateSubject::Authority, CertificateSubject::Peer(Peer::Client(client)), CertificateSubject::Peer(Peer::Node(NodeId(node)))] {
            prop_assert_eq!(parse(&uri(&cluster, &subject)), Some((cluster.clone(), subject)));
        }
    }

    #[test]
    fn hostile_text_never_panics(text in ".{0,80}", bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _ = parse(&text);
        let _ = parse(&format!("nodenomad://{text}"));
        let _ = text.parse::<JoinToken>();
        let _ = format!("nn1.{text}").parse::<JoinToken>();
        let _ = Identity::from_pem(&text);
        prop_assert!(peer_from_certificate(&bytes, "blue").is_err());
        prop_assert!(request_key_hash(&bytes).is_err());
    }
}
