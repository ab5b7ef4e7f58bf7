//! A transport that edits the replies to a client, so that a command sees a fault which is costly to cause.
//!
//! It relies on the frames of `nodenomad_net::rpc`, and supports calls, but no streams of payloads.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use nodenomad_client::{Client, Options};
use nodenomad_model::id::NodeId;
use nodenomad_net::kind;
use nodenomad_net::transport::{
    Address, Class, ConnectError, Connection, Peer, Pipe, Transport, TransportCounts,
};
use nodenomad_net::wire::Reply;
use nodenomad_simulation::World;
use nodenomad_simulation::machine::EXEC;
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

const BUFFER_BYTES: usize = 64 << 10;

type Edit = Arc<dyn Fn(&mut Reply) + Send + Sync>;

/// Returns a client of the user `root`, which receives each reply after `edit`.
pub async fn client(world: &World, edit: impl Fn(&mut Reply) + Send + Sync + 'static) -> Client {
    let address = format!("10.0.2.1:{}", world.rng.between(1024, 65_536));
    let inner: Arc<dyn Transport> = Arc::new(world.net.transport(&address, Peer::Client("root".to_owned())));
    let transport = Arc::new(Editing { inner, edit: Arc::new(edit) });
    let endpoints = vec![Address(world.machine(0).address.clone())];
    Client::connect(Options::new(transport, endpoints, EXEC, world.rng.fork())).await.unwrap()
}

struct Editing<T: ?Sized> {
    inner: Arc<T>,
    edit: Edit,
}

impl Transport for Editing<dyn Transport> {
    fn connect(
        &self,
        to: &Address,
        class: Class,
        expect: Option<NodeId>,
    ) -> BoxFuture<'static, Result<Arc<dyn Connection>, ConnectError>> {
        let (connecting, edit) = (self.inner.connect(to, class, expect), self.edit.clone());
        Box::pin(async move {
            let inner: Arc<dyn Connection> = connecting.await?;
            let connection: Arc<dyn Connection> = Arc::new(Editing::<dyn Connection> { inner, edit });
            Ok(connection)
        })
    }

    fn accept(&self) -> BoxFuture<'_, Option<Arc<dyn Connection>>> {
        self.inner.accept()
    }

    fn counts(&self) -> Arc<TransportCounts> {
        self.inner.counts()
    }

    fn local_addr(&self) -> SocketAddr {
        self.inner.local_addr()
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.inner.close()
    }
}

impl Connection for Editing<dyn Connection> {
    fn peer(&self) -> &Peer {
        self.inner.peer()
    }

    fn class(&self) -> Class {
        self.inner.class()
    }

    fn remote_addr(&self) -> SocketAddr {
        self.inner.remote_addr()
    }

    fn open(&self) -> BoxFuture<'_, io::Result<Pipe>> {
        Box::pin(async move {
            let Pipe { reader, writer } = self.inner.open().await?;
            let (edited, to) = duplex(BUFFER_BYTES);
            // The end of the task ends the stream, which is how the client learns of an error.
            drop(EXEC.spawn(relay(reader, to, self.edit.clone())));
            Ok(Pipe { reader: Box::new(edited), writer })
        })
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<Pipe>> {
        self.inner.accept()
    }

    fn closed(&self) -> BoxFuture<'_, ()> {
        self.inner.closed()
    }

    fn close(&self, reason: &str) {
        self.inner.close(reason);
    }
}

async fn relay(
    mut from: Box<dyn AsyncRead + Send + Unpin>,
    mut to: DuplexStream,
    edit: Edit,
) -> io::Result<()> {
    loop {
        let length = from.read_u32_le().await?;
        assert_ne!(length, u32::MAX, "the client has opened a stream of payloads");
        let mut frame = vec![0_u8; length as usize];
        from.read_exact(&mut frame).await?;
        // A frame has 8 bytes of call ID, 2 bytes of kind, and the body.
        if u16::from_le_bytes([frame[8], frame[9]]) == kind::CLIENT_REQUEST {
            let mut reply = Reply::decode(&frame[10..]).unwrap();
            edit(&mut reply);
            frame.truncate(10);
            frame.extend(reply.encode_to_vec());
        }
        to.write_u32_le(frame.len() as u32).await?;
        to.write_all(&frame).await?;
    }
}
