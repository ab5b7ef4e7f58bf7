//! `--new-owner`, for the commands that can take a permission from the owner of a view or a backup.

use clap::builder::NonEmptyStringValueParser;

use crate::output::failure::Failure;
use crate::output::ui::Ui;
use nodenomad_admin::{Error, Outcome, users};
use nodenomad_net::wire::Handover;

#[derive(Debug, clap::Args)]
pub struct NewOwner {
    /// User who takes over the views and backups that would otherwise stop
    #[arg(long, value_name = "USER", value_parser = NonEmptyStringValueParser::new())]
    new_owner: Option<String>,
}

impl NewOwner {
    /// Makes a change, and reports it. If it would stop work, lists that work and asks first. Returns false if the user
    /// declines.
    pub async fn apply<T, F>(self, ui: &Ui, change: impl Fn(Option<Handover>) -> F) -> Result<bool, Failure>
    where
        F: Future<Output = Result<Outcome<T>, Error>>,
    {
        let mut result = change(self.new_owner.map(|new_owner| Handover { new_owner })).await;
        if let Some(list) = result.as_ref().err().and_then(users::stopping_work) {
            ui.warn(&list);
            if !ui.confirm("Let this work stop, instead of passing it on with --new-owner USER?")? {
                return Ok(false);
            }
            result = change(Some(Handover::default())).await;
        }
        ui.report(result?);
        Ok(true)
    }
}
