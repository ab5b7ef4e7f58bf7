//! Authentication and protocol negotiation: `AUTH` and `HELLO`.
//!
//! A connection stays authenticated for as long as its credential is valid. The node verifies the secrets,
//! and other modules check permissions.

use bytes::Bytes;
use nodenomad_gateway::{AuthError, PresentedSecret};
use nodenomad_net::identity::user_token::UserToken;
use nodenomad_resp::reply::{Protocol, Reply};

use crate::connection::session::Session;
use crate::error_replies::SYNTAX;

/// The user of a password that comes without a name.
const DEFAULT_USER: &str = "default";
const NO_AUTH: &str = "NOAUTH Authentication required.";
const WRONG_PASSWORD: &str = "WRONGPASS invalid username-password pair or user is disabled.";

impl Session {
    /// Negotiates the protocol version: `HELLO [3 [AUTH user password] [SETNAME name]]`.
    pub(crate) async fn hello(&mut self, args: &[Bytes]) -> Reply {
        let mut protocol = self.protocol;
        let mut options = args.iter();
        if let Some(version) = options.next() {
            protocol = match &version[..] {
                b"2" => Protocol::Resp2,
                b"3" => Protocol::Resp3,
                _ => return Reply::error("NOPROTO unsupported protocol version"),
            };
        }
        while let Some(option) = options.next() {
            let syntax_error =
                format!("ERR Syntax error in HELLO option '{}'", String::from_utf8_lossy(option));
            let reply = match option.to_ascii_uppercase().as_slice() {
                b"AUTH" => match (options.next(), options.next()) {
                    (Some(user), Some(password)) => {
                        self.authenticate(&[user.clone(), password.clone()]).await
                    }
                    _ => Reply::error(syntax_error),
                },
                b"SETNAME" => match options.next() {
                    Some(name) => self.set_name(name),
                    None => Reply::error(syntax_error),
                },
                _ => Reply::error(syntax_error),
            };
            if reply != Reply::OK {
                return reply;
            }
        }
        if !self.caller.is_authenticated() {
            return self.unauthenticated_error();
        }
        self.protocol = protocol;
        self.hello_reply()
    }

    /// `AUTH [user] password`. A token can take the place of the password.
    pub(crate) async fn authenticate(&mut self, args: &[Bytes]) -> Reply {
        let (user, secret) = match args {
            [secret] => (None, secret),
            [user, secret] => (Some(String::from_utf8_lossy(user).into_owned()), secret),
            _ => return Reply::error(SYNTAX),
        };
        let token = std::str::from_utf8(secret).ok().and_then(|text| text.parse::<UserToken>().ok());
        let proof = match token {
            Some(token) => PresentedSecret::Token {
                id: token.id.clone(),
                secret: Bytes::copy_from_slice(token.secret()),
            },
            None => PresentedSecret::Password {
                user: user.as_deref().unwrap_or(DEFAULT_USER).to_owned(),
                password: secret.clone(),
            },
        };
        match self.gateway.host.authenticate(self.connection.peer.from, proof).await {
            Ok(caller) if user.is_none_or(|user| Some(user.as_str()) == caller.name()) => {
                self.subscription.iter_mut().for_each(|subscription| subscription.set_caller(&caller));
                self.caller = caller;
                Reply::OK
            }
            Err(error @ (AuthError::Busy | AuthError::Replaying)) => {
                Reply::error(format!("TRYAGAIN {error}"))
            }
            Ok(_) | Err(AuthError::Invalid) => Reply::error(WRONG_PASSWORD),
        }
    }

    /// The reply to a connection that has no valid credential.
    pub(crate) fn unauthenticated_error(&self) -> Reply {
        match self.gateway.host.is_replaying() {
            true => Reply::error(format!("TRYAGAIN {}", AuthError::Replaying)),
            false => Reply::error(NO_AUTH),
        }
    }

    /// Whether the connection still has to authenticate.
    pub fn is_unauthenticated(&self) -> bool {
        self.caller.name().is_none() && !self.gateway.host.is_insecure()
    }
}
