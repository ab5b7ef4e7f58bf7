//! `GET /v1/config/history`: the recent changes of cluster settings.

use nodenomad_api::{Call, Code, Json, OrProblem, Problem, Query, Ts};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::metadata::config;
use nodenomad_model::wire::SettingChange;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::members::count_within;
use crate::values::Name;

const LIMIT_MAX: u32 = 1000;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct ChangeParameters {
    /// Returns only the changes of this setting.
    #[param(inline, example = "undo_window_ms", nullable = false)]
    name: Option<Name>,
    /// The maximum number of changes. All are returned by default.
    #[param(minimum = 1, maximum = 1000, nullable = false)]
    limit: Option<u32>,
}

#[derive(Serialize, ToSchema)]
pub(super) struct ConfigHistory {
    /// Newest first.
    changes: Vec<ConfigChange>,
}

/// One change of a setting.
#[derive(Serialize, ToSchema)]
struct ConfigChange {
    ts: Ts,
    at_ms: u64,
    name: String,
    /// The previous value, such as `64MiB`. Null means the default.
    old: Option<String>,
    /// The new value. Null means that the setting was reset.
    new: Option<String>,
    /// The user who made the change, if known.
    user: Option<String>,
}

/// List changes of settings
///
/// The cluster keeps 256 changes. Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/config/history", operation_id = "listSettingChanges", tag = "History", params(ChangeParameters),
    responses((status = 200, description = "The most recent changes", body = ConfigHistory)))]
pub(super) async fn config_history(
    call: Call,
    Query(parameters): Query<ChangeParameters>,
) -> Result<Json<ConfigHistory>, Problem> {
    let limit = count_within("limit", parameters.limit.unwrap_or(LIMIT_MAX), LIMIT_MAX)?;
    let setting = parameters.name.map(|name| config::setting(&name.0)).transpose();
    let setting = setting.map_err(|error| Problem::new(Code::NotFound, error.to_string()))?;
    let changes = call.client().config().await.or_problem("cannot read the history of settings")?.changes;
    let selected = changes.into_iter().rev().filter(|change| setting.is_none_or(|it| it.name == change.name));
    Ok(Json(ConfigHistory { changes: selected.take(limit as usize).map(ConfigChange::from).collect() }))
}

impl From<SettingChange> for ConfigChange {
    fn from(change: SettingChange) -> ConfigChange {
        let (old, new) = change.shown_values();
        let user = Some(change.user).filter(|user| !user.is_empty());
        ConfigChange {
            ts: Ts(change.stamp),
            at_ms: Timestamp(change.stamp).ms(),
            name: change.name,
            old,
            new,
            user,
        }
    }
}
