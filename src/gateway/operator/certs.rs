//! `/v1/certs` and `/v1/ca`: issues certificates, lists and revokes credentials, and rotates the certificate
//! authority (CA).

use axum::http::StatusCode;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use nodenomad_api::{Call, Code, Json, Path, Problem};
use nodenomad_model::access::directory::key_id;
use nodenomad_model::wire::CredentialRecord;
use nodenomad_net::identity::{NodeKey, certificate_expiry_ms, fingerprint, pem, request_key_hash};
use nodenomad_net::wire::access_request::Body;
use nodenomad_net::wire::credential_revoke::Whose;
use nodenomad_net::wire::{
    AccessReply, AuthorityRequest, AuthorityRequestKind, CertificateIssue, CredentialRevoke,
};
use nodenomad_view::access::{self, CredentialView};

use super::admin::{self, missing, only, refused};
use super::values::{CredentialTtlMs, Name, NoBody, NoOptions, NoQuery, NodeName, non_zero};

/// A certificate, token or password, without its secret.
#[derive(Serialize, ToSchema)]
pub struct Credential {
    id: String,
    /// A user, or a node such as `n1`.
    owner: String,
    /// `certificate`, `token` or `password`.
    kind: &'static str,
    created_at_ms: u64,
    /// Null if the credential does not expire.
    expires_at_ms: Option<u64>,
}

#[derive(Serialize, ToSchema)]
pub struct Credentials {
    credentials: Vec<Credential>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"user": "ann"})))]
pub struct NewCertificate {
    user: Name,
    /// A fixed lifetime. The default is the setting `client_certificate_ms`.
    ttl_ms: Option<CredentialTtlMs>,
    /// A certificate signing request in PEM format. Without it, the node generates the private key.
    csr: Option<String>,
}

/// A new client certificate. All texts are in PEM format.
#[derive(Serialize, ToSchema)]
pub struct IssuedCertificate {
    /// The ID of the credential.
    id: String,
    certificate: String,
    ca_certificate: String,
    /// The private key, if the node generated it. It is not stored, and is shown only this once.
    private_key: Option<String>,
    expires_at_ms: u64,
}

/// The state of the cluster CA.
#[derive(Serialize, ToSchema)]
pub struct Rotation {
    /// `settled` if no rotation is in progress; otherwise `announced`, `renewing` or `replaced`.
    stage: String,
    /// The fingerprint of the CA that signs client certificates.
    fingerprint: String,
    /// The nodes that have not reached this stage yet.
    waiting_for: Vec<NodeName>,
    /// Certificates from the previous CA are valid until this time.
    past_until_ms: Option<u64>,
}

#[derive(Serialize, ToSchema)]
pub struct Authorities {
    cluster: Rotation,
    /// The CA that signs the certificates of the HTTP and Redis ports, in PEM format.
    gateway_certificate: String,
    gateway_fingerprint: String,
}

/// List credentials
///
/// Lists the certificates, tokens and passwords of all users and nodes. Needs the `access` permission.
#[utoipa::path(get, path = "/v1/certs", operation_id = "listCredentials", tag = "Credentials",
    responses((status = 200, description = "All credentials, ordered by ID", body = Credentials)))]
pub async fn get_all(call: Call, _: NoQuery) -> Result<Json<Credentials>, Problem> {
    Ok(credentials(&admin::directory(&call).await?.credentials))
}

/// Issue a certificate
///
/// Send a signing request to keep the private key on your machine. The status is 409 if the cluster cannot use the
/// request, or if its key is already registered. Needs the `access` permission.
#[utoipa::path(post, path = "/v1/certs", operation_id = "issueCertificate", tag = "Credentials",
    request_body = NewCertificate,
    responses((status = 201, description = "The new certificate", body = IssuedCertificate)))]
pub async fn post(
    call: Call,
    _: NoQuery,
    Json(new): Json<NewCertificate>,
) -> Result<(StatusCode, Json<IssuedCertificate>), Problem> {
    let failed = format!("cannot issue a certificate for {}", new.user.0);
    let unusable =
        |cause: String| refused(&failed, cause, "openssl req -new -newkey ed25519 -nodes -subj /CN=client");
    let (csr_der, key_der) = match &new.csr {
        Some(text) => {
            (pem_body(text).ok_or_else(|| unusable("`csr` is not in PEM format".to_owned()))?, None)
        }
        None => {
            let key =
                NodeKey::generate().map_err(|error| Problem::new(Code::Internal, &failed).because(error))?;
            (key.csr_der, Some(key.key_der))
        }
    };
    let id = key_id(&request_key_hash(&csr_der).map_err(|error| unusable(error.to_string()))?);
    let issue = CertificateIssue {
        user: new.user.0,
        csr_der: csr_der.into(),
        ttl_ms: new.ttl_ms.map_or(0, |ttl| ttl.0),
    };
    let issued = admin::access(&call, Body::CertificateIssue(issue), &failed, "nomad user ls").await?;
    let issued = IssuedCertificate {
        id,
        certificate: pem::encode("CERTIFICATE", &issued.certificate_der),
        ca_certificate: pem::encode("CERTIFICATE", &issued.ca_der),
        private_key: key_der.map(|der| pem::encode("PRIVATE KEY", &der)),
        expires_at_ms: certificate_expiry_ms(&issued.certificate_der).unwrap_or_default(),
    };
    Ok((StatusCode::CREATED, Json(issued)))
}

/// Revoke credentials
///
/// Revokes one credential by its ID, or all credentials of a user or a node. Within a second, every node closes the
/// connections that use them. The status is 409 if no user could manage permissions afterwards, or if a shard would
/// lose its quorum. Needs the `access` permission.
#[utoipa::path(delete, path = "/v1/certs/{name}", operation_id = "revokeCredentials", tag = "Credentials",
    params(("name" = inline(Name), Path, description = "A user, a node or the ID of a credential")),
    responses((status = 200, description = "The revoked credentials", body = Credentials)))]
pub async fn delete(
    call: Call,
    _: NoQuery,
    Path(Name(name)): Path<Name>,
    _: NoBody,
) -> Result<Json<Credentials>, Problem> {
    let whose: Option<Whose> = access::revocation_target(&admin::directory(&call).await?, &name);
    let whose =
        whose.ok_or_else(|| missing(format!("a user, node or credential `{name}`"), "nomad cert ls"))?;
    let body = Body::CredentialRevoke(CredentialRevoke { whose: Some(whose) });
    Ok(credentials(
        &admin::access(&call, body, &format!("cannot revoke {name}"), "nomad cert ls").await?.credentials,
    ))
}

/// Get the certificate authorities
///
/// The status is 409 if the cluster runs with `--insecure`. Needs the `access` permission.
#[utoipa::path(get, path = "/v1/ca", operation_id = "getAuthorities", tag = "Credentials",
    responses((status = 200, description = "The cluster CA and the gateway CA", body = Authorities)))]
pub async fn get_ca(call: Call, _: NoQuery) -> Result<Json<Authorities>, Problem> {
    const FAILED: &str = "cannot read the certificate authority";
    let cluster = rotation(authority(&call, AuthorityRequestKind::AuthorityLook, FAILED).await?)?;
    let der = authority(&call, AuthorityRequestKind::AuthorityGateway, FAILED).await?.ca_der;
    let (gateway_certificate, gateway_fingerprint) = (pem::encode("CERTIFICATE", &der), fingerprint(&der));
    Ok(Json(Authorities { cluster, gateway_certificate, gateway_fingerprint }))
}

/// Replace the certificate authority
///
/// Use this if the CA key may be compromised. Service is not interrupted: nodes renew their certificates first, then
/// clients. The gateway CA changes too. Follow the progress at `/v1/ca`. Needs the `access` permission.
#[utoipa::path(post, path = "/v1/ca/rotate", operation_id = "rotateAuthority", tag = "Credentials",
    request_body = NoOptions, responses((status = 202, description = "The rotation has started", body = Rotation)))]
pub async fn post_rotate(
    call: Call,
    _: NoQuery,
    _: Json<NoOptions>,
) -> Result<(StatusCode, Json<Rotation>), Problem> {
    let reply =
        authority(&call, AuthorityRequestKind::AuthorityReplace, "cannot replace the certificate authority");
    Ok((StatusCode::ACCEPTED, Json(rotation(reply.await?)?)))
}

/// Stop trusting the previous certificate authority
///
/// The status is 409 unless a rotation has reached the stage `replaced`. Needs the `access` permission.
#[utoipa::path(post, path = "/v1/ca/forget", operation_id = "forgetAuthority", tag = "Credentials",
    request_body = NoOptions, responses((status = 200, description = "The rotation is complete", body = Rotation)))]
pub async fn post_forget(call: Call, _: NoQuery, _: Json<NoOptions>) -> Result<Json<Rotation>, Problem> {
    let reply = authority(
        &call,
        AuthorityRequestKind::AuthorityForget,
        "cannot remove the previous certificate authority",
    );
    Ok(Json(rotation(reply.await?)?))
}

async fn authority(call: &Call, kind: AuthorityRequestKind, failed: &str) -> Result<AccessReply, Problem> {
    admin::access(
        call,
        Body::Authority(AuthorityRequest { order: kind.into() }),
        failed,
        "nomad cert rotate-ca --help",
    )
    .await
}

fn rotation(reply: AccessReply) -> Result<Rotation, Problem> {
    let state = *only(Vec::from_iter(reply.authority), "certificate authority")?;
    Ok(Rotation {
        stage: state.stage,
        fingerprint: state.fingerprint,
        waiting_for: state.waiting_for.into_iter().map(NodeName).collect(),
        past_until_ms: non_zero(state.past_until_ms),
    })
}

fn credentials(records: &[CredentialRecord]) -> Json<Credentials> {
    let credential = |CredentialView { id, whose, kind, created_at_ms, expires_at_ms }| Credential {
        id,
        owner: whose,
        kind,
        created_at_ms,
        expires_at_ms: non_zero(expires_at_ms),
    };
    Json(Credentials { credentials: records.iter().map(access::credential).map(credential).collect() })
}

/// Decodes the first block of a PEM text.
fn pem_body(text: &str) -> Option<Vec<u8>> {
    let lines = text.lines().map(str::trim).skip_while(|line| !line.starts_with("-----BEGIN ")).skip(1);
    let encoded: String = lines.take_while(|line| !line.starts_with("-----END ")).collect();
    BASE64_STANDARD.decode(encoded).ok().filter(|der| !der.is_empty())
}
