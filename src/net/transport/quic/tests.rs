//! Tests of authentication and admission, over real QUIC on loopback addresses.

use std::sync::atomic::{AtomicBool, Ordering};

use nodenomad_model::metadata::access::directory::{CredentialOwner, key_record};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::wire::AccessRecord;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::identity::{Authority, key_hash};
use crate::scheduler::{Scheduler, WorkClass};

const YEAR_MS: u64 = 365 * 24 * 60 * 60 * 1000;

/// TLS checks certificates against the real clock.
fn now_ms() -> u64 {
    rustls::pki_types::UnixTime::now().as_secs() * 1000
}

fn authority() -> Authority {
    Authority::create("blue", now_ms()).unwrap()
}

fn mutual(identity: Identity) -> Security {
    Security::Mutual { identity, cluster_id: "blue".to_owned() }
}

fn loopback() -> SocketAddr {
    "127.0.0.1:0".parse().unwrap()
}

fn listen(security: Security) -> QuicTransport {
    QuicTransport::bind(Some(loopback()), security, Exec::Threads).unwrap()
}

fn dialer(security: Security) -> QuicTransport {
    QuicTransport::bind(None, security, Exec::Threads).unwrap()
}

fn address(transport: &QuicTransport) -> Address {
    Address(transport.local_addr().to_string())
}

type Connected = Result<Arc<dyn Connection>, ConnectError>;

async fn dial(from: &QuicTransport, to: &QuicTransport, class: Class) -> Connected {
    from.connect(&address(to), class, None).await
}

#[track_caller]
fn refused(connected: Connected) -> String {
    match connected.err().expect("this must be refused") {
        ConnectError::Identity { reason, .. } | ConnectError::Refused { reason, .. } => reason,
        other => panic!("refused for another reason: {other:?}"),
    }
}

/// Node 1 of the cluster `blue`, with a final check that it accepted no unauthorized connection.
struct Server {
    authority: Authority,
    transport: QuicTransport,
}

impl Server {
    fn new() -> Server {
        let authority = authority();
        let transport = listen(mutual(authority.issue_node(NodeId(1), now_ms()).unwrap()));
        Server { authority, transport }
    }

    async fn assert_accepted_no_unauthorized_peer(self) {
        let good = dialer(mutual(self.authority.issue_node(NodeId(99), now_ms()).unwrap()));
        let _connection = dial(&good, &self.transport, Class::Control).await.unwrap();
        assert_eq!(self.transport.accept().await.unwrap().peer(), &Peer::Node(NodeId(99)));
    }
}

#[tokio::test]
async fn members_and_clients_authenticate_each_other() {
    let server = Server::new();
    let node = dialer(mutual(server.authority.issue_node(NodeId(2), now_ms()).unwrap()));
    for class in [Class::Control, Class::Append, Class::Bulk, Class::Client] {
        let dialed = node.connect(&address(&server.transport), class, Some(NodeId(1))).await.unwrap();
        let accepted = server.transport.accept().await.unwrap();
        assert_eq!((dialed.peer(), accepted.peer()), (&Peer::Node(NodeId(1)), &Peer::Node(NodeId(2))));
        assert_eq!((dialed.class(), accepted.class()), (class, class));
    }
    let client = dialer(mutual(server.authority.issue_client("ann", now_ms()).unwrap()));
    let dialed = dial(&client, &server.transport, Class::Client).await.unwrap();
    let accepted = server.transport.accept().await.unwrap();
    assert_eq!(accepted.peer(), &Peer::Client("ann".to_owned()));

    let mut ours = dialed.open().await.unwrap();
    ours.writer.write_all(b"hello").await.unwrap();
    ours.writer.shutdown().await.unwrap();
    let mut theirs = accepted.accept().await.unwrap();
    let mut received = String::new();
    theirs.reader.read_to_string(&mut received).await.unwrap();
    assert_eq!(received, "hello");
    // Dropping the writer without `shutdown` is an error for the reader, not a normal end.
    theirs.writer.write_all(b"half").await.unwrap();
    drop(theirs.writer);
    assert!(ours.reader.read_to_string(&mut received).await.is_err());
    accepted.close("enough");
    dialed.closed().await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn closed_port_is_reported_and_other_peers_stay_connected() {
    let server = Server::new();
    // A socket that is connected elsewhere keeps its port, but the host reports the port as closed.
    let closed = std::net::UdpSocket::bind(loopback()).unwrap();
    closed.connect(server.transport.local_addr()).unwrap();
    let closed_address = closed.local_addr().unwrap();
    let identity = || mutual(server.authority.issue_node(NodeId(2), now_ms()).unwrap());
    // The second socket is dual-stack if the machine has IPv6.
    for node in [listen(identity()), dialer(identity())] {
        let (reports, mut closed_ports) = mpsc::channel(1);
        node.report_closed_ports(reports);
        let dialed = dial(&node, &server.transport, Class::Control).await.unwrap();
        let accepted = server.transport.accept().await.unwrap();
        tokio::select! {
            biased;
            reported = closed_ports.recv() => assert_eq!(reported, Some(closed_address)),
            _ = node.connect(&Address(closed_address.to_string()), Class::Control, None) => panic!("no report"),
        }
        let mut ours = dialed.open().await.unwrap();
        ours.writer.write_all(b"!").await.unwrap();
        let mut theirs = accepted.accept().await.unwrap();
        theirs.writer.write_all(b"?").await.unwrap();
        assert_eq!(ours.reader.read_u8().await.unwrap(), b'?');
    }
}

#[tokio::test]
async fn anonymous_transport_has_only_join_connections_each_with_its_own_binding() {
    let empty = QuicTransport::bind_anonymous(Some(loopback()), Exec::Threads).unwrap();
    let (caller, server) = (QuicTransport::bind_anonymous(None, Exec::Threads).unwrap(), Server::new());
    let mut bindings = Vec::new();
    for to in [&empty, &empty, &server.transport] {
        let dialed = dial(&caller, to, Class::Join).await.unwrap();
        let accepted = to.accept().await.unwrap();
        assert_eq!(
            (accepted.peer(), accepted.channel_binding()),
            (&Peer::Stranger, dialed.channel_binding())
        );
        let binding = dialed.channel_binding().unwrap();
        assert!(!bindings.contains(&binding));
        bindings.push(binding);
    }
    refused(dial(&caller, &server.transport, Class::Control).await);
    refused(dial(&server.transport, &empty, Class::Control).await);
    refused(dial(&dialer(Security::Insecure { claim: Peer::Node(NodeId(1)) }), &empty, Class::Control).await);
}

/// This happens if `localhost` also resolves to `::1` and the server listens only on 127.0.0.1.
#[tokio::test]
async fn unresponsive_address_does_not_delay_the_others() {
    let server = Server::new();
    let client = dialer(mutual(server.authority.issue_client("ann", now_ms()).unwrap()));
    let silent = std::net::UdpSocket::bind(loopback()).unwrap();
    let found = vec![silent.local_addr().unwrap(), server.transport.local_addr()];
    let dialer = client.dialer.load_full();
    let mut durations = Vec::new();
    // A stall of the machine delays only one of the attempts.
    for _ in 0..3 {
        let begin = Instant::now();
        let dialed = dial_any(
            &client.endpoint,
            (&dialer, &client.key_checker),
            found.clone(),
            "name:1",
            Class::Client,
            None,
        );
        assert_eq!(dialed.await.unwrap().peer(), &Peer::Node(NodeId(1)));
        durations.push(begin.elapsed());
    }
    durations.sort();
    // This is a client's connect timeout per member. Sequential attempts would take three times as long.
    assert!(durations[1] < Duration::from_millis(500), "{durations:?}");
}

#[tokio::test]
async fn expected_member_is_found_among_the_addresses_of_a_name() {
    let authority = authority();
    let server = |node| listen(mutual(authority.issue_node(NodeId(node), now_ms()).unwrap()));
    let servers = [server(1), server(2), server(3)];
    let own = dialer(mutual(authority.issue_node(NodeId(9), now_ms()).unwrap()));
    let dial = async |node| {
        let found = servers.iter().map(|server| server.local_addr()).collect();
        let expect = Some(NodeId(node));
        dial_any(
            &own.endpoint,
            (&own.dialer.load(), &own.key_checker),
            found,
            "name:1",
            Class::Control,
            expect,
        )
        .await
        .map(|connection| connection as Arc<dyn Connection>)
    };
    for node in 1..=3 {
        assert_eq!(dial(node).await.unwrap().peer(), &Peer::Node(NodeId(node)));
    }
    assert!(refused(dial(4).await).contains("not n4"));
}

#[tokio::test]
async fn bytes_and_cpu_time_are_counted_on_both_sides() {
    const BYTES: usize = 1 << 20;
    let server = Server::new();
    let node = dialer(mutual(server.authority.issue_node(NodeId(2), now_ms()).unwrap()));
    let dialed = dial(&node, &server.transport, Class::Bulk).await.unwrap();
    let accepted = server.transport.accept().await.unwrap();
    let scheduler = Arc::<Scheduler>::default();
    dialed.charge_to(&scheduler.lane(Exec::Threads, WorkClass::Copy));
    accepted.charge_to(&scheduler.lane(Exec::Threads, WorkClass::Maintenance));
    let mut ours = dialed.open().await.unwrap();
    ours.writer.write_all(&[7; BYTES]).await.unwrap();
    ours.writer.shutdown().await.unwrap();
    let mut payload = Vec::new();
    accepted.accept().await.unwrap().reader.read_to_end(&mut payload).await.unwrap();
    let (sent, received) = (node.counts().sent_bytes.get(), server.transport.counts().received_bytes.get());
    let most = BYTES as u64 * 5 / 4;
    assert!((BYTES as u64..most).contains(&sent), "{sent}");
    assert!((BYTES as u64..most).contains(&received), "{received}");
    assert!((1..BYTES as u64 / 4).contains(&node.counts().received_bytes.get()), "acknowledgements");
    // No processor encrypts or decrypts a MiB faster.
    let charged = [WorkClass::Copy, WorkClass::Maintenance].map(|class| scheduler.charged(class));
    assert!(charged.iter().all(|time| *time > Duration::from_micros(20)), "{charged:?}");
}

/// Creates a member that has only the protocol of release 0.5.0 for control connections.
fn previous_release(identity: &Identity) -> QuicTransport {
    let (provider, trust) = (crate::tls::provider(), Trust::default());
    let (roots, chain) = (crate::tls::roots(identity, &trust).unwrap(), crate::tls::chain(identity, &trust));
    let mut server = crate::tls::server(&provider, Arc::clone(&roots), &chain, identity).unwrap();
    let client = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13]);
    let client = client.unwrap().with_root_certificates(roots);
    let mut client = client.with_client_auth_cert(chain, crate::tls::key(identity)).unwrap();
    server.alpn_protocols = vec![b"nn-peer-control/1".to_vec()];
    client.alpn_protocols.clone_from(&server.alpn_protocols);
    let configs =
        [(Class::Control, endpoint::client_config(client.try_into().unwrap(), Class::Control))].into();
    let dialer = Arc::new(tls::Dialer { configs, loopback_only: false, cluster_id: Some("blue".to_owned()) });
    let tls = tls::Tls { server: Some(server.try_into().unwrap()), dialer, reset_seed: None };
    QuicTransport::bind_with(Some(loopback()), tls, PeerProtocols::All, Exec::Threads).unwrap()
}

#[tokio::test]
async fn current_protocols_exclude_only_members_of_earlier_releases() {
    let Server { authority, transport: ordinary } = Server::new();
    let node = |id| authority.issue_node(NodeId(id), now_ms()).unwrap();
    let (previous, identity) = (previous_release(&node(2)), node(3));
    let security = mutual(identity.clone());
    let fenced =
        QuicTransport::bind_member(Some(loopback()), &security, PeerProtocols::Current, Exec::Threads)
            .unwrap();
    // The second round follows a renewal of the certificate.
    for _ in 0..2 {
        for (from, to) in [(&fenced, &previous), (&previous, &fenced)] {
            assert!(refused(dial(from, to, Class::Control).await).contains("different protocol version"));
        }
        fenced.set_identity(&identity, &Trust::default()).unwrap();
    }
    for other in [&fenced, &previous] {
        dial(&ordinary, other, Class::Control).await.unwrap();
        dial(other, &ordinary, Class::Control).await.unwrap();
    }
    let client = dialer(mutual(authority.issue_client("ann", now_ms()).unwrap()));
    dial(&client, &fenced, Class::Client).await.unwrap();

    assert!(ordinary.finds_earlier_release(NodeId(2), &address(&previous)).await);
    assert!(!ordinary.finds_earlier_release(NodeId(3), &address(&fenced)).await);
    assert!(
        !ordinary.finds_earlier_release(NodeId(3), &address(&previous)).await,
        "another node has the address"
    );
}

#[tokio::test]
async fn peer_without_a_certificate_can_only_join() {
    let server = Server::new();
    let mut anonymous = dialer(Security::JoinOnly { expect_ca_fingerprint: server.authority.fingerprint() });
    let reason = refused(dial(&anonymous, &server.transport, Class::Control).await);
    assert!(reason.contains("without a certificate"), "{reason}");
    // A peer that does not enforce this restriction itself.
    anonymous.dialer = tls::Tls::pinned(&server.authority.fingerprint(), |_| true).unwrap().dialer.into();
    for class in [Class::Control, Class::Append, Class::Bulk, Class::Client] {
        let reason = refused(dial(&anonymous, &server.transport, class).await);
        assert!(reason.contains("a stranger is not allowed to open"), "{reason}");
    }
    server.assert_accepted_no_unauthorized_peer().await;
}

#[tokio::test]
async fn certificates_of_another_authority_are_refused() {
    let server = Server::new();
    let other = authority();
    // This peer trusts the server, but presents a certificate of the other CA.
    let mut identity = other.issue_node(NodeId(2), now_ms()).unwrap();
    identity.ca_der = server.authority.ca_der().to_vec();
    refused(dial(&dialer(mutual(identity)), &server.transport, Class::Control).await);
    // Conversely, a member does not trust a server with such a certificate.
    let impostor = listen(mutual(other.issue_node(NodeId(1), now_ms()).unwrap()));
    let member = dialer(mutual(server.authority.issue_node(NodeId(2), now_ms()).unwrap()));
    refused(dial(&member, &impostor, Class::Control).await);
    server.assert_accepted_no_unauthorized_peer().await;
}

#[tokio::test]
async fn expired_certificates_are_refused() {
    let server = Server::new();
    let old = server.authority.issue_node(NodeId(2), now_ms() - 8 * YEAR_MS).unwrap();
    refused(dial(&dialer(mutual(old)), &server.transport, Class::Control).await);
    server.assert_accepted_no_unauthorized_peer().await;
}

#[tokio::test]
async fn replacing_the_certificate_keeps_open_connections() {
    let server = Server::new();
    let expired = server.authority.issue_node(NodeId(2), now_ms() - 8 * YEAR_MS).unwrap();
    let member = listen(mutual(expired.clone()));
    refused(dial(&member, &server.transport, Class::Control).await);
    refused(dial(&server.transport, &member, Class::Control).await);
    // A renewal request needs no valid certificate.
    let renewal = dial(&member, &server.transport, Class::Join).await.unwrap();
    assert_eq!(server.transport.accept().await.unwrap().peer(), &Peer::Stranger);
    drop(renewal);
    let newer = server.authority.renew(&expired, now_ms()).unwrap();
    member.set_identity(&newer, &Trust::default()).unwrap();
    let dialed = dial(&member, &server.transport, Class::Control).await.unwrap();
    let accepted = server.transport.accept().await.unwrap();
    dial(&server.transport, &member, Class::Control).await.unwrap();
    member.set_identity(&server.authority.renew(&newer, now_ms()).unwrap(), &Trust::default()).unwrap();
    let mut pipe = dialed.open().await.unwrap();
    pipe.writer.write_all(b"still here").await.unwrap();
    pipe.writer.shutdown().await.unwrap();
    let mut received = String::new();
    accepted.accept().await.unwrap().reader.read_to_string(&mut received).await.unwrap();
    assert_eq!(received, "still here");
    let foreign = Authority::create("green", now_ms()).unwrap().issue_node(NodeId(2), now_ms()).unwrap();
    assert!(member.set_identity(&foreign, &Trust::default()).is_err());
    server.assert_accepted_no_unauthorized_peer().await;
}

/// A client that was offline during a CA rotation still trusts the members, and can connect to renew its
/// certificate.
#[tokio::test]
async fn peer_that_trusts_the_old_ca_accepts_the_new_one() {
    let old = authority();
    let new = Authority::create("blue", now_ms()).unwrap();
    let outdated_client = dialer(mutual(old.issue_client("ann", now_ms()).unwrap()));
    let joiner = dialer(Security::JoinOnly { expect_ca_fingerprint: old.fingerprint() });
    let member = listen(mutual(old.issue_node(NodeId(1), now_ms()).unwrap()));
    let renewed = new.issue_node(NodeId(1), now_ms()).unwrap();
    refused(dial(&outdated_client, &listen(mutual(renewed.clone())), Class::Client).await);
    let links = vec![old.link(&new, now_ms()).unwrap()];
    let both = Trust { believed: vec![old.ca_der().to_vec(), new.ca_der().to_vec()], links: links.clone() };
    member.set_identity(&renewed, &both).unwrap();
    dial(&outdated_client, &member, Class::Client).await.unwrap();
    dial(&joiner, &member, Class::Join).await.unwrap();
    // The old CA is no longer trusted, but its clients can still connect to request a renewal.
    member.set_identity(&renewed, &Trust { believed: Vec::new(), links }).unwrap();
    refused(dial(&outdated_client, &member, Class::Client).await);
    dial(&outdated_client, &member, Class::Join).await.unwrap();
    // After another rotation, the chain reaches the first CA through two links.
    let newest = Authority::create("blue", now_ms()).unwrap();
    let links = vec![new.link(&newest, now_ms()).unwrap(), old.link(&new, now_ms()).unwrap()];
    let renewed = newest.issue_node(NodeId(1), now_ms()).unwrap();
    member.set_identity(&renewed, &Trust { believed: Vec::new(), links }).unwrap();
    dial(&outdated_client, &member, Class::Join).await.unwrap();
}

#[tokio::test]
async fn client_certificate_cannot_act_as_a_member() {
    let server = Server::new();
    let ann = server.authority.issue_client("ann", now_ms()).unwrap();
    let client = dialer(mutual(ann.clone()));
    for class in [Class::Control, Class::Append, Class::Bulk] {
        let reason = refused(dial(&client, &server.transport, class).await);
        assert!(reason.contains("client ann is not allowed to open"), "{reason}");
    }
    // A server that presents a client certificate is also rejected.
    let impostor = listen(mutual(ann));
    refused(dial(&client, &impostor, Class::Client).await);
    server.assert_accepted_no_unauthorized_peer().await;
}

/// A restored cluster has the same CA key, but must not connect to the original cluster.
#[tokio::test]
async fn members_of_another_cluster_are_refused_even_under_the_same_key() {
    let server = Server::new();
    let (cert, key) = server.authority.to_parts();
    let green = Authority::from_parts(&cert, &key).unwrap().renamed("green");
    let identity = green.issue_node(NodeId(2), now_ms()).unwrap();
    let error = QuicTransport::bind(None, mutual(identity.clone()), Exec::Threads).err().unwrap();
    assert!(matches!(error, BindError::Identity(IdentityError::Foreign { .. })), "{error:?}");
    let green = Security::Mutual { identity, cluster_id: "green".to_owned() };
    // The dialer refuses first ...
    let reason = refused(dial(&dialer(green.clone()), &server.transport, Class::Control).await);
    assert!(reason.contains("blue"), "{reason}");
    // ... and the server refuses if the dialer skips the check.
    let mut unchecked = dialer(green);
    let configs = unchecked.dialer.load().configs.clone();
    let dialer = tls::Dialer { configs, loopback_only: false, cluster_id: Some("blue".to_owned()) };
    unchecked.dialer = ArcSwap::from_pointee(dialer);
    let reason = refused(dial(&unchecked, &server.transport, Class::Control).await);
    assert!(reason.contains("green"), "{reason}");
    server.assert_accepted_no_unauthorized_peer().await;
}

/// Another member may have been given the address of an old one.
#[tokio::test]
async fn the_wrong_member_is_refused() {
    let server = Server::new();
    let member = dialer(mutual(server.authority.issue_node(NodeId(2), now_ms()).unwrap()));
    let reason = refused(member.connect(&address(&server.transport), Class::Control, Some(NodeId(3))).await);
    assert!(reason.contains("n1"), "{reason}");
}

#[tokio::test]
async fn joining_node_trusts_only_the_pinned_ca() {
    let server = Server::new();
    let joiner = dialer(Security::JoinOnly { expect_ca_fingerprint: server.authority.fingerprint() });
    let dialed = dial(&joiner, &server.transport, Class::Join).await.unwrap();
    assert_eq!(dialed.peer(), &Peer::Node(NodeId(1)));
    assert_eq!(server.transport.accept().await.unwrap().peer(), &Peer::Stranger);

    let wrong = dialer(Security::JoinOnly { expect_ca_fingerprint: authority().fingerprint() });
    refused(dial(&wrong, &server.transport, Class::Join).await);
    // A man in the middle presents the right CA certificate, but its own certificate is from another CA.
    let mut identity = authority().issue_node(NodeId(1), now_ms()).unwrap();
    identity.ca_der = server.authority.ca_der().to_vec();
    refused(dial(&joiner, &listen(mutual(identity)), Class::Join).await);
    // A joining node must not send its secret to a client of the cluster.
    let client = server.authority.issue_client("ann", now_ms()).unwrap();
    refused(dial(&joiner, &listen(mutual(client)), Class::Join).await);
}

#[tokio::test]
async fn unauthenticated_connections_are_limited() {
    let server = Server::new();
    let joiner = dialer(Security::JoinOnly { expect_ca_fingerprint: server.authority.fingerprint() });
    let mut unauthenticated = Vec::new();
    for _ in 0..UNAUTHENTICATED_MAX {
        unauthenticated.push(dial(&joiner, &server.transport, Class::Join).await.unwrap());
        unauthenticated.push(server.transport.accept().await.unwrap());
    }
    let full = dial(&joiner, &server.transport, Class::Join).await.err().unwrap();
    let ConnectError::Full { reason, .. } = &full else { panic!("{full:?}") };
    assert!(reason.contains("too many unauthenticated peers"), "{reason}");
    unauthenticated.clear();
    dial(&joiner, &server.transport, Class::Join).await.unwrap();
}

#[tokio::test]
async fn insecure_mode_allows_only_loopback_and_insecure_peers() {
    let insecure = |id| Security::Insecure { claim: Peer::Node(NodeId(id)) };
    let anywhere = QuicTransport::bind(Some("0.0.0.0:0".parse().unwrap()), insecure(1), Exec::Threads);
    assert!(matches!(anywhere.err().unwrap(), BindError::NotLoopback(_)));
    let (one, two) = (listen(insecure(1)), listen(insecure(2)));
    let dialed = two.connect(&address(&one), Class::Append, Some(NodeId(1))).await.unwrap();
    assert_eq!(one.accept().await.unwrap().peer(), &Peer::Node(NodeId(2)));
    drop(dialed);
    let far = Address("192.0.2.1:7300".to_owned());
    assert!(refused(two.connect(&far, Class::Append, None).await).contains("loopback"));
    let client = dialer(Security::Insecure { claim: Peer::Client("ann".to_owned()) });
    dial(&client, &one, Class::Client).await.unwrap();
    refused(dial(&client, &one, Class::Control).await);

    let server = Server::new();
    refused(dial(&two, &server.transport, Class::Control).await);
    let member = dialer(mutual(server.authority.issue_node(NodeId(2), now_ms()).unwrap()));
    refused(dial(&member, &one, Class::Control).await);
    server.assert_accepted_no_unauthorized_peer().await;
}

#[tokio::test]
async fn close_stops_accepting_and_notifies_peers() {
    let server = Server::new();
    let member = dialer(mutual(server.authority.issue_node(NodeId(2), now_ms()).unwrap()));
    let dialed = dial(&member, &server.transport, Class::Control).await.unwrap();
    let _accepted = server.transport.accept().await.unwrap();
    server.transport.close().await;
    dialed.closed().await;
    assert!(server.transport.accept().await.is_none());
    let closed = dial(&server.transport, &member, Class::Control).await;
    assert!(matches!(closed.err().unwrap(), ConnectError::Closed | ConnectError::Unreachable { .. }));
}

/// Peers must not wait for the idle timeout when a member restarts at the same address.
#[test]
fn a_restarted_member_resets_the_connections_of_its_predecessor() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let authority = authority();
    let security = mutual(authority.issue_node(NodeId(1), now_ms()).unwrap());
    let crashing_runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let first = crashing_runtime.block_on(async { listen(security.clone()) });
    let at = first.local_addr();
    let (member, dialed) = runtime.block_on(async {
        let member = dialer(mutual(authority.issue_node(NodeId(2), now_ms()).unwrap()));
        let dialed = dial(&member, &first, Class::Control).await.unwrap();
        (member, dialed)
    });
    // Simulate a crash: the tasks are dropped before they can close the connection.
    crashing_runtime.shutdown_timeout(Duration::from_secs(5));
    drop(first);
    runtime.block_on(async {
        let _second = QuicTransport::bind(Some(at), security, Exec::Threads).unwrap();
        let chatter = async {
            let mut pipe = match dialed.open().await {
                Ok(pipe) => pipe,
                // A late packet of the handshake has already provoked the reset.
                Err(error) => return assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset),
            };
            while pipe.writer.write_all(&[0; 64]).await.is_ok() {
                tokio::task::yield_now().await;
            }
        };
        let sooner = Duration::from_millis(IDLE_TIMEOUT_MS / 2);
        timeout(sooner, chatter).await.expect("the restarted member must send a stateless reset");
        drop(member);
    });
}

/// Returns a key set in which these identities are registered and permissions are enforced.
fn known(authority: &Authority, keys: &[(CredentialOwner<'_>, &Identity)]) -> Arc<KnownKeys> {
    assert_eq!(authority.cluster_id(), "blue");
    let mut known = KnownKeys::default();
    let enforced = AccessRecord { enforced: true }.encode_to_vec();
    known.access.set(&SystemKey::Access, Some(&enforced)).unwrap();
    for (owner, identity) in keys {
        let record = key_record(*owner, &key_hash(&identity.cert_der).unwrap(), 0, 0);
        let key = SystemKey::Credential(record.id.clone());
        known.access.set(&key, Some(&record.encode_to_vec())).unwrap();
    }
    Arc::new(known)
}

/// An attacker with a node's disk has the CA key, and can sign a certificate for any name.
#[tokio::test]
async fn certificates_forged_with_a_stolen_ca_key_are_refused() {
    let server = Server::new();
    let member = server.authority.issue_node(NodeId(2), now_ms()).unwrap();
    let ann = server.authority.issue_client("ann", now_ms()).unwrap();
    let keys = [(CredentialOwner::Node(NodeId(2)), &member), (CredentialOwner::User("ann"), &ann)];
    let (_keys_sender, keys_channel) = watch::channel(known(&server.authority, &keys));
    server.transport.believe_only(keys_channel);
    let (good, forged) = (dialer(mutual(member)), server.authority.issue_node(NodeId(2), now_ms()).unwrap());
    let _open = dial(&good, &server.transport, Class::Control).await.unwrap();
    let reason = refused(dial(&dialer(mutual(forged)), &server.transport, Class::Control).await);
    assert!(reason.contains("revoked, or its key was never registered"), "{reason}");
    let _open = dial(&dialer(mutual(ann)), &server.transport, Class::Client).await.unwrap();
    let forged = server.authority.issue_client("ann", now_ms()).unwrap();
    refused(dial(&dialer(mutual(forged)), &server.transport, Class::Client).await);
}

#[tokio::test]
async fn revoking_a_key_closes_incoming_and_outgoing_connections() {
    let server = Server::new();
    let member = server.authority.issue_node(NodeId(2), now_ms()).unwrap();
    let ann = server.authority.issue_client("ann", now_ms()).unwrap();
    let node = (CredentialOwner::Node(NodeId(2)), &member);
    let both = known(&server.authority, &[node, (CredentialOwner::User("ann"), &ann)]);
    let (keys_channel, keys_receiver) = watch::channel(both);
    server.transport.believe_only(keys_receiver);
    let other = listen(mutual(member.clone()));
    let from_ann = dial(&dialer(mutual(ann.clone())), &server.transport, Class::Client).await.unwrap();
    let to_other = dial(&server.transport, &other, Class::Control).await.unwrap();
    keys_channel.send_replace(known(&server.authority, &[node]));
    from_ann.closed().await;
    refused(dial(&dialer(mutual(ann)), &server.transport, Class::Client).await);
    keys_channel.send_replace(known(&server.authority, &[]));
    to_other.closed().await;
    refused(dial(&server.transport, &other, Class::Control).await);
}

/// This happens when a user was just created on another node.
#[tokio::test]
async fn handshake_waits_for_a_key_that_is_being_registered() {
    let server = Server::new();
    let ann = server.authority.issue_client("ann", now_ms()).unwrap();
    let (keys_channel, keys_receiver) = watch::channel(known(&server.authority, &[]));
    server.transport.believe_only(keys_receiver);
    let dialer = dialer(mutual(ann.clone()));
    let dialed = dial(&dialer, &server.transport, Class::Client);
    let register = async {
        // By now the server is checking the user's key, or is about to.
        tokio::task::yield_now().await;
        keys_channel.send_replace(known(&server.authority, &[(CredentialOwner::User("ann"), &ann)]));
    };
    let (dialed, ()) = tokio::join!(dialed, register);
    dialed.unwrap();
}

/// An entry node that knows only node 2.
struct FakeEntry {
    member: SocketAddr,
    is_cut_off: AtomicBool,
}

impl EntryNode for FakeEntry {
    fn locate(&self, node: NodeId) -> BoxFuture<'_, Option<SocketAddr>> {
        Box::pin(std::future::ready((node == NodeId(2)).then_some(self.member)))
    }

    fn is_cut_off(&self) -> bool {
        self.is_cut_off.load(Ordering::Relaxed)
    }
}

#[tokio::test]
async fn tunnel_reaches_only_members_and_keeps_the_identity() {
    let authority = authority();
    let node = |id| listen(mutual(authority.issue_node(NodeId(id), now_ms()).unwrap()));
    let entry = node(1);
    let member = node(2);
    let member_address = member.local_addr();
    let locate = Arc::new(FakeEntry { member: member_address, is_cut_off: false.into() });
    let port = tokio::net::TcpListener::bind(loopback()).await.unwrap();
    let endpoint = Address(port.local_addr().unwrap().to_string());
    let ann =
        dialer(mutual(authority.issue_client("ann", now_ms()).unwrap())).with_tcp_fallback(vec![endpoint]);
    let unresolvable = Address("a name without a port".to_owned());
    // Each round ends by breaking its tunnel.
    for udp_returns in [false, true] {
        let serve = async { entry.serve_tunnel(port.accept().await.unwrap().0, locate.clone()).await };
        let requests = async {
            let connection = ann.connect(&unresolvable, Class::Client, Some(NodeId(2))).await.unwrap();
            let accepted = member.accept().await.unwrap();
            assert_eq!(accepted.peer(), &Peer::Client("ann".into()));
            assert_eq!(accepted.channel_binding(), connection.channel_binding());
            assert!(ann.connect(&unresolvable, Class::Client, Some(NodeId(3))).await.is_err());
            assert_eq!(ann.tunnel_entry(), port.local_addr().ok());
            if udp_returns {
                let either = ann.connect(&address(&member), Class::Client, Some(NodeId(2))).await.unwrap();
                while ann.tunnel_entry().is_some() {
                    tokio::task::yield_now().await;
                }
                assert!(either.remote_addr() == member_address || either.is_superseded());
            }
            (connection, accepted)
        };
        let (connection, _accepted) = tokio::select! {
            biased;
            both = requests => both,
            () = serve => panic!("the tunnel ended early"),
        };
        connection.closed().await;
    }
}

#[tokio::test]
async fn tunnel_leaves_a_bad_entry_node_only_for_a_healthy_one() {
    let authority = authority();
    let node = |id| Arc::new(listen(mutual(authority.issue_node(NodeId(id), now_ms()).unwrap())));
    let member = node(2);
    let (ended, mut ended_tunnels) = mpsc::channel(64);
    let mut entries = Vec::new();
    for id in [1, 3] {
        let port = tokio::net::TcpListener::bind(loopback()).await.unwrap();
        let state = Arc::new(FakeEntry { member: member.local_addr(), is_cut_off: true.into() });
        let (is_frozen, frozen) = watch::channel(false);
        entries.push((port.local_addr().unwrap(), Arc::clone(&state), is_frozen));
        let (entry, ended) = (node(id), ended.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = port.accept().await {
                let (entry, state, ended, mut frozen) =
                    (Arc::clone(&entry), Arc::clone(&state), ended.clone(), frozen.clone());
                tokio::spawn(async move {
                    let mut serving = entry.serve_tunnel(stream, state);
                    tokio::select! {
                        biased;
                        _ = frozen.wait_for(|is_frozen| *is_frozen) => {}
                        () = &mut serving => return ended.try_send(id).unwrap_or_default(),
                    }
                    // The socket stays open.
                    std::future::pending::<()>().await;
                });
            }
        });
    }
    let endpoints = entries.iter().map(|(address, ..)| Address(address.to_string())).collect();
    let ann = dialer(mutual(authority.issue_client("ann", now_ms()).unwrap())).with_tcp_fallback(endpoints);
    let unresolvable = Address("a name without a port".to_owned());
    let connect = async || {
        let connection = ann.connect(&unresolvable, Class::Client, Some(NodeId(2))).await.unwrap();
        let entry = entries.iter().position(|(address, ..)| *address == connection.remote_addr()).unwrap();
        (connection, entry, member.accept().await.unwrap())
    };
    let before_idle_timeout = Duration::from_millis(IDLE_TIMEOUT_MS - KEEP_ALIVE_MS);

    // Both entry nodes are cut off, so the client rejects each of them in a search, and keeps its tunnel.
    let (connection, first, _accepted) = connect().await;
    let rejected = ended_tunnels.recv().await;
    while ended_tunnels.recv().await == rejected {}
    assert!(futures_util::FutureExt::now_or_never(connection.closed()).is_none());

    entries[1 - first].1.is_cut_off.store(false, Ordering::Relaxed);
    timeout(before_idle_timeout, connection.closed())
        .await
        .expect("the client leaves a node that is cut off");
    let (connection, second, _accepted) = connect().await;
    assert_ne!(second, first);

    entries[first].1.is_cut_off.store(false, Ordering::Relaxed);
    entries[second].2.send_replace(true);
    timeout(before_idle_timeout, connection.closed()).await.expect("the client leaves a silent node");
    assert_eq!(connect().await.1, first);
}
