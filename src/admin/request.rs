//! Sends admin requests to the meta leader. Every operation does so through [`Request::send`], or through a function of
//! the client library whose warnings it collects.

use nodenomad_client::Client;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{AccessReply, AccessRequest, AdminReply, access_request};

use super::error::{Error, ErrorKind};
use super::outcome::Outcome;

/// A request, and the texts of its error.
pub struct Request {
    body: Body,
    what: String,
    hint: Option<String>,
    list: Option<String>,
}

impl Request {
    /// `what` says what failed if the request does.
    pub fn new(body: Body, what: impl ToString) -> Request {
        Request { body, what: what.to_string(), hint: None, list: None }
    }

    /// A request about users, roles or credentials.
    pub fn access(body: access_request::Body, what: impl ToString) -> Request {
        Request::new(Body::Access(AccessRequest { body: Some(body) }), what)
    }

    /// Sets the hint for a refusal.
    pub fn hint(self, hint: impl Into<String>) -> Request {
        Request { hint: Some(hint.into()), ..self }
    }

    /// Sets the hint for an object that does not exist, usually a command that lists the existing ones.
    pub fn list(self, list: impl Into<String>) -> Request {
        Request { list: Some(list.into()), ..self }
    }

    /// With true, the meta leader only checks the request.
    pub fn dry_run(self, dry_run: bool) -> Request {
        Request { body: self.body.or_dry_run(dry_run), ..self }
    }

    /// Returns the response, and an outcome with the cluster's warnings, such as members that did not confirm a change.
    pub async fn send(self, client: &Client) -> Result<(AdminReply, Outcome), Error> {
        match client.admin(self.body.clone()).await {
            Ok(reply) => {
                let outcome = Outcome::default().warn(reply.sentences.clone());
                Ok((reply, outcome))
            }
            Err(error) => {
                let kind = ErrorKind::Cluster { error: Box::new(error), request: Some(Box::new(self.body)) };
                let error = Error::new(kind, self.what);
                Err(Error { hint: self.list.filter(|_| error.is_not_found()).or(self.hint), ..error })
            }
        }
    }

    /// Like [`Request::send`], for a request made with [`Request::access`].
    pub async fn send_access(self, client: &Client) -> Result<(AccessReply, Outcome), Error> {
        let (reply, outcome) = self.send(client).await?;
        Ok((reply.access.unwrap_or_default(), outcome))
    }
}

/// Extracts the record from the response to a change.
pub fn only<T>(mut records: Vec<T>, name: &str, list: &str) -> Result<T, Error> {
    records
        .pop()
        .ok_or_else(|| Error::new(ErrorKind::Unknown, format!("the response contains no {name}")).hint(list))
}
