//! `/v1/config`: reads and changes cluster-wide settings. A setting's ETag is the timestamp of its last change.

use axum::http::HeaderMap;
use axum::http::header::ETAG;
use axum::response::{IntoResponse, Response};
use nodenomad_admin::Outcome;
use nodenomad_admin::config::{Change, Changed};
use nodenomad_api::etag::{self, EntityTag};
use nodenomad_api::{Call, Code, Json, OrProblem, Path, Problem, Query, UndoRequest};
use nodenomad_model::metadata::config;
use nodenomad_view::settings::SettingView;
use serde::{Deserialize, Serialize};
use serde_json::json;
use utoipa::{IntoResponses, ToSchema};

use super::admin::{ForCaller, Warned};
use super::dry_run::{DryRun, DryRunQuery};
use super::values::{Name, NoBody, NoQuery, Quantity};

const HINT: &str = "nomad config ls";

/// A cluster-wide setting.
#[derive(Debug, Serialize, ToSchema)]
pub struct Setting {
    pub name: &'static str,
    /// The current value, in `unit`.
    pub value: u64,
    /// The same value with a suffix, such as `5m`, or `auto` if the cluster adapts it.
    pub text: String,
    pub default: u64,
    /// Whether a value is stored, which may equal the default. A reset removes it.
    pub is_set: bool,
    /// `count`, `ms` or `bytes`.
    pub unit: String,
    pub doc: &'static str,
    /// A description of the accepted values.
    pub allowed: String,
    /// The timestamp of the last change, or 0.
    #[serde(skip)]
    pub version: u64,
    /// In the response to a change: the request that reverts it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    undo: Option<UndoRequest>,
}

#[derive(Serialize, ToSchema)]
pub struct Settings {
    /// Ordered by name.
    settings: Vec<Setting>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"value": "5m"})))]
pub struct NewValue {
    value: SettingValue,
}

/// A number in the setting's unit, or text such as `10m` or `64MiB`.
#[derive(Deserialize, ToSchema)]
#[serde(untagged, expecting = "expected a whole number, or text such as 10m or 64MiB")]
enum SettingValue {
    Number(Quantity),
    Text(String),
}

/// The response with one setting, for the API description.
#[derive(IntoResponses)]
#[expect(dead_code, reason = "only the derived description is used")]
pub enum Tagged {
    /// The setting
    #[response(status = 200, headers(("ETag" = String, description = "The version of the setting, for `If-Match`")))]
    Setting(Setting),
}

/// List settings
///
/// Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/config", operation_id = "listSettings", tag = "Settings",
    responses((status = 200, description = "All settings", body = Settings)))]
pub async fn get_all(call: Call, _: NoQuery) -> Result<Json<Settings>, Problem> {
    Ok(Json(Settings { settings: list(&call).await? }))
}

/// Get a setting
///
/// The status is 412 if it has changed since the version in `If-Match`. Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/config/{name}", operation_id = "getSetting", tag = "Settings",
    params(("name" = inline(Name), Path, example = "undo_window_ms"),
        ("If-Match" = Option<String>, Header, nullable = false, pattern = r#"^(\*|(W/)?"[0-9]{1,19}")$"#,
            description = "The setting's current ETag")),
    responses(Tagged))]
pub async fn get(
    call: Call,
    _: NoQuery,
    Path(name): Path<Name>,
    headers: HeaderMap,
) -> Result<Setting, Problem> {
    let expected = etag::expected_versions(&headers)?;
    let setting = read(&call, &name.0).await?;
    if expected.is_some_and(|versions| !versions.contains(&setting.version)) {
        return Err(Problem::new(
            Code::ConditionFailed,
            "the setting is not the version that If-Match names",
        )
        .hint("read the setting without If-Match"));
    }
    Ok(setting)
}

/// Change a setting
///
/// The change takes effect on all nodes immediately. The status is 409 if the setting does not accept the value, and
/// 412 if it has changed since the version in `If-Match`. Needs the `config` permission.
#[utoipa::path(put, path = "/v1/config/{name}", operation_id = "setSetting", tag = "Settings",
    params(("name" = inline(Name), Path, example = "undo_window_ms"), DryRunQuery,
        ("If-Match" = Option<String>, Header, nullable = false, pattern = r#"^(\*|(W/)?"[0-9]{1,19}")$"#,
            description = "The setting's current ETag")),
    request_body = NewValue, responses(Tagged))]
pub async fn put(
    call: Call,
    Query(query): Query<DryRunQuery>,
    Path(name): Path<Name>,
    headers: HeaderMap,
    Json(new): Json<NewValue>,
) -> Result<Response, Problem> {
    let value = match new.value {
        SettingValue::Number(number) => number.0.to_string(),
        SettingValue::Text(text) => text,
    };
    change_if_match(&call, &name.0, Some(value), &headers, query.dry_run).await
}

/// Reset a setting
///
/// Restores the default. The status is 412 if the setting has changed since the version in `If-Match`. Needs the
/// `config` permission.
#[utoipa::path(delete, path = "/v1/config/{name}", operation_id = "resetSetting", tag = "Settings",
    params(("name" = inline(Name), Path, example = "undo_window_ms"), DryRunQuery,
        ("If-Match" = Option<String>, Header, nullable = false, pattern = r#"^(\*|(W/)?"[0-9]{1,19}")$"#,
            description = "The setting's current ETag")),
    responses(Tagged))]
pub async fn delete(
    call: Call,
    Query(query): Query<DryRunQuery>,
    Path(name): Path<Name>,
    headers: HeaderMap,
    _: NoBody,
) -> Result<Response, Problem> {
    change_if_match(&call, &name.0, None, &headers, query.dry_run).await
}

pub async fn list(call: &Call) -> Result<Vec<Setting>, Problem> {
    let reply = call.client().config().await.or_problem("cannot read the settings")?;
    let current = |setting: &config::Setting| {
        let record = reply.settings.iter().find(|it| it.name == setting.name);
        let stored = record.and_then(|it| it.value.as_deref());
        Setting::new(setting, setting.value_of(stored), stored.is_some(), record.map_or(0, |it| it.stamp))
    };
    Ok(config::TABLE.iter().map(current).collect())
}

pub async fn read(call: &Call, name: &str) -> Result<Setting, Problem> {
    let name = definition(name)?.name;
    let found = list(call).await?.into_iter().find(|setting| setting.name == name);
    Ok(found.expect("the list has every defined setting"))
}

/// Sets a setting, or resets it if `value` is `None`.
pub async fn change(
    call: &Call,
    name: &str,
    value: Option<String>,
    if_version: Option<u64>,
) -> Result<Warned<Setting>, Problem> {
    let (changed, setting) = run(call, name, value, if_version, false).await?;
    Ok(Warned(changed.warnings, setting))
}

async fn run(
    call: &Call,
    name: &str,
    value: Option<String>,
    if_version: Option<u64>,
    dry_run: bool,
) -> Result<(Outcome<Changed>, Setting), Problem> {
    let setting = definition(name)?;
    let mut change = Change::new(setting, value).for_caller(call)?;
    (change.if_version, change.dry_run) = (if_version, dry_run);
    let (value, is_set) = (change.value, change.is_set());
    let changed = nodenomad_admin::config::change(call.client(), change).await.for_caller(call).map_err(
        |mut problem| {
            if problem.code == Code::Conflict && if_version.is_some() {
                problem.code = Code::ConditionFailed;
                return problem.hint("read the setting again, then retry");
            }
            problem
        },
    )?;
    let undo = changed.result.undo.as_ref().map(|undo| request_of(setting.name, undo));
    let setting = Setting { undo, ..Setting::new(setting, value, is_set, changed.result.version) };
    Ok((changed, setting))
}

fn request_of(name: &str, change: &Change) -> UndoRequest {
    UndoRequest {
        method: if change.is_set() { "PUT" } else { "DELETE" },
        path: format!("/v1/config/{name}"),
        if_match: change.if_version.map(|version| EntityTag::plain(version).to_string()),
        // As text, because JavaScript rounds large numbers.
        json: change.is_set().then(|| json!({ "value": change.value.to_string() })),
        body_b64: None,
    }
}

fn definition(name: &str) -> Result<&'static config::Setting, Problem> {
    config::setting(name).map_err(|error| Problem::new(Code::NotFound, error.to_string()).hint(HINT))
}

/// Like [`change`], under the condition `If-Match`. The meta leader tests one version at a time.
async fn change_if_match(
    call: &Call,
    name: &str,
    value: Option<String>,
    headers: &HeaderMap,
    dry_run: bool,
) -> Result<Response, Problem> {
    let mut versions = etag::expected_versions(headers)?.unwrap_or_default().into_iter();
    loop {
        match run(call, name, value.clone(), versions.next(), dry_run).await {
            Err(problem) if problem.code == Code::ConditionFailed && !versions.as_slice().is_empty() => {}
            Err(problem) => return Err(problem),
            Ok((checked, setting)) if dry_run => return Ok(DryRun::new(&checked).with(setting)),
            Ok((changed, setting)) => return Ok(Warned(changed.warnings, setting).into_response()),
        }
    }
}

impl Setting {
    fn new(setting: &config::Setting, value: u64, is_set: bool, version: u64) -> Setting {
        let SettingView { name, value, default, unit, doc, shown, .. } =
            SettingView::new(setting, value, is_set);
        let allowed = setting.expected();
        Setting { name, value, text: shown, default, is_set, unit, doc, allowed, version, undo: None }
    }
}

impl IntoResponse for Setting {
    fn into_response(self) -> Response {
        ([(ETAG, EntityTag::plain(self.version).to_header())], Json(self)).into_response()
    }
}
