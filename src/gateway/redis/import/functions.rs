//! Copies function libraries into the cluster's catalog, as `FUNCTION RESTORE` does.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use nodenomad_gateway::function_store::{edit_catalog, read_catalog};
use nodenomad_model::clock::time::Timestamp;

use super::error::ImportError;
use super::target::Import;
use crate::script::engine::ScriptEngine;
use crate::script::functions::Library;
use crate::script::libraries::{Libraries, LoadedLibrary};

impl Import {
    /// Runs the top level of each library, which declares its functions. Writes nothing.
    async fn load_libraries(&self, codes: &BTreeSet<Bytes>) -> Result<Libraries, ImportError> {
        let engine = ScriptEngine::new(self.exec, self.rng.fork(), 0);
        let mut libraries = Libraries::default();
        for code in codes {
            let library = Arc::new(Library::new(code.clone()).map_err(ImportError::Functions)?);
            let refused = |why| ImportError::Functions(format!("library {}: {why}", library.name));
            let declarations = engine.declarations(&library).await.map_err(refused)?;
            libraries.add(LoadedLibrary::new(Arc::clone(&library), declarations)).map_err(refused)?;
        }
        libraries.encode().map_err(ImportError::Functions)?;
        Ok(libraries)
    }

    /// Fails unless the source's libraries can be stored. Returns the names of the cluster's other libraries.
    pub(super) async fn check_libraries(&self, codes: &BTreeSet<Bytes>) -> Result<Vec<String>, ImportError> {
        if self.scope.database.is_some() {
            return Ok(Vec::new());
        }
        let new = self.load_libraries(codes).await?;
        let mut others = Vec::new();
        for code in self.stored_libraries(None).await?.difference(codes) {
            let name = Library::new(code.clone()).map_err(ImportError::Functions)?.name;
            if new.all().all(|loaded| loaded.library.name != name) {
                others.push(name);
            } else if !self.options.overwrites {
                return Err(ImportError::LibraryDiffers(name));
            }
        }
        Ok(others)
    }

    /// Replaces the libraries of the same names. With `deletes_others`, the cluster keeps no other library.
    pub(super) async fn store_libraries(
        &self,
        codes: &BTreeSet<Bytes>,
        deletes_others: bool,
    ) -> Result<(), ImportError> {
        let new = self.load_libraries(codes).await?;
        let stored = self.stored_libraries(None).await?;
        if stored == *codes || !deletes_others && stored.is_superset(codes) {
            return Ok(());
        }
        let edit = |stored: &Bytes| {
            let mut libraries =
                if deletes_others { Libraries::default() } else { Libraries::decode(stored)? };
            new.all().for_each(|loaded| _ = libraries.remove(&loaded.library.name));
            new.all().try_for_each(|loaded| libraries.add(loaded.clone()))?;
            libraries.encode()
        };
        self.effects.record(1, edit_catalog(&self.client, edit).await)?.map_err(ImportError::Functions)
    }

    /// The code of the cluster's libraries.
    pub(super) async fn stored_libraries(
        &self,
        at: Option<Timestamp>,
    ) -> Result<BTreeSet<Bytes>, ImportError> {
        let libraries =
            Libraries::decode(&read_catalog(&self.client, at).await?).map_err(ImportError::Functions)?;
        Ok(libraries.all().map(|loaded| loaded.library.code.text().clone()).collect())
    }
}
