//! Creates, lists and drops materialized views.

use nodenomad_client::{Client, Effects};
use nodenomad_model::jobs::data_job::JobKind;
use nodenomad_sql::QueryError;
use nodenomad_sql::views::{View, ViewQuery, ViewStatus};
use nodenomad_view::escape;
use nodenomad_view::humanize::counted;

use super::error::{Error, ErrorKind, after_change};
use super::jobs::{self, JobOptions};
use super::outcome::Outcome;

const LIST: &str = "nomad view ls";

/// Returns the views whose rows the caller is allowed to read, oldest first.
pub async fn list(client: &Client) -> Result<Vec<(View, ViewStatus)>, Error> {
    let mut all = Vec::new();
    for view in definitions(client).await? {
        all.push((view.clone(), status(client, &view).await?));
    }
    Ok(all)
}

pub async fn find(client: &Client, name: &str) -> Result<View, Error> {
    let missing =
        || Error::new(ErrorKind::Missing, format!("there is no view {name} that you can read")).hint(LIST);
    definitions(client).await?.into_iter().find(|view| view.name == name).ok_or_else(missing)
}

pub async fn status(client: &Client, view: &View) -> Result<ViewStatus, Error> {
    view.status(client).await.map_err(|error| failure(format!("cannot read the view {}", view.name), error))
}

/// Creates a view under the empty prefix `target`. Its rows are built in the background.
pub async fn create(
    client: &Client,
    name: &str,
    query: &ViewQuery,
    target: &str,
) -> Result<Outcome<(View, ViewStatus)>, Error> {
    let (client, warnings) = client.collecting_warnings();
    let created = View::create(&client, name, query, target).await;
    let view = created.map_err(|error| failure(format!("cannot create the view {name}"), error))?;
    let status = view.status(&client).await.map_err(|error| {
        let what = format!("the view {name} was created, but cannot be read");
        match error {
            QueryError::Cluster(error) => failure(what, after_change(error).into()).hint(LIST),
            other => Error::new(ErrorKind::Unknown, what).because(other).hint(LIST),
        }
    })?;
    Ok(Outcome::new(format!("building the view {name}"), (view, status)).warn(warnings.take()))
}

/// The dry run of [`create`].
pub async fn check_create(
    client: &Client,
    name: &str,
    query: &ViewQuery,
    target: &str,
) -> Result<Outcome<View>, Error> {
    let checked = View::create_or_check(client, name, query, target, true).await;
    let view = checked.map_err(|error| failure(format!("cannot create the view {name}"), error))?;
    let (source, target) = (escape::cell(view.source.as_bytes()), escape::cell(target.as_bytes()));
    Ok(Outcome::new(format!("the view {name} would read {source}, and only it could write {target}"), view))
}

/// The dry run of [`remove`].
pub async fn check_remove(client: &Client, view: &View) -> Result<Outcome, Error> {
    let View { name, target, .. } = view;
    let checked = jobs::check(client, JobKind::DropView(name.clone()), None).await;
    let warnings = checked.map_err(|error| Error::cluster(format!("cannot drop the view {name}"), error))?;
    let rows = counted(status(client, view).await?.rows, "row", "rows");
    let summary =
        format!("would drop the view {name}, and delete {rows} under {}", escape::cell(target.as_bytes()));
    Ok(Outcome::new(summary, ()).warn(warnings))
}

/// Deletes a view and its rows. If the caller stops waiting, the deletion continues.
pub async fn remove(client: &Client, view: &View, job: &JobOptions<'_>) -> Result<Outcome, Error> {
    let View { name, target, .. } = view;
    let what = format!("cannot drop the view {name}");
    let summary =
        format!("dropped the view {name}, and deleted its rows under {}", escape::cell(target.as_bytes()));
    let outcome = jobs::run(client, JobKind::DropView(name.clone()), job, &Effects::default()).await;
    Ok(outcome.map_err(|error| jobs::failure(&what, error))?.finished(summary, ()))
}

/// Converts the error of an operation on a view.
pub fn failure(what: String, error: QueryError) -> Error {
    match error {
        QueryError::Cluster(error) => Error::cluster(what, error),
        other => Error::new(ErrorKind::Invalid, what).because(other),
    }
}

async fn definitions(client: &Client) -> Result<Vec<View>, Error> {
    View::list(client).await.map_err(|error| Error::cluster("cannot list the views", error))
}
