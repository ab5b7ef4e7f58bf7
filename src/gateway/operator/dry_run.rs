//! The dry runs of changes whose own response has no summary. The endpoint of the change serves its dry run, so both
//! parse a request in the same way, and fail with the same error.

use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use nodenomad_admin::jobs::Deletion;
use nodenomad_admin::{Error, Outcome};
use nodenomad_api::{Call, Code, Json, Problem};
use nodenomad_model::data::key::KeyRange;
use nodenomad_view::escape;

use super::admin::Warned;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct DryRunQuery {
    /// Makes all checks, and changes nothing. The status is then 200, and the response has `summary` and `warnings`.
    #[serde(default)]
    pub dry_run: bool,
}

/// What a change would do.
#[derive(Serialize, ToSchema)]
pub struct DryRun {
    summary: String,
    /// What gets worse.
    warnings: Vec<String>,
}

#[derive(Serialize)]
struct Merged<T> {
    #[serde(flatten)]
    object: T,
    #[serde(flatten)]
    dry_run: DryRun,
}

impl DryRun {
    pub(crate) fn new<T>(outcome: &Outcome<T>) -> DryRun {
        DryRun { summary: outcome.summary.clone(), warnings: outcome.warnings.clone() }
    }

    /// The response of an endpoint whose status 200 has an `object`, which shows the state after the change.
    pub fn with(self, object: impl Serialize) -> Response {
        Warned(self.warnings.clone(), Json(Merged { object, dry_run: self })).into_response()
    }

    /// The dry run of a deletion by prefix, the number of keys if the caller may read them, and the skipped prefixes.
    pub async fn of_deletion(
        call: &Call,
        range: KeyRange,
    ) -> Result<(DryRun, Option<u64>, Vec<String>), Problem> {
        let place = format!("starting with {}", escape::short(range.start.name(), 60));
        // The deletion is a data request, so a refusal has the status of a failed write.
        let failed = |error: Error| match error.cluster_error() {
            Some(cause) => Problem::from_error(&error.what, cause),
            None => Problem::new(Code::Internal, error.to_string()),
        };
        let deletion = Deletion::plan(call.client(), range, |_| {}).await.map_err(failed)?;
        let checked = deletion.check(call.client(), &place).await.map_err(failed)?;
        Ok((DryRun::new(&checked), deletion.keys, deletion.skipped()))
    }
}

impl IntoResponse for DryRun {
    fn into_response(self) -> Response {
        Warned(self.warnings.clone(), Json(self)).into_response()
    }
}
