//! Serves the web console and the API reference from the files in `console/`.
//!
//! A release build embeds the files, and a debug build reads them from the source tree. The URL of an asset contains a
//! hash of all files, so browsers can cache it forever. During an upgrade, a node refuses the hash of another release
//! instead of mixing the modules of two.

use std::borrow::Cow;
use std::sync::LazyLock;
use std::time::Duration;

use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use rust_embed::Embed;
use serde_json::json;

use super::rest::session::WhoAmI;
use nodenomad_api::{Call, Code, Path, Problem};
use nodenomad_gateway::Host;

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    form-action 'self'; base-uri 'none'; frame-ancestors 'none'";
/// How long the page waits for its first data. Without it, the page requests the data itself.
const FIRST_DATA_TIMEOUT: Duration = Duration::from_millis(250);

#[derive(Embed)]
#[folder = "console"]
struct Files;

static RELEASE_HASH: LazyLock<String> = LazyLock::new(|| {
    let mut names: Vec<Cow<'static, str>> = Files::iter().collect();
    names.sort();
    let mut hasher = blake3::Hasher::new();
    for (name, file) in names.iter().filter_map(|name| Some((name, Files::get(name)?))) {
        hasher.update(name.as_bytes()).update(&file.metadata.sha256_hash());
    }
    hasher.finalize().to_hex()[..12].to_owned()
});

pub fn router() -> Router {
    Router::new()
        .route("/", get(index))
        .route("/docs", get(|| async { page("docs.html", "null") }))
        .route("/assets/{hash}/{*name}", get(asset))
}

async fn index(Extension(host): Extension<Host>, call: Result<Call, Problem>) -> Result<Response, Problem> {
    let monitor = async { nodenomad_operator::first_monitor(call.as_ref().ok()?).await.ok() };
    let monitor = tokio::time::timeout(FIRST_DATA_TIMEOUT, monitor).await.ok().flatten();
    let whoami = call.ok().map(|call| WhoAmI::of(&host, call.caller(), call.via()));
    let data = json!({ "node": host.node().to_string(), "whoami": whoami, "monitor": monitor });
    // Names in the data could otherwise close the script element.
    page("index.html", &data.to_string().replace('<', "\\u003c"))
}

fn page(name: &str, data: &str) -> Result<Response, Problem> {
    let template =
        String::from_utf8_lossy(&file(name)?).replace("{{assets}}", &format!("assets/{}", *RELEASE_HASH));
    let headers = [(CONTENT_TYPE, "text/html; charset=utf-8"), (CONTENT_SECURITY_POLICY, POLICY)];
    Ok((headers, template.replacen("{{data}}", data, 1)).into_response())
}

async fn asset(Path((hash, name)): Path<(String, String)>) -> Result<Response, Problem> {
    if hash != *RELEASE_HASH {
        return Err(
            Problem::new(Code::NotFound, "the file belongs to another release").hint("reload the page")
        );
    }
    let content_type = match name.rsplit_once('.').map(|(_, extension)| extension) {
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    };
    // The files of a debug build change while it runs.
    let caching = if cfg!(debug_assertions) { "no-cache" } else { "public, max-age=31536000, immutable" };
    Ok(([(CONTENT_TYPE, content_type), (CACHE_CONTROL, caching)], file(&name)?).into_response())
}

fn file(name: &str) -> Result<Cow<'static, [u8]>, Problem> {
    let found = Some(name).filter(|name| !name.contains("..")).and_then(Files::get);
    found
        .map(|file| file.data)
        .ok_or_else(|| Problem::new(Code::NotFound, "there is no such file").hint("reload the page"))
}
