//! A gRPC client that frames messages itself, so that it shares no code with the server.

use std::marker::PhantomData;

use base64::Engine;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use bytes::Buf;
use nodenomad_api::proto;
use prost::Message;

use super::client::{Http, Request};
use super::reply::{Reply, Streaming};

/// A failed call.
#[derive(Debug)]
pub struct Status {
    /// The gRPC status code, or `None` if the connection failed.
    pub grpc: Option<u32>,
    /// The node's error object, which is empty if the node sent none.
    pub error: Box<proto::Error>,
}

/// The messages of a response.
pub struct Messages<R>(Streaming, PhantomData<R>);

/// Prefixes a message with the compression flag and its length.
pub fn frame(message: &impl Message) -> Vec<u8> {
    let length = u32::try_from(message.encoded_len()).unwrap();
    [&[0][..], &length.to_be_bytes(), &message.encode_to_vec()].concat()
}

impl Status {
    /// Reads the status from the trailers of a response.
    pub fn of(reply: &Reply) -> Status {
        let error = reply.headers.get("nomad-error-bin").map(|value| {
            let bytes = BASE64_STANDARD_NO_PAD.decode(value.to_str().unwrap().trim_end_matches('=')).unwrap();
            proto::Error::decode(&bytes[..]).unwrap()
        });
        Status {
            grpc: Some(reply.header("grpc-status").parse().unwrap()),
            error: error.unwrap_or_default().into(),
        }
    }

    fn broken(error: std::io::Error) -> Status {
        Status { grpc: None, error: proto::Error { error: error.to_string(), ..Default::default() }.into() }
    }

    /// Asserts the gRPC status and the code of the error object, and returns the object.
    #[track_caller]
    pub fn expect(self, grpc: u32, code: &str) -> proto::Error {
        assert_eq!((self.grpc, self.error.code.as_str()), (Some(grpc), code), "{self:?}");
        assert!(!self.error.hint.is_empty() && !self.error.request_id.is_empty(), "{self:?}");
        *self.error
    }
}

impl Http {
    /// A gRPC request without a body. `method` is a path, or a name in `nomad.v1` such as `Kv/Get`.
    pub fn grpc(&self, method: &str) -> Request {
        let path = if method.starts_with('/') { method.to_owned() } else { format!("/nomad.v1.{method}") };
        self.post(&path).http2().header("content-type", "application/grpc").header("te", "trailers")
    }

    /// Calls a unary method.
    pub async fn call<R: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<R, Status> {
        let mut messages = self.call_streaming(method, request).await?.collect().await?;
        assert_eq!(messages.len(), 1, "{method}");
        Ok(messages.remove(0))
    }

    /// Calls a method that has a stream of responses. The stream returns the node's errors.
    pub async fn call_streaming<R>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<Messages<R>, Status> {
        let response = self.grpc(method).body(frame(request)).try_stream().await.map_err(Status::broken)?;
        let head = &response.head;
        assert_eq!((head.status, head.header("content-type")), (200, "application/grpc"), "{head:?}");
        Ok(Messages(response, PhantomData))
    }
}

impl<R: Message + Default> Messages<R> {
    /// Returns the next message, or `None` if the call has succeeded.
    pub async fn next(&mut self) -> Result<Option<R>, Status> {
        loop {
            let buffer = &mut self.0.buffer;
            if let Some(&[compressed, length @ ..]) = buffer.first_chunk::<5>()
                && let length = u32::from_be_bytes(length) as usize
                && buffer.len() >= 5 + length
            {
                assert_eq!(compressed, 0);
                buffer.advance(5);
                return Ok(Some(R::decode(buffer.split_to(length).freeze()).unwrap()));
            }
            if !self.0.fill().await.map_err(Status::broken)? {
                if !self.0.head.headers.contains_key("grpc-status") {
                    return Err(Status::broken(std::io::ErrorKind::UnexpectedEof.into()));
                }
                assert!(self.0.buffer.is_empty(), "the last message is incomplete");
                let status = Status::of(&self.0.head);
                return if status.grpc == Some(0) { Ok(None) } else { Err(status) };
            }
        }
    }

    pub async fn collect(mut self) -> Result<Vec<R>, Status> {
        let mut messages = Vec::new();
        while let Some(message) = self.next().await? {
            messages.push(message);
        }
        Ok(messages)
    }
}
