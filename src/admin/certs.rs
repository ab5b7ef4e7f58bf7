//! Issues certificates, revokes credentials, and rotates the certificate authority (CA).

use bytes::Bytes;
use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, format_nodes};
use nodenomad_model::metadata::access::directory::key_id;
use nodenomad_model::wire::CredentialRecord;
use nodenomad_net::identity::{Identity, NodeKey, request_key_hash};
use nodenomad_net::wire::access_request::Body;
use nodenomad_net::wire::credential_revoke::Whose;
use nodenomad_net::wire::{
    AccessReply, AccessRescue, AuthorityRequest, AuthorityRequestKind, AuthorityState, CertificateIssue,
    CredentialRevoke,
};
use nodenomad_view::humanize::datetime;

use super::error::{Error, ErrorKind};
use super::outcome::Outcome;
use super::request::Request;

/// The warning of [`forget_authority`], which a caller can show beforehand.
pub const FORGET_WARNING: &str = "SDK contexts and CA files from before the rotation will stop working; export them \
                                  again with nomad context export --sdk and nomad cert ca";

pub struct NewCertificate {
    /// A fixed lifetime. 0 uses the setting `client_certificate_ms`.
    pub ttl_ms: u64,
    /// A certificate signing request. Without it, this process generates the private key, which is never sent.
    pub csr_der: Option<Vec<u8>>,
}

/// Returns the ID of the new credential, and its identity. The private key is empty if the caller has supplied a request.
pub async fn issue(
    client: &Client,
    user: &str,
    new: NewCertificate,
) -> Result<Outcome<(String, Identity)>, Error> {
    let what = format!("cannot issue a certificate for {user}");
    let key = new
        .csr_der
        .map_or_else(|| generate_key(&what), |csr_der| Ok(NodeKey { csr_der, key_der: Vec::new() }))?;
    let hash = request_key_hash(&key.csr_der).map_err(|error| {
        Error::new(ErrorKind::Invalid, &what)
            .because(error)
            .hint("openssl req -new -newkey ed25519 -nodes -subj /CN=client")
    })?;
    let issue = CertificateIssue { user: user.to_owned(), csr_der: key.csr_der.into(), ttl_ms: new.ttl_ms };
    let request = Request::access(Body::CertificateIssue(issue), what).hint("nomad user ls");
    let (reply, outcome) =
        request.list(format!("nomad user add {user} --role ROLE, then retry")).send_access(client).await?;
    Ok(outcome
        .with(format!("issued a certificate for {user}"), (key_id(&hash), identity(&reply, key.key_der))))
}

/// Issues a short-lived certificate with full access. The client must use the identity of a node.
pub async fn rescue(client: &Client) -> Result<Outcome<Identity>, Error> {
    const WHAT: &str = "cannot get a certificate";
    let key = generate_key(WHAT)?;
    let request = Request::access(Body::Rescue(AccessRescue { csr_der: key.csr_der.into() }), WHAT);
    let (reply, outcome) = request.send_access(client).await?;
    Ok(outcome
        .with("the rescue was recorded in the node's log and in nomad audit", identity(&reply, key.key_der)))
}

/// Revokes credentials, and returns them. `name` is how the user has referred to `whose`.
pub async fn revoke(
    client: &Client,
    name: &str,
    whose: Whose,
) -> Result<Outcome<Vec<CredentialRecord>>, Error> {
    let warning = match whose {
        Whose::Node(node) => Some(format!(
            "to rebuild the replicas of n{node} on other nodes, run nomad node remove n{node} --force"
        )),
        _ => None,
    };
    let request = Request::access(
        Body::CredentialRevoke(CredentialRevoke { whose: Some(whose) }),
        format!("cannot revoke {name}"),
    );
    let (reply, outcome) = request.hint("nomad cert ls").send_access(client).await?;
    Ok(match reply.credentials.is_empty() {
        true => outcome.with(format!("{name} had no credentials"), Vec::new()),
        false => outcome
            .warn(warning)
            .with(format!("revoked {name} and closed its connections"), reply.credentials),
    })
}

/// Returns the certificate of the CA that signs the certificates of the HTTP and Redis ports.
pub async fn gateway_authority(client: &Client) -> Result<Bytes, Error> {
    const WHAT: &str = "cannot get the gateway CA";
    let (reply, _) =
        authority_request(AuthorityRequestKind::AuthorityGateway, WHAT).send_access(client).await?;
    Some(reply.ca_der).filter(|der| !der.is_empty()).ok_or_else(|| missing_authority(WHAT))
}

/// Returns the stage of the CA's rotation.
pub async fn authority(client: &Client) -> Result<Outcome<AuthorityState>, Error> {
    rotation(client, AuthorityRequestKind::AuthorityLook, "cannot read the certificate authority").await
}

/// Starts a rotation, which the cluster continues by itself.
pub async fn replace_authority(client: &Client) -> Result<Outcome<AuthorityState>, Error> {
    rotation(client, AuthorityRequestKind::AuthorityReplace, "cannot replace the certificate authority").await
}

/// Stops trusting the CA from before the rotation.
pub async fn forget_authority(client: &Client) -> Result<Outcome<AuthorityState>, Error> {
    const WHAT: &str = "cannot remove the previous certificate authority";
    Ok(rotation(client, AuthorityRequestKind::AuthorityForget, WHAT).await?.warn([FORGET_WARNING.to_owned()]))
}

async fn rotation(
    client: &Client,
    kind: AuthorityRequestKind,
    what: &str,
) -> Result<Outcome<AuthorityState>, Error> {
    let (reply, outcome) =
        authority_request(kind, what).hint("nomad cert rotate-ca").send_access(client).await?;
    let state = *reply.authority.ok_or_else(|| missing_authority(what))?;
    let waiting: Vec<NodeId> = state.waiting_for.iter().copied().map(NodeId).collect();
    let waiting =
        if waiting.is_empty() { String::new() } else { format!(": waiting for {}", format_nodes(&waiting)) };
    let summary = match state.stage.as_str() {
        "announced" => format!("distributing the new CA to the nodes{waiting}"),
        "renewing" => format!("nodes are renewing their certificates with the new CA{waiting}"),
        "replaced" => format!(
            "the new CA is active; certificates from the old CA are valid until {}, or until you run nomad \
             cert rotate-ca --now\nSDK contexts and CA files also work until then; export them again with nomad \
             context export --sdk and nomad cert ca\nREST and Redis clients that trust only the gateway-ca of an SDK \
             context need the file from nomad cert ca now",
            datetime(state.past_until_ms)
        ),
        _ => "the cluster has one certificate authority".to_owned(),
    };
    Ok(outcome.with(summary, state))
}

fn authority_request(kind: AuthorityRequestKind, what: &str) -> Request {
    Request::access(Body::Authority(AuthorityRequest { order: kind.into() }), what)
}

fn missing_authority(what: &str) -> Error {
    Error::new(ErrorKind::Internal, what).because("the response contains no certificate authority")
}

fn generate_key(what: &str) -> Result<NodeKey, Error> {
    NodeKey::generate().map_err(|error| Error::new(ErrorKind::Internal, what).because(error))
}

fn identity(issued: &AccessReply, key_der: Vec<u8>) -> Identity {
    Identity { ca_der: issued.ca_der.to_vec(), cert_der: issued.certificate_der.to_vec(), key_der }
}
