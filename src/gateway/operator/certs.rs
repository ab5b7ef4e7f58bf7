//! `/v1/certs` and `/v1/ca`: issues certificates, lists and revokes credentials, and rotates the certificate
//! authority (CA).

use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use nodenomad_admin::{access::directory, certs};
use nodenomad_api::{Call, Json, Path, Problem};
use nodenomad_model::wire::CredentialRecord;
use nodenomad_net::identity::{certificate_expiry_ms, fingerprint, pem};
use nodenomad_net::wire::AuthorityState;
use nodenomad_view::access::{self, CredentialView};

use super::admin::{ForCaller, Warned, missing, refused};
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
    Ok(credentials(&directory(call.client()).await.for_caller(&call)?.credentials))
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
) -> Result<Warned<(StatusCode, Json<IssuedCertificate>)>, Problem> {
    let Name(user) = new.user;
    let hint = "openssl req -new -newkey ed25519 -nodes -subj /CN=client";
    let not_pem =
        || refused(&format!("cannot issue a certificate for {user}"), "`csr` is not in PEM format", hint);
    let csr_der = new.csr.as_deref().map(|text| pem::first_block(text).ok_or_else(not_pem)).transpose()?;
    let request = certs::NewCertificate { ttl_ms: new.ttl_ms.map_or(0, |ttl| ttl.0), csr_der };
    let outcome = certs::issue(call.client(), &user, request).await.for_caller(&call)?;
    let (id, identity) = outcome.result;
    let issued = IssuedCertificate {
        id,
        certificate: pem::encode("CERTIFICATE", &identity.cert_der),
        ca_certificate: pem::encode("CERTIFICATE", &identity.ca_der),
        private_key: new.csr.is_none().then(|| pem::encode("PRIVATE KEY", &identity.key_der)),
        expires_at_ms: certificate_expiry_ms(&identity.cert_der).unwrap_or_default(),
    };
    Ok(Warned(outcome.warnings, (StatusCode::CREATED, Json(issued))))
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
) -> Result<Warned<Json<Credentials>>, Problem> {
    let whose = access::revocation_target(&directory(call.client()).await.for_caller(&call)?, &name);
    let whose =
        whose.ok_or_else(|| missing(format!("a user, node or credential `{name}`"), "nomad cert ls"))?;
    let revoked = certs::revoke(call.client(), &name, whose).await.for_caller(&call)?;
    Ok(Warned(revoked.warnings, credentials(&revoked.result)))
}

/// Get the certificate authorities
///
/// The status is 409 if the cluster runs with `--insecure`. Needs the `access` permission.
#[utoipa::path(get, path = "/v1/ca", operation_id = "getAuthorities", tag = "Credentials",
    responses((status = 200, description = "The cluster CA and the gateway CA", body = Authorities)))]
pub async fn get_ca(call: Call, _: NoQuery) -> Result<Json<Authorities>, Problem> {
    let cluster = rotation(certs::authority(call.client()).await.for_caller(&call)?.result);
    let der = certs::gateway_authority(call.client()).await.for_caller(&call)?;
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
) -> Result<Warned<(StatusCode, Json<Rotation>)>, Problem> {
    let started = certs::replace_authority(call.client()).await.for_caller(&call)?;
    Ok(Warned(started.warnings, (StatusCode::ACCEPTED, Json(rotation(started.result)))))
}

/// Stop trusting the previous certificate authority
///
/// The status is 409 unless a rotation has reached the stage `replaced`. Needs the `access` permission.
#[utoipa::path(post, path = "/v1/ca/forget", operation_id = "forgetAuthority", tag = "Credentials",
    request_body = NoOptions, responses((status = 200, description = "The rotation is complete", body = Rotation)))]
pub async fn post_forget(
    call: Call,
    _: NoQuery,
    _: Json<NoOptions>,
) -> Result<Warned<Json<Rotation>>, Problem> {
    let ended = certs::forget_authority(call.client()).await.for_caller(&call)?;
    Ok(Warned(ended.warnings, Json(rotation(ended.result))))
}

fn rotation(state: AuthorityState) -> Rotation {
    Rotation {
        stage: state.stage,
        fingerprint: state.fingerprint,
        waiting_for: state.waiting_for.into_iter().map(NodeName).collect(),
        past_until_ms: non_zero(state.past_until_ms),
    }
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
