//! The cluster's function libraries: their stored format, the rules for changing them, and this node's cached copy.
//!
//! Every use of the copy follows a linearizable read that validates it, so a change is in effect on all nodes as soon as
//! it is acknowledged. Concurrent commands share such reads.
//!
//! The stored catalog is empty, or a format version followed by the libraries. Each library is its code, the number of
//! its functions, and for each function its name, its flags, and a description if the byte before it is 1. Numbers and
//! the lengths of strings have four bytes, in big-endian order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Buf, BufMut, Bytes};
use nodenomad_client::Error;
use nodenomad_gateway::function_store::{FunctionStore, FunctionStoreError};
use nodenomad_resp::reply::Reply;
use tokio::sync::Mutex;

use super::functions::{Declaration, Library};
use super::source::InlineBackoff;

/// The maximum number of libraries.
pub const LIBRARIES_MAX: usize = 1000;
/// The maximum size of the stored catalog, which is mostly code.
pub const LIBRARIES_MAX_BYTES: usize = 4 << 20;

const FORMAT_VERSION: u8 = 1;
const UNREADABLE: &str = "ERR cannot read the stored functions; FUNCTION FLUSH deletes them";

/// A function that `FCALL` can run.
#[derive(Debug)]
pub struct Function {
    pub library: Arc<Library>,
    pub declaration: Declaration,
    pub backoff: InlineBackoff,
}

/// A library whose top level has run, with its functions in the order of their registration.
#[derive(Clone, Debug)]
pub struct LoadedLibrary {
    pub library: Arc<Library>,
    pub functions: Vec<Arc<Function>>,
}

/// A set of libraries in which no two functions have the same name.
#[derive(Debug, Default)]
pub struct Libraries {
    by_name: BTreeMap<String, LoadedLibrary>,
    /// By name in lower case.
    functions: BTreeMap<Vec<u8>, Arc<Function>>,
}

/// Why a command on functions failed.
#[derive(Clone, Debug)]
pub enum FunctionError {
    /// The command's error reply.
    Refused(String),
    Cluster(Error),
}

/// This node's copy of the libraries.
pub struct LibraryCache {
    pub store: FunctionStore,
    /// The number of validating reads that have started.
    reads_started: AtomicU64,
    copy: Mutex<CachedCopy>,
}

#[derive(Default)]
struct CachedCopy {
    libraries: Arc<Libraries>,
    digest: Bytes,
    /// The number of the last read that has ended, and (below) its error.
    last_read: u64,
    error: Option<FunctionError>,
}

impl From<String> for FunctionError {
    fn from(reply: String) -> FunctionError {
        FunctionError::Refused(reply)
    }
}

impl From<&str> for FunctionError {
    fn from(reply: &str) -> FunctionError {
        FunctionError::Refused(reply.to_owned())
    }
}

impl From<FunctionStoreError> for FunctionError {
    fn from(error: FunctionStoreError) -> FunctionError {
        match error {
            FunctionStoreError::Cluster(error) => FunctionError::Cluster(error),
            FunctionStoreError::Denied => format!("NOPERM {error}").into(),
        }
    }
}

impl FunctionError {
    /// An error of the cluster fails the whole transaction, and any other error only its command.
    pub fn into_reply(self) -> Result<Reply, Error> {
        match self {
            FunctionError::Refused(reply) => Ok(Reply::error(reply)),
            FunctionError::Cluster(error) => Err(error),
        }
    }
}

impl LoadedLibrary {
    pub fn new(library: Arc<Library>, declarations: Vec<Declaration>) -> LoadedLibrary {
        let function = |declaration| {
            Arc::new(Function {
                library: Arc::clone(&library),
                declaration,
                backoff: InlineBackoff::default(),
            })
        };
        LoadedLibrary { functions: declarations.into_iter().map(function).collect(), library }
    }
}

impl Function {
    fn lookup_name(&self) -> Vec<u8> {
        self.declaration.name.as_bytes().to_ascii_lowercase()
    }
}

impl Libraries {
    /// The libraries, sorted by name.
    pub fn all(&self) -> impl ExactSizeIterator<Item = &LoadedLibrary> {
        self.by_name.values()
    }

    pub fn contains(&self, name: &str) -> bool {
        self.by_name.contains_key(name)
    }

    /// Looks up a function, ignoring case.
    pub fn function(&self, name: &[u8]) -> Option<&Arc<Function>> {
        self.functions.get(&name.to_ascii_lowercase())
    }

    pub fn function_count(&self) -> usize {
        self.functions.len()
    }

    /// Removes a library, and returns whether it existed.
    pub fn remove(&mut self, name: &str) -> bool {
        let Some(removed) = self.by_name.remove(name) else { return false };
        for function in &removed.functions {
            self.functions.remove(&function.lookup_name());
        }
        true
    }

    /// Adds a library, unless its name or that of one of its functions is taken.
    pub fn add(&mut self, loaded: LoadedLibrary) -> Result<(), String> {
        let name = loaded.library.name.clone();
        if self.contains(&name) {
            return Err(format!("ERR Library {name} already exists"));
        }
        if let Some(taken) =
            loaded.functions.iter().find(|new| self.functions.contains_key(&new.lookup_name()))
        {
            return Err(format!("ERR Function {} already exists", taken.declaration.name));
        }
        self.functions.extend(loaded.functions.iter().map(|new| (new.lookup_name(), Arc::clone(new))));
        self.by_name.insert(name, loaded);
        Ok(())
    }

    /// Returns the stored form, or the error reply if it would exceed a limit.
    pub fn encode(&self) -> Result<Bytes, String> {
        fn put_text(stored: &mut Vec<u8>, text: &[u8]) {
            stored.put_u32(text.len() as u32);
            stored.put_slice(text);
        }
        if self.by_name.is_empty() {
            return Ok(Bytes::new());
        }
        let mut stored = vec![FORMAT_VERSION];
        for LoadedLibrary { library, functions } in self.all() {
            put_text(&mut stored, library.code.text());
            stored.put_u32(functions.len() as u32);
            for Declaration { name, description, flags } in functions.iter().map(|one| &one.declaration) {
                put_text(&mut stored, name.as_bytes());
                stored.put_slice(&[*flags, description.is_some().into()]);
                description.iter().for_each(|description| put_text(&mut stored, description));
            }
        }
        check_limits(self.by_name.len(), stored.len())?;
        Ok(stored.into())
    }

    pub fn decode(stored: &Bytes) -> Result<Libraries, String> {
        let (mut libraries, mut rest) = (Libraries::default(), stored.clone());
        if rest.try_get_u8().is_ok_and(|version| version != FORMAT_VERSION) {
            return Err(UNREADABLE.to_owned());
        }
        while !rest.is_empty() {
            take_library(&mut rest).and_then(|loaded| libraries.add(loaded).ok()).ok_or(UNREADABLE)?;
        }
        Ok(libraries)
    }
}

/// Returns the error reply if this number or total size of libraries cannot be stored.
pub fn check_limits(count: usize, bytes: usize) -> Result<(), String> {
    if count > LIBRARIES_MAX || bytes > LIBRARIES_MAX_BYTES {
        return Err(format!(
            "ERR a cluster can have at most {LIBRARIES_MAX} libraries with {LIBRARIES_MAX_BYTES} bytes in total"
        ));
    }
    Ok(())
}

fn take_library(rest: &mut Bytes) -> Option<LoadedLibrary> {
    let library = Library::new(take_text(rest)?).ok()?;
    let declarations = (0..rest.try_get_u32().ok()?).map(|_| {
        let name = String::from_utf8(take_text(rest)?.into()).ok()?;
        let (flags, has_description) = (rest.try_get_u8().ok()?, rest.try_get_u8().ok()? == 1);
        let description = if has_description { Some(take_text(rest)?) } else { None };
        Some(Declaration { name, description, flags })
    });
    Some(LoadedLibrary::new(Arc::new(library), declarations.collect::<Option<_>>()?))
}

fn take_text(rest: &mut Bytes) -> Option<Bytes> {
    let length = rest.try_get_u32().ok()? as usize;
    (length <= rest.len()).then(|| rest.split_to(length))
}

impl LibraryCache {
    pub fn new(store: FunctionStore) -> LibraryCache {
        LibraryCache { store, reads_started: AtomicU64::new(0), copy: Mutex::default() }
    }

    /// Returns the libraries, with every change that was acknowledged before this call.
    pub async fn current(&self) -> Result<Arc<Libraries>, FunctionError> {
        // A read that has already started may miss such a change.
        let too_early = self.reads_started.load(Ordering::SeqCst);
        let mut copy = self.copy.lock().await;
        if copy.last_read <= too_early {
            let number = self.reads_started.fetch_add(1, Ordering::SeqCst) + 1;
            copy.error = self.refresh(&mut copy).await.err();
            copy.last_read = number;
        }
        copy.error.clone().map_or_else(|| Ok(Arc::clone(&copy.libraries)), Err)
    }

    async fn refresh(&self, copy: &mut CachedCopy) -> Result<(), FunctionError> {
        if let Some((stored, digest)) = self.store.read_if_changed(&copy.digest).await? {
            (copy.libraries, copy.digest) = (Arc::new(Libraries::decode(&stored)?), digest);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn library(name: &str, padding: usize) -> LoadedLibrary {
        let code = format!("#!lua name={name}\n{}", " ".repeat(padding));
        let declaration = Declaration { name: name.to_uppercase(), description: Some("d".into()), flags: 5 };
        LoadedLibrary::new(Arc::new(Library::new(code.into()).unwrap()), vec![declaration])
    }

    #[test]
    fn stored_format_is_stable_and_damage_is_detected() {
        let stored =
            Bytes::from_static(b"\x01\0\0\0\x0d#!lua name=a\n\0\0\0\x01\0\0\0\x01A\x05\x01\0\0\0\x01d");
        let libraries = Libraries::decode(&stored).unwrap();
        assert_eq!(libraries.function(b"a").unwrap().declaration, library("a", 0).functions[0].declaration);
        assert_eq!(libraries.encode(), Ok(stored.clone()));
        assert!((2..stored.len()).all(|length| Libraries::decode(&stored.slice(..length)).is_err()));
        assert!(Libraries::decode(&Bytes::from_static(b"\x02")).is_err());
    }

    #[test]
    fn number_and_size_of_libraries_are_bounded() {
        let mut libraries = Libraries::default();
        (0..=LIBRARIES_MAX).for_each(|number| libraries.add(library(&format!("l{number}"), 0)).unwrap());
        assert!(libraries.encode().is_err());
        assert!(libraries.remove("l0") && libraries.encode().is_ok());
        assert!(libraries.remove("l1"));
        libraries.add(library("large", LIBRARIES_MAX_BYTES)).unwrap();
        assert!(libraries.encode().is_err());
    }
}
