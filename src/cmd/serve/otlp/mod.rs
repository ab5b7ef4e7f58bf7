//! Exports the slow-request log as OpenTelemetry traces, over OTLP/HTTP with protobuf bodies.
//!
//! Without an endpoint in the environment, nothing starts. The exporter never delays a request or stops the node: it
//! reads from a bounded queue, drops a batch that the collector does not accept, and only warns about an invalid
//! configuration, because `OTEL_*` variables are often set for all programs on a machine.

pub mod messages;
mod spans;

use std::time::Duration;

use nodenomad_net::rng::Rng;
use nodenomad_net::wire::SlowRequest;
use nodenomad_node::counters::slow_log::SlowLog;
use nodenomad_node::run::server::NodeHandle;
use percent_encoding::percent_decode_str;
use prost::Message;
use reqwest::Url;
use reqwest::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use tokio::sync::mpsc;

use crate::output::failure::Failure;
use messages::{
    ExportTraceServiceRequest, InstrumentationScope, KeyValue, Resource, ResourceSpans, ScopeSpans,
};
use spans::SpanBuilder;

/// How long a record waits for others to share its batch.
const BATCH_DELAY: Duration = Duration::from_millis(250);
/// The maximum number of requests in one batch.
const BATCH_MAX: usize = 512;
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct ExportConfig {
    url: Url,
    headers: HeaderMap,
    service: String,
}

/// Starts the exporter if the environment names a collector.
pub fn start(node: NodeHandle) {
    let config = ExportConfig::read(|name| std::env::var(name).ok());
    let connected = config.and_then(|config| config.map(|it| Ok((it.client()?, it))).transpose());
    let (client, config) = match connected {
        Ok(Some(connected)) => connected,
        Ok(None) => return,
        Err(error) => return tracing::warn!(error, "cannot export traces"),
    };
    let log = node.requests.slow_log.clone();
    let Some(records) = log.export() else { return };
    let attributes = vec![
        KeyValue::text("service.name", &config.service),
        KeyValue::text("service.version", env!("CARGO_PKG_VERSION")),
        KeyValue::text("service.instance.id", &node.node.to_string()),
        KeyValue::text("nodenomad.cluster", &node.cluster_id),
    ];
    tracing::info!(collector = config.url.origin().ascii_serialization(), "exporting traces");
    node.until_stopped(
        async move { export(&client, &config.url, Resource { attributes }, records, &log).await },
    );
}

impl ExportConfig {
    /// Reads the standard variables. Returns `None` if they do not ask for traces.
    fn read(variable: impl Fn(&str) -> Option<String>) -> Result<Option<ExportConfig>, String> {
        let get = |name: &str| variable(&format!("OTEL_{name}")).filter(|value| !value.is_empty());
        let is = |name: &str, value: &str| get(name).is_some_and(|found| found.eq_ignore_ascii_case(value));
        let option = |name: &str| {
            get(&format!("EXPORTER_OTLP_TRACES_{name}")).or_else(|| get(&format!("EXPORTER_OTLP_{name}")))
        };
        let with_path = |root: String| format!("{}/v1/traces", root.trim_end_matches('/'));
        let url =
            get("EXPORTER_OTLP_TRACES_ENDPOINT").or_else(|| get("EXPORTER_OTLP_ENDPOINT").map(with_path));
        let Some(url) = url.filter(|_| !is("SDK_DISABLED", "true") && !is("TRACES_EXPORTER", "none")) else {
            return Ok(None);
        };
        if let Some(protocol) = option("PROTOCOL").filter(|protocol| protocol != "http/protobuf") {
            return Err(format!(
                "OTEL_EXPORTER_OTLP_PROTOCOL is {protocol}, but only http/protobuf is supported"
            ));
        }
        // The errors do not repeat the values, which can hold credentials.
        let url = Url::parse(&url).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let url = url.ok_or("OTEL_EXPORTER_OTLP_ENDPOINT is not a URL such as http://localhost:4318")?;
        let headers = option("HEADERS")
            .map_or(Some(HeaderMap::new()), |list| list.split(',').map(parse_header).collect());
        let headers =
            headers.ok_or("OTEL_EXPORTER_OTLP_HEADERS is not a list such as name=value,name=value")?;
        Ok(Some(ExportConfig {
            url,
            headers,
            service: get("SERVICE_NAME").unwrap_or("nodenomad".to_owned()),
        }))
    }

    fn client(&self) -> Result<reqwest::Client, String> {
        nodenomad_net::tls::install_provider();
        let client = reqwest::Client::builder()
            .user_agent(concat!("nomad/", env!("CARGO_PKG_VERSION")))
            .default_headers(self.headers.clone())
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .timeout(EXPORT_TIMEOUT);
        // Plain HTTP needs no root certificates, so it must work on a machine that has none.
        let client = if self.url.scheme() == "http" { client.tls_certs_only([]) } else { client };
        client.build().map_err(describe)
    }
}

fn parse_header(pair: &str) -> Option<(HeaderName, HeaderValue)> {
    let (name, value) = pair.split_once('=')?;
    let mut value = HeaderValue::from_bytes(&percent_decode_str(value.trim()).collect::<Vec<u8>>()).ok()?;
    value.set_sensitive(true);
    Some((name.trim().parse().ok()?, value))
}

async fn export(
    client: &reqwest::Client,
    url: &Url,
    resource: Resource,
    mut records: mpsc::Receiver<SlowRequest>,
    log: &SlowLog,
) {
    let (mut builder, mut is_failing) = (SpanBuilder::new(Rng::system()), false);
    while let Some(first) = records.recv().await {
        if records.len() < BATCH_MAX {
            tokio::time::sleep(BATCH_DELAY).await;
        }
        let waiting = std::iter::from_fn(|| records.try_recv().ok());
        let batch: Vec<SlowRequest> = std::iter::once(first).chain(waiting).take(BATCH_MAX).collect();
        let scope = InstrumentationScope { name: "nodenomad".to_owned() };
        let scope_spans = vec![ScopeSpans { scope, spans: builder.build(&batch) }];
        let resource_spans = vec![ResourceSpans { resource: resource.clone(), scope_spans }];
        let body = ExportTraceServiceRequest { resource_spans }.encode_to_vec();
        let sent = client.post(url.clone()).header(CONTENT_TYPE, "application/x-protobuf").body(body).send();
        let error = match sent.await {
            Ok(response) if response.status().is_success() => None,
            Ok(response) => Some(format!("the collector returned {}", response.status())),
            Err(error) => Some(describe(error)),
        };
        match (&error, is_failing) {
            (Some(error), false) => {
                tracing::warn!(error, "cannot export traces; dropping them until it works again")
            }
            (None, true) => tracing::info!("exporting traces again"),
            _ => {}
        }
        is_failing = error.is_some();
        if is_failing {
            log.not_exported.inc_by(batch.len() as u64);
        }
    }
}

fn describe(error: reqwest::Error) -> String {
    Failure::usage("").caused_by(&error.without_url()).because.join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENDPOINT: &str = "EXPORTER_OTLP_ENDPOINT=http://localhost:4318/";

    fn read(variables: &[&str]) -> Result<Option<ExportConfig>, String> {
        let pairs = || variables.iter().filter_map(|pair| pair.split_once('='));
        ExportConfig::read(|name| {
            pairs().find(|(known, _)| format!("OTEL_{known}") == name).map(|it| it.1.to_owned())
        })
    }

    #[test]
    fn no_exporter_starts_without_an_endpoint() {
        for variables in [
            &["SERVICE_NAME=db", "EXPORTER_OTLP_PROTOCOL=grpc"][..],
            &["EXPORTER_OTLP_ENDPOINT="],
            &[ENDPOINT, "SDK_DISABLED=TRUE"],
            &[ENDPOINT, "TRACES_EXPORTER=none"],
        ] {
            assert!(read(variables).unwrap().is_none(), "{variables:?}");
        }
    }

    #[test]
    fn the_standard_variables_are_understood() {
        let config =
            read(&[ENDPOINT, "EXPORTER_OTLP_HEADERS=a=1, Authorization=Basic%20eA=="]).unwrap().unwrap();
        assert_eq!((config.url.as_str(), &*config.service), ("http://localhost:4318/v1/traces", "nodenomad"));
        assert_eq!(config.headers["authorization"], "Basic eA==");
        let config =
            read(&[ENDPOINT, "EXPORTER_OTLP_TRACES_ENDPOINT=https://localhost/own"]).unwrap().unwrap();
        assert_eq!(config.url.as_str(), "https://localhost/own");
    }

    #[test]
    fn an_invalid_variable_is_named_without_its_secrets() {
        for (variables, name) in [
            (&["EXPORTER_OTLP_ENDPOINT=secret:4318"][..], "ENDPOINT"),
            (&[ENDPOINT, "EXPORTER_OTLP_HEADERS=secret"], "HEADERS"),
            (&[ENDPOINT, "EXPORTER_OTLP_PROTOCOL=grpc"], "PROTOCOL"),
        ] {
            let error = read(variables).unwrap_err();
            assert!(error.contains(name) && !error.contains("secret"), "{error}");
        }
    }
}
