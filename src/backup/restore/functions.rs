//! The Redis function libraries and the merge functions that a restore stores.
//!
//! Functions belong to no prefix. A restore of all keys brings back all of them, a range that extends to the end the
//! missing ones, and another restore only the missing merge functions of its classes.

use std::collections::BTreeMap;

use bytes::Bytes;
use nodenomad_client::{Client, Error};
use nodenomad_model::data::key::Key;
use nodenomad_net::wire::MergeFunction;
use nodenomad_net::wire::outbox_request::Body;
use nodenomad_node::serve::data::function_rows::{catalog_key, merge_function_name};

use crate::catalog_rows::read_functions;
use crate::functions::{RestoredFunctions, StoredFunctions};

const LIBRARIES_STAY: &str = "the cluster's Redis function libraries differ from the backup's, and stay as they are; \
                              --replace-definitions restores them in a restore of all keys";

/// Which functions a restore wants.
pub(super) struct FunctionScope {
    /// The names of the merge functions, or `None` for all functions.
    pub only: Option<Vec<String>>,
    pub replaces: bool,
    pub may_configure: bool,
}

#[derive(Debug, Default)]
pub(super) struct FunctionChanges {
    pub libraries: Option<StoredFunctions>,
    replaces: bool,
    merge: Vec<MergeFunction>,
}

impl FunctionChanges {
    /// Compares the rows of the `saved` catalog with the cluster's functions.
    pub async fn plan(
        client: &Client,
        saved: &BTreeMap<Key, Bytes>,
        scope: FunctionScope,
        warnings: &mut Vec<String>,
    ) -> Result<FunctionChanges, Error> {
        let replaces = scope.replaces;
        let mut changes = FunctionChanges { replaces, ..FunctionChanges::default() };
        let libraries = StoredFunctions(saved.get(&catalog_key()).cloned().unwrap_or_default());
        if scope.only.is_none() && (replaces || !libraries.is_empty()) {
            match StoredFunctions::read(client).await? {
                current if current == libraries => {}
                current if replaces || current.is_empty() => changes.libraries = Some(libraries),
                _ => warnings.push(LIBRARIES_STAY.to_owned()),
            }
        }
        let is_wanted = |name: &&str| scope.only.as_ref().is_none_or(|only| only.iter().any(|it| it == name));
        let wanted: Vec<(&str, &Key, &Bytes)> = saved
            .iter()
            .filter_map(|(key, source)| Some((merge_function_name(key).filter(is_wanted)?, key, source)))
            .collect();
        if wanted.is_empty() {
            return Ok(changes);
        }
        let at = client.fresh_snapshot().await?.at();
        let current = match read_functions(client, at).await {
            Err(Error::Forbidden(cause) | Error::Invalid(cause)) => {
                warnings.push(format!("cannot restore merge functions: {cause}"));
                return Ok(changes);
            }
            current => current?,
        };
        for (name, key, source) in wanted {
            match current.get(key) {
                Some(own) if own == source => {}
                Some(_) if !replaces => {
                    warnings.push(format!(
                        "the merge function {name} differs from the backup's, and stays as it is"
                    ));
                }
                _ if !scope.may_configure => warnings.push(format!(
                    "the merge function {name} is not restored, because that needs the permission `config`"
                )),
                _ => {
                    let source = String::from_utf8_lossy(source).into_owned();
                    changes.merge.push(MergeFunction { name: name.to_owned(), source, version: 0 });
                }
            }
        }
        Ok(changes)
    }

    pub fn describe(&self) -> Vec<String> {
        let libraries = self.libraries.iter().map(|_| "restore the Redis function libraries".to_owned());
        libraries
            .chain(self.merge.iter().map(|it| format!("restore the merge function {}", it.name)))
            .collect()
    }

    /// Stores the functions, and returns the warnings.
    pub async fn apply(&self, client: &Client) -> Result<Vec<String>, Error> {
        for function in &self.merge {
            client.outbox(None, Body::FunctionSet(function.clone())).await?;
        }
        let Some(libraries) = &self.libraries else { return Ok(Vec::new()) };
        if self.replaces {
            libraries.replace(client).await?;
        } else if libraries.restore(client).await? == RestoredFunctions::Kept {
            return Ok(vec![LIBRARIES_STAY.to_owned()]);
        }
        Ok(Vec::new())
    }
}
