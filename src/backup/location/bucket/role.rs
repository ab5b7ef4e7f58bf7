//! Temporary S3 credentials of an IAM role, which `object_store` fetches and renews.
//!
//! The user names one source in [`VARIABLE`]. No other source is tried if that one fails or is incomplete.

use std::sync::Arc;

use async_trait::async_trait;
use object_store::CredentialProvider;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential, AwsCredentialProvider};

use super::credentials::Environment;
use super::http::{HttpTransport, RequestError};
use super::{Timeouts, is_plain_http, refused};
use crate::location::error::{BackendError, FailureReason};
use nodenomad_net::error_chain::causes;

pub const VARIABLE: &str = "NODENOMAD_S3_CREDENTIALS";

/// Replaces the errors of a provider. Otherwise its status 404 would mean that a backup file does not exist.
#[derive(Debug)]
struct Role(AwsCredentialProvider);

/// Returns the provider for `source`. `builder` has the bucket and the retry limits. Sends no request.
pub fn provider(
    source: &str,
    mut builder: AmazonS3Builder,
    env: Environment,
    timeouts: Timeouts,
) -> Result<AwsCredentialProvider, BackendError> {
    use AmazonS3ConfigKey as Key;
    let missing =
        |name: &str| BackendError::Refused(FailureReason(format!("{VARIABLE}={source} needs {name}")));
    let required = |name: &str| env(name).ok_or_else(|| missing(name));
    let (key, name, default) = match source {
        "instance" => (
            Key::MetadataEndpoint,
            "AWS_EC2_METADATA_SERVICE_ENDPOINT",
            Some("http://169.254.169.254".to_owned()),
        ),
        "web-identity" => {
            builder = builder
                .with_config(Key::WebIdentityTokenFile, required("AWS_WEB_IDENTITY_TOKEN_FILE")?)
                .with_config(Key::RoleArn, required("AWS_ROLE_ARN")?);
            let region = builder.get_config_value(&Key::Region);
            (
                Key::StsEndpoint,
                "AWS_ENDPOINT_URL_STS",
                region.map(|it| format!("https://sts.{it}.amazonaws.com")),
            )
        }
        "pod-identity" => {
            let file = required("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")?;
            builder = builder.with_config(Key::ContainerAuthorizationTokenFile, file);
            (Key::ContainerCredentialsFullUri, "AWS_CONTAINER_CREDENTIALS_FULL_URI", None)
        }
        _ => {
            return Err(BackendError::Invalid(format!(
                "{VARIABLE} must be instance, web-identity or pod-identity"
            )));
        }
    };
    // A test must name its mock, so that it cannot reach a real service.
    let endpoint = env(name).or(default.filter(|_| !cfg!(test))).ok_or_else(|| missing(name))?;
    let plain = is_plain_http(name, &endpoint)?;
    // A proxy would see the credentials, or return those of its own machine.
    let client = if plain { reqwest::Client::builder().no_proxy() } else { reqwest::Client::builder() };
    let http = HttpTransport::new(client, plain, timeouts).map_err(refused)?;
    let builder = builder
        // The library's last resort is the metadata endpoint, so that never keeps its default.
        .with_config(Key::MetadataEndpoint, &endpoint)
        .with_config(key, endpoint.trim_end_matches('/'))
        .with_http_connector(http);
    Ok(Arc::new(Role(Arc::clone(builder.build().map_err(refused)?.credentials()))))
}

#[async_trait]
impl CredentialProvider for Role {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        self.0.get_credential().await.map_err(|error| {
            let failed = causes(&error).find_map(|cause| cause.downcast_ref::<RequestError>());
            let reason = match failed {
                Some(RequestError::NeverReached(reason)) => reason.clone(),
                _ => FailureReason::from_root_cause(&error),
            };
            object_store::Error::Generic { store: "S3", source: Box::new(RequestError::Role(reason)) }
        })
    }
}
