//! The cluster's settings, as operators change them ([`nodenomad_model::config`] says what can be set).

use crate::meta::records::Change;
use nodenomad_model::config::{self, ConfigError};
use nodenomad_model::system::SystemKey;
use nodenomad_net::wire::{AdminReply, ConfigSet};

use super::Controller;
use super::admin::AdminError;

impl Controller {
    pub(super) async fn config_set(&self, set: &ConfigSet) -> Result<AdminReply, AdminError> {
        let invalid = |error: ConfigError| AdminError::Invalid(error.to_string());
        let setting = config::setting(&set.name).map_err(invalid)?;
        let name = SystemKey::Config(setting.name.to_owned());
        let seen = self.records.read(&name)?.map(|(_, seen)| seen);
        let change = match (set.reset, seen) {
            (true, None) => return Ok(AdminReply::default()),
            (true, Some(seen)) => Change::default().delete(&name, seen),
            (false, seen) => {
                let value = setting.parse(&set.value).map_err(invalid)?;
                Change::default().put(&name, value.to_string(), seen)
            }
        };
        self.records.commit(change).await?;
        tracing::info!(setting = set.name, value = set.value, reset = set.reset, "setting changed");
        Ok(AdminReply::default())
    }
}
