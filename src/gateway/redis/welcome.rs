//! How a connection begins: with TLS or without, which its first byte says, and who it is then.
//!
//! Without TLS others would read what is said, passwords included: so only those on this machine may do without.
//!
//! Promises: whoever is turned away is told why, in words that his program shows him. Does not: wait for long for
//! somebody who says nothing, unless he is on this machine.

use std::io;

use tokio::net::TcpStream;
use tokio::time::timeout;

use super::Door;
use super::stream::Stream;
use super::visitor::{Visitor, is_local};
use nodenomad_gateway::TlsRefusal;
use nodenomad_gateway::tls::{FIRST_BYTE, HANDSHAKE_LIMIT, TlsError};

const NEEDS_TLS: &[u8] =
    b"-ERR from other machines only TLS is spoken here: redis-cli --tls --cacert FILE, which \
                          `nomad cert ca` writes\r\n";

/// Why it did not.
#[derive(Debug, thiserror::Error)]
pub enum Unwelcome {
    #[error("it broke before it began")]
    Io(#[from] io::Error),
    #[error("nothing came")]
    Silent,
    #[error("it came from elsewhere without TLS")]
    Plain,
    #[error("{0}")]
    Certificate(&'static str),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

pub async fn welcome(door: &Door, stream: TcpStream) -> Result<(Stream, Visitor), Unwelcome> {
    let (from, to) = (stream.peer_addr()?, stream.local_addr()?);
    let mut first = [0];
    let read = match is_local(to) {
        true => stream.peek(&mut first).await?,
        false => timeout(HANDSHAKE_LIMIT, stream.peek(&mut first)).await.map_err(|_| Unwelcome::Silent)??,
    };
    let (stream, certified) = match (read, first[0]) {
        (0, _) => return Err(Unwelcome::Silent),
        (_, FIRST_BYTE) => match door.host.accept_tls(stream, from).await {
            Ok((stream, certified)) => (Stream::Layered(Box::new(stream)), certified),
            Err(TlsRefusal::Handshake(error)) => return Err(error.into()),
            Err(TlsRefusal::Certificate(stream, why)) => {
                Stream::Layered(stream).end_with(format!("-NOAUTH {why}\r\n").as_bytes()).await;
                return Err(Unwelcome::Certificate(why));
            }
        },
        _ if is_local(to) => (Stream::Plain(stream), None),
        _ => {
            Stream::Plain(stream).end_with(NEEDS_TLS).await;
            return Err(Unwelcome::Plain);
        }
    };
    let caller = match certified {
        Some(caller) => caller,
        None => door.host.anonymous(from, to, door.guest.as_deref()).await,
    };
    Ok((stream, Visitor { from, to, caller }))
}
