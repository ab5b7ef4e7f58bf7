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
use super::visitor::Visitor;
use nodenomad_gateway::tls::{FIRST_BYTE, HANDSHAKE_LIMIT, TlsError};
use nodenomad_node::audit::{Asker, Outcome};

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
    let mut visitor = Visitor { from: stream.peer_addr()?, to: stream.local_addr()?, certificate: None };
    let mut first = [0];
    let read = match visitor.is_here() {
        true => stream.peek(&mut first).await?,
        false => timeout(HANDSHAKE_LIMIT, stream.peek(&mut first)).await.map_err(|_| Unwelcome::Silent)??,
    };
    match (read, first[0]) {
        (0, _) => Err(Unwelcome::Silent),
        (_, FIRST_BYTE) => {
            let stream = door.tls.accept(stream).await?;
            let known = door.tls.who_is(&stream).await;
            let stream = Stream::Layered(Box::new(stream));
            match known {
                Ok(certificate) => {
                    visitor.certificate = certificate;
                    Ok((stream, visitor))
                }
                Err(why) => {
                    let (asker, refused) = (
                        Asker::stranger(&visitor.from.to_string()),
                        Outcome::Refused("forbidden".to_owned()),
                    );
                    let audit = &door.parts.requests.audit;
                    audit.note(&asker, "come to the Redis door with a certificate", &refused, None);
                    stream.end_with(format!("-NOAUTH {why}\r\n").as_bytes()).await;
                    Err(Unwelcome::Certificate(why))
                }
            }
        }
        _ if visitor.is_here() => Ok((Stream::Plain(stream), visitor)),
        _ => {
            Stream::Plain(stream).end_with(NEEDS_TLS).await;
            Err(Unwelcome::Plain)
        }
    }
}
