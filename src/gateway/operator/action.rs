//! The response to an action on a node, shard or migration. A dry run returns the same object as the action itself,
//! so a caller can show it before asking for confirmation.

use axum::http::StatusCode;
use axum::http::header::LOCATION;
use axum::response::{AppendHeaders, IntoResponse, Response};
use serde::{Deserialize, Serialize};
use utoipa::{IntoResponses, ToSchema};

use nodenomad_admin::Outcome;
use nodenomad_api::Json;

use super::admin::Warned;
use super::migration_status::Migration;
use super::plans::Plan;
use super::values::ShardName;

/// An action that was performed, or that a dry run would perform.
#[derive(Debug, Default, Serialize, ToSchema)]
pub struct Action {
    pub dry_run: bool,
    pub summary: String,
    /// The equivalent command.
    pub command: String,
    /// What gets worse.
    pub warnings: Vec<String>,
    /// The replicas that the action moves, with bytes and time. Null if nothing is copied between nodes.
    pub plan: Option<Plan>,
    /// The migration that was started or changed.
    pub migration: Option<Migration>,
    /// The new shard of a split, or the absorbed shard of a merge.
    pub shard: Option<ShardName>,
    /// The path at which the progress can be followed, if the cluster continues the work.
    #[serde(skip)]
    pub progress_at: Option<String>,
}

/// The options of an action.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ActionOptions {
    /// Only describe the action.
    #[serde(default)]
    pub dry_run: bool,
}

impl Action {
    pub fn new<T>(outcome: &Outcome<T>, command: String, dry_run: bool) -> Action {
        Action {
            dry_run,
            summary: outcome.summary.clone(),
            command,
            warnings: outcome.warnings.clone(),
            ..Action::default()
        }
    }
}

impl IntoResponse for Action {
    fn into_response(mut self) -> Response {
        let location = self.progress_at.take().filter(|_| !self.dry_run);
        let status = if location.is_some() { StatusCode::ACCEPTED } else { StatusCode::OK };
        let location = AppendHeaders(location.map(|path| (LOCATION, path)));
        Warned(self.warnings.clone(), (status, location, Json(self))).into_response()
    }
}

/// The responses of an action that the cluster continues in the background, for the API description.
#[derive(IntoResponses)]
#[expect(dead_code, reason = "only the derived description is used")]
pub enum Started {
    /// The dry run; nothing was changed
    #[response(status = 200)]
    DryRun(Action),
    /// The action has started
    #[response(status = 202, headers(("Location" = String, description = "The URL that shows the progress")))]
    Accepted(Action),
}

/// Formats the flags that are set, for a command.
pub fn flag(is_set: bool, name: &str) -> String {
    if is_set { format!(" --{name}") } else { String::new() }
}

/// Quotes bytes as one argument for a shell.
pub fn shell_word(bytes: &[u8]) -> String {
    match bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || b"/._-:=".contains(byte)) {
        true => bytes.escape_ascii().to_string(),
        false => format!("$'{}'", bytes.escape_ascii()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_cannot_escape_from_a_shell_word() {
        assert_eq!(shell_word(b"user/7"), "user/7");
        assert_eq!(shell_word(b"a'; rm $HOME\n\xff"), r"$'a\'; rm $HOME\n\xff'");
    }
}
