//! `nomad login`: exchanges a password or token for a client certificate, and saves it as a context.

use nodenomad_client::login::{LoginError, login};
use nodenomad_model::requests::text::BOM;
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::{
    Identity, NodeKey, Peer, UserToken, certificate_expiry_ms, fingerprint, parse_subject, pem,
};
use nodenomad_net::transport::quic::{QuicTransport, Security};
use nodenomad_net::transport::{Address, Transport};
use nodenomad_net::wire::{LoginReply, LoginRequest, PasswordProof, TokenProof, login_request::Proof};
use serde::Serialize;

use crate::cluster::context_file::{Context, Contexts, ENDPOINTS_MAX, invalid_endpoint_message, is_endpoint};
use crate::cluster::global::{Global, TIMEOUT_DEFAULT};
use crate::cluster::session;
use crate::input::secret_input::SecretReader;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::{format, table};

/// The environment variable that can supply the token instead of stdin.
const TOKEN_VARIABLE: &str = "NODENOMAD_USER_TOKEN";
/// The number of hexadecimal digits in a fingerprint.
const FINGERPRINT_CHARS: usize = 64;
/// The maximum number of one user's contexts whose names differ only in their numeric suffix.
const SUFFIX_MAX: u32 = 100;

/// Log in with a password or token, and save a context
///
/// The context's private key is generated on this machine. A password login is valid for 12 hours, and a
/// token login for as long as the token is valid. The password is prompted for, or read from standard input.
#[derive(Debug, clap::Args)]
pub struct Login {
    /// Addresses of cluster nodes
    #[arg(required = true, value_delimiter = ',', value_name = "HOST:PORT", value_parser = parse_endpoint)]
    addresses: Vec<String>,
    /// Log in as this user, with a password
    #[arg(long, value_name = "NAME", conflicts_with = "token", required_unless_present = "token")]
    user: Option<String>,
    /// Log in with a token. The value must be `-`, which reads NODENOMAD_USER_TOKEN or standard input,
    /// because other users can read arguments
    #[arg(long, value_name = "-")]
    token: Option<String>,
    /// Fingerprint of the cluster's CA; not needed if you already have a context for the cluster
    #[arg(long, value_name = "FINGERPRINT")]
    ca: Option<String>,
    /// Name of the new context [default: the user name]
    #[arg(long = "as", value_name = "CONTEXT")]
    called: Option<String>,
}

#[derive(Serialize)]
struct LoginView {
    user: String,
    cluster_id: String,
    context: String,
    file: String,
    expires_at_ms: u64,
}

fn parse_endpoint(text: &str) -> Result<String, String> {
    if is_endpoint(text) { Ok(text.to_owned()) } else { Err(invalid_endpoint_message(text)) }
}

impl Login {
    pub async fn run(self, global: &Global) -> CommandResult {
        let (ui, contexts) = (global.ui(), Contexts::for_current_user()?);
        // Validate the arguments before prompting for a secret.
        let pinned = self.ca_fingerprint(global, &contexts)?;
        let called = self.called.as_deref().map(|name| contexts.path(name).map(|_| name.to_owned()));
        let called = called.transpose()?;
        let proof = self.proof().await?;
        let (identity, reply) = self.authenticate(global, pinned, proof).await?;
        let expires_at_ms = certificate_expiry_ms(&identity.cert_der).unwrap_or_default();
        let name = match called {
            Some(name) => name,
            None => free_name(&contexts, &reply.user, &reply.cluster_id, expires_at_ms)?,
        };
        let others = reply.members.iter().filter(|member| !self.addresses.contains(member));
        let context = Context {
            name: name.clone(),
            cluster_id: reply.cluster_id.clone(),
            endpoints: self.addresses.iter().chain(others).take(ENDPOINTS_MAX).cloned().collect(),
            ..Context::default()
        };
        let current = contexts.current()?;
        let file = contexts.save(&session::with_identity(context, &identity))?;
        if current.is_none() {
            contexts.set_current(&name)?;
        }
        let view = LoginView {
            user: reply.user,
            cluster_id: reply.cluster_id,
            file: file.display().to_string(),
            context: name,
            expires_at_ms,
        };
        let page = || {
            table::pairs(&[
                ("user", view.user.clone()),
                ("context", view.context.clone()),
                ("valid until", format::datetime(view.expires_at_ms)),
            ])
        };
        ui.show(&view, page, || view.context.clone())?;
        if contexts.current()?.as_ref() != Some(&view.context) {
            ui.note(&format!("to switch to this context, run nomad context use {}", view.context));
        }
        Ok(Exit::Done)
    }

    /// Returns the CA fingerprint to pin. The secret is sent only to a server that proves it belongs to that
    /// cluster.
    fn ca_fingerprint(&self, global: &Global, contexts: &Contexts) -> Result<String, Failure> {
        if let Some(input) = &self.ca {
            let digits: String = input.chars().filter(|c| *c != ':').collect::<String>().to_lowercase();
            let is_valid =
                digits.len() == FINGERPRINT_CHARS && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
            return match is_valid {
                true => Ok(digits),
                false => Err(Failure::usage("invalid CA fingerprint")
                    .because(format!("a fingerprint has {FINGERPRINT_CHARS} hexadecimal digits"))
                    .hint("pass the --ca value that nomad user password or nomad user token printed")),
            };
        }
        let known = match &global.context {
            Some(_) => Some(global.target()?.context),
            None => {
                contexts.find_by_endpoint(|known| self.addresses.iter().any(|it| it == known))?.map(|it| it.1)
            }
        };
        let authority = known.and_then(|context| pem::certificates(&context.ca?).ok()?.into_iter().next());
        authority.map(|ca_der| fingerprint(&ca_der)).ok_or_else(|| {
            Failure::usage("the cluster's CA fingerprint is unknown")
                .because("a password or token is sent only to a cluster that proves its identity")
                .hint(
                    "--ca FINGERPRINT (nomad user password and nomad user token print it; ask your \
                     administrator), or -c with a context for that cluster",
                )
        })
    }

    async fn proof(&self) -> Result<Proof, Failure> {
        let Some(input) = &self.token else {
            let user = self.user.clone().expect("clap requires --user or --token");
            let password = SecretReader::from_stdin().line(&format!("password for {user}")).await?;
            return Ok(Proof::Password(PasswordProof { user, password: password.into() }));
        };
        if input != "-" {
            return Err(Failure::usage("a token cannot be passed as an argument")
                .because(
                    "other users of this machine can read arguments; if that was a real token, revoke it \
                     with nomad cert revoke",
                )
                .hint(format!("--token -, with the token in {TOKEN_VARIABLE} or on standard input")));
        }
        let text = match std::env::var(TOKEN_VARIABLE) {
            Ok(text) if !text.is_empty() => text,
            _ => SecretReader::from_stdin().line("token").await?,
        };
        let token: UserToken = text.trim_start_matches(BOM).trim().parse().map_err(|error| {
            Failure::usage("invalid user token")
                .caused_by(&error)
                .hint("create a token with nomad user token NAME")
        })?;
        Ok(Proof::Token(TokenProof { id: token.id.clone(), secret: token.secret().to_vec().into() }))
    }

    async fn authenticate(
        &self,
        global: &Global,
        expect_ca_fingerprint: String,
        proof: Proof,
    ) -> Result<(Identity, LoginReply), Failure> {
        let what = || format!("cannot log in at {}", self.addresses.join(", "));
        let bug =
            |error: &(dyn std::error::Error + 'static)| Failure::new(Exit::Bug, what()).caused_by(error);
        let key = NodeKey::generate().map_err(|error| bug(&error))?;
        let transport =
            QuicTransport::bind(None, Security::JoinOnly { expect_ca_fingerprint }, Exec::Threads);
        let transport =
            transport.map_err(|error| Failure::new(Exit::Unreachable, what()).caused_by(&error))?;
        let addresses: Vec<Address> = self.addresses.iter().cloned().map(Address).collect();
        let transport = transport.with_tcp_fallback(addresses.clone());
        let request = LoginRequest { proof: Some(proof), csr_der: key.csr_der.into() };
        let timeout = global.timeout.unwrap_or(TIMEOUT_DEFAULT);
        let response = login(&transport, Exec::Threads, &addresses, &request, timeout).await;
        let tunnel_entry = transport.tunnel_entry();
        transport.close().await;
        let mut reply = response.map_err(|error| match &error {
            LoginError::Refused(_) => Failure::new(Exit::Forbidden, what())
                .caused_by(&error)
                .hint("retry, or ask a user with the access permission for a new password or token"),
            LoginError::Foreign { .. } => Failure::new(Exit::Forbidden, what())
                .caused_by(&error)
                .hint("check --ca and the address; your secret was not sent to that server"),
            LoginError::Unreachable(_) => {
                Failure::new(Exit::Unreachable, what()).caused_by(&error).hint("retry in a moment")
            }
        })?;
        // Behind a forwarded port, the members' addresses are silent, and their timeouts would hide a later refusal.
        if tunnel_entry.is_some_and(|entry| !reply.members.contains(&entry.to_string())) {
            reply.members.clear();
        }
        let identity = Identity {
            ca_der: reply.ca_der.to_vec(),
            cert_der: reply.certificate_der.to_vec(),
            key_der: key.key_der,
        };
        Ok((identity, reply))
    }
}

/// Chooses a context name: the user name, with a numeric suffix if the existing context of that name belongs
/// to another identity or expires later than the new one.
fn free_name(contexts: &Contexts, user: &str, cluster_id: &str, until_ms: u64) -> Result<String, Failure> {
    for number in 1..=SUFFIX_MAX {
        let name = if number == 1 { user.to_owned() } else { format!("{user}-{number}") };
        if !contexts.path(&name)?.exists() {
            return Ok(name);
        }
        // An unreadable file is not overwritten either.
        let Ok(old) = contexts.get(&name) else { continue };
        let certificate = old.cert.and_then(|cert| pem::certificates(&cert).ok()?.into_iter().next());
        let Some(certificate) = certificate else { continue };
        let is_same_user = parse_subject(&certificate)
            .is_ok_and(|named| named == (cluster_id.to_owned(), Peer::Client(user.to_owned())));
        if is_same_user
            && certificate_expiry_ms(&certificate).is_ok_and(|old_until_ms| old_until_ms <= until_ms)
        {
            return Ok(name);
        }
    }
    Err(Failure::usage(format!("there are already {SUFFIX_MAX} contexts named like `{user}`"))
        .hint("nomad context ls, then remove unused contexts with nomad context rm"))
}
