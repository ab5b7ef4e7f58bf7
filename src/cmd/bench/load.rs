//! Preloads the keys that a workload needs.
//!
//! A marker key records the number of loaded keys and their kind of values, so that the next run can skip
//! loading. The marker is written only after all of those keys were acknowledged. Keys deleted since then are
//! not detected.

use bytes::Bytes;
use nodenomad_client::{BatchOperation, Client};
use nodenomad_model::wording::counted;
use nodenomad_view::escape;
use serde::{Deserialize, Serialize};

use crate::bench::keys::{KeyFamily, KeySpace};
use crate::bench::value::{LOADER, ValueGenerator, WriteId};
use crate::output::failure::{Failure, OrFail};
use crate::output::format;
use crate::output::progress::{Progress, Unit};
use crate::output::ui::Ui;

/// The contents of the marker key: what was loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadMarker {
    pub keys: u64,
    pub value_bytes: usize,
    #[serde(default)]
    pub half_random: bool,
}

impl LoadMarker {
    /// Returns true if the values of both markers have the same size and filler.
    pub fn has_values_of(&self, other: &LoadMarker) -> bool {
        (self.value_bytes, self.half_random) == (other.value_bytes, other.half_random)
    }

    /// Reads the marker. Returns `None` if nothing was loaded.
    pub async fn read(client: &Client, keys: &KeySpace) -> Result<Option<LoadMarker>, Failure> {
        let what = || format!("cannot read the load marker under {}", escape::short(keys.prefix(), 60));
        let found = client.get(&keys.marker_key()).await.or_fail(what)?;
        // Treat a foreign or outdated marker as absent.
        Ok(found.and_then(|found| serde_json::from_slice(&found.value).ok()))
    }

    /// Writes the marker.
    pub async fn write(&self, client: &Client, keys: &KeySpace) -> Result<(), Failure> {
        let text = serde_json::to_vec(self).expect("a struct of integers always serializes");
        client.put(&keys.marker_key(), text).await.or_fail(|| update_error(keys)).map(|_| ())
    }

    /// Deletes the marker, so that the next run assumes that nothing is loaded.
    pub async fn delete(client: &Client, keys: &KeySpace) -> Result<(), Failure> {
        client.delete(&keys.marker_key()).await.or_fail(|| update_error(keys)).map(|_| ())
    }
}

/// Writes the first `wanted.keys` keys.
pub async fn load(
    ui: &Ui,
    client: &Client,
    keys: &KeySpace,
    values: &ValueGenerator,
    run: u32,
    wanted: LoadMarker,
) -> Result<(), Failure> {
    let mut progress = Progress::start(ui, "loading", Unit::Keys, Some(wanted.keys));
    let mut batcher = client.batcher();
    for number in 0..wanted.keys {
        let value = values.generate(number, WriteId { run, writer: LOADER, sequence: number });
        let key: Bytes = keys.key(KeyFamily::Values, number);
        if batcher.push(BatchOperation::Put { key, value, ttl: None }).await.is_err() {
            break; // `finish` returns the same error
        }
        progress.set_position(number);
    }
    batcher.finish().await.or_fail(|| "cannot load the keys".to_owned())?;
    let took = progress.finish();
    wanted.write(client, keys).await.map_err(Failure::after_changes)?;
    let rate = (wanted.keys as f64 / took.as_secs_f64().max(0.001)) as u64;
    let (count, rate) = (counted(wanted.keys, "key", "keys"), format::count(rate));
    ui.note(&format!("loaded {count} of {} B at {rate} keys/s", wanted.value_bytes));
    Ok(())
}

fn update_error(keys: &KeySpace) -> String {
    format!("cannot update the load marker under {}", escape::short(keys.prefix(), 60))
}
