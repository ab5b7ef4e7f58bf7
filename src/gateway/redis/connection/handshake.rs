//! The handshake of a new connection: detects TLS from the first byte, and determines the initial user.
//!
//! Without TLS, passwords and data could be read on the network, so only connections from localhost may use
//! plain TCP.
//!
//! A rejected client receives an error reply that explains why, which its Redis library can display. A remote
//! client that sends nothing is disconnected after a short timeout. Local clients have no such timeout.

use std::io;
use std::net::SocketAddr;

use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::RedisGateway;
use crate::connection::peer::{Peer, is_local};
use crate::connection::transport::Transport;
use nodenomad_gateway::TlsRefusal;
use nodenomad_gateway::tls::{HANDSHAKE_TIMEOUT, TlsError};
use nodenomad_net::http::TLS_FIRST_BYTE;
use nodenomad_net::listener::socket_owner;

const NEEDS_TLS: &[u8] =
    b"-ERR remote connections require TLS: use redis-cli --tls --cacert FILE; `nomad cert ca` writes \
         that file\r\n";

/// A failed handshake.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error("the connection failed during the handshake")]
    Io(#[from] io::Error),
    #[error("the client sent nothing")]
    NoData,
    #[error("a remote client connected without TLS")]
    TlsRequired,
    #[error("{0}")]
    Certificate(&'static str),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

pub async fn accept(gateway: &RedisGateway, stream: TcpStream) -> Result<(Transport, Peer), HandshakeError> {
    // A listener on `[::]` reports IPv4 addresses as `::ffff:10.0.0.1`.
    let [from, to] = [stream.peer_addr()?, stream.local_addr()?]
        .map(|address| SocketAddr::new(address.ip().to_canonical(), address.port()));
    let mut first = [0];
    let read = match is_local(to) {
        true => stream.peek(&mut first).await?,
        false => timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first))
            .await
            .map_err(|_| HandshakeError::NoData)??,
    };
    let (stream, certified) = match (read, first[0]) {
        (0, _) => return Err(HandshakeError::NoData),
        (_, TLS_FIRST_BYTE) => match gateway.host.accept_tls(stream, from, &[]).await {
            Ok((stream, certified)) => (Transport::Buffered(Box::new(stream)), certified),
            Err(TlsRefusal::Handshake(error)) => return Err(error.into()),
            Err(TlsRefusal::Certificate(stream, why)) => {
                Transport::Buffered(stream).close_with(format!("-NOAUTH {why}\r\n").as_bytes()).await;
                return Err(HandshakeError::Certificate(why));
            }
        },
        _ if is_local(to) => (Transport::Plain(stream), None),
        _ => {
            Transport::Plain(stream).close_with(NEEDS_TLS).await;
            return Err(HandshakeError::TlsRequired);
        }
    };
    let caller = match certified {
        Some(caller) => caller,
        None => {
            let is_admitted = gateway.guest_uid.is_none_or(|uid| socket_owner::uid(from, to) == Some(uid));
            gateway.host.anonymous(from, to, gateway.guest.as_deref().filter(|_| is_admitted)).await
        }
    };
    Ok((stream, Peer { from, to, caller }))
}
