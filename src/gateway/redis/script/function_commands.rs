//! The subcommands of `FUNCTION`.
//!
//! A change of the libraries is a transaction of its own, so it cannot be part of `MULTI`. The subcommands that describe
//! the libraries return a [`Report`], whose reply is built only when the transaction can account for its memory.

use std::sync::Arc;

use bytes::Bytes;
use nodenomad_gateway::Caller;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::requests::glob;
use nodenomad_net::compile_once;
use nodenomad_resp::reply::Reply;

use super::engine::{RunningFunction, ScriptEngine};
use super::function_dump;
use super::functions::Library;
use super::libraries::{FunctionError, Libraries, LibraryCache, LoadedLibrary, check_limits};
use crate::collections::arguments::{is_flush_mode, is_keyword};
use crate::commands::command_docs::help;
use crate::error_replies::wrong_arity;

pub const NOT_BUSY: &str = "NOTBUSY No scripts in execution right now.";

/// The result of a subcommand.
pub enum FunctionOutcome {
    Replied(Reply),
    Report(Report),
}

/// A description of the libraries.
pub enum Report {
    /// `pattern` is in lower case.
    List {
        pattern: Option<Vec<u8>>,
        with_code: bool,
    },
    Stats(Option<RunningFunction>),
    Dump,
}

/// Executes `FUNCTION` for one caller.
pub struct FunctionCommand<'a> {
    pub engine: &'a ScriptEngine,
    pub cache: &'a LibraryCache,
    pub caller: &'a Caller,
}

/// Whether a subcommand of `FUNCTION` changes the libraries.
pub fn changes_libraries(subcommand: &Bytes) -> bool {
    ["LOAD", "DELETE", "FLUSH", "RESTORE"].iter().any(|name| is_keyword(subcommand, name))
}

impl FunctionCommand<'_> {
    #[compile_once]
    pub async fn execute(&self, args: &[Bytes]) -> Result<FunctionOutcome, FunctionError> {
        let (name, user) = (args[1].to_ascii_lowercase(), self.caller.name().unwrap_or_default());
        Ok(FunctionOutcome::Replied(match (name.as_slice(), &args[2..]) {
            (b"load", [options @ .., code]) => self.load(options, code).await?,
            (b"delete", [name]) => self.delete(name).await?,
            (b"flush", mode @ ([] | [_])) => self.flush(mode).await?,
            (b"restore", [payload]) => self.restore(payload, &"APPEND".into()).await?,
            (b"restore", [payload, policy]) => self.restore(payload, policy).await?,
            (b"list", options) => return self.report(parse_list(options)?),
            (b"dump", []) => return self.report(Report::Dump),
            (b"stats", []) => return self.report(Report::Stats(self.engine.running_function(user))),
            (b"kill", []) => match self.engine.kill_all(user, true) {
                0 => Reply::error(NOT_BUSY),
                _ => Reply::OK,
            },
            (b"help", []) => help("function"),
            (b"flush" | b"restore", [_, ..]) => Reply::error(format!(
                "ERR unknown subcommand or wrong number of arguments for '{}'. Try FUNCTION HELP.",
                args[1].escape_ascii()
            )),
            (b"load" | b"delete" | b"restore" | b"dump" | b"stats" | b"kill" | b"help", _) => {
                wrong_arity(&format!("function|{}", name.escape_ascii()))
            }
            _ => Reply::unknown_subcommand("FUNCTION", &args[1]),
        }))
    }

    /// Code can contain the names and values of any keys.
    fn report(&self, report: Report) -> Result<FunctionOutcome, FunctionError> {
        let has_code = matches!(report, Report::Dump | Report::List { with_code: true, .. });
        if has_code && !self.caller.is_allowed_on_range(Verb::Read, &KeyRange::user()) {
            self.caller.deny("read the code of function libraries");
            return Err(
                "NOPERM reading the code of functions requires the permission `read` on all keys".into()
            );
        }
        Ok(FunctionOutcome::Report(report))
    }

    async fn load(&self, options: &[Bytes], code: &Bytes) -> Result<Reply, FunctionError> {
        self.cache.store.authorize(self.caller, "load a function library")?;
        if let Some(unknown) = options.iter().find(|option| !is_keyword(option, "REPLACE")) {
            return Err(format!("ERR Unknown option given: {}", String::from_utf8_lossy(unknown)).into());
        }
        check_limits(1, code.len())?;
        let loaded = self.prepare(code.clone()).await?;
        let name = &loaded.library.name;
        self.change(&format!("load the function library {name}"), |libraries| {
            if libraries.remove(name) && options.is_empty() {
                return Err(format!("ERR Library '{name}' already exists"));
            }
            libraries.add(loaded.clone())
        })
        .await?;
        Ok(Reply::bulk(name))
    }

    async fn delete(&self, name: &[u8]) -> Result<Reply, FunctionError> {
        let name = String::from_utf8_lossy(name);
        self.change("delete a function library", |libraries| {
            libraries.remove(&name).then_some(()).ok_or_else(|| "ERR Library not found".to_owned())
        })
        .await?;
        Ok(Reply::OK)
    }

    async fn flush(&self, mode: &[Bytes]) -> Result<Reply, FunctionError> {
        if !is_flush_mode(mode) {
            return Err("ERR FUNCTION FLUSH only supports SYNC|ASYNC option".into());
        }
        // The old catalog is not decoded, so this also removes one that is unreadable.
        let empty = |_: &Bytes| Ok::<_, String>(Bytes::new());
        self.cache.store.change(self.caller, "delete all function libraries", empty).await??;
        Ok(Reply::OK)
    }

    async fn restore(&self, payload: &Bytes, policy: &Bytes) -> Result<Reply, FunctionError> {
        const ACTION: &str = "restore function libraries";
        self.cache.store.authorize(self.caller, ACTION)?;
        let [appends, replaces, flushes] =
            ["APPEND", "REPLACE", "FLUSH"].map(|name| is_keyword(policy, name));
        if !(appends || replaces || flushes) {
            return Err(
                "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.".into()
            );
        }
        let mut restored = Libraries::default();
        for code in function_dump::decode(payload)? {
            restored.add(self.prepare(code).await?)?;
            // Declarations can be much larger than the code that computes them.
            check_limits(0, restored.all().map(declared_bytes).sum())?;
        }
        self.change(ACTION, |libraries| {
            if flushes {
                *libraries = Libraries::default();
            }
            // First remove all, because a function may have moved from one restored library to another.
            for loaded in restored.all().filter(|_| replaces) {
                libraries.remove(&loaded.library.name);
            }
            restored.all().try_for_each(|loaded| libraries.add(loaded.clone()))
        })
        .await?;
        Ok(Reply::OK)
    }

    async fn prepare(&self, code: Bytes) -> Result<LoadedLibrary, String> {
        let library = Arc::new(Library::new(code)?);
        let declarations = self.engine.declarations(&library).await?;
        Ok(LoadedLibrary::new(library, declarations))
    }

    async fn change(
        &self,
        action: &str,
        edit: impl Fn(&mut Libraries) -> Result<(), String>,
    ) -> Result<(), FunctionError> {
        let edit_stored = |stored: &Bytes| {
            let mut libraries = Libraries::decode(stored)?;
            edit(&mut libraries)?;
            libraries.encode()
        };
        Ok(self.cache.store.change(self.caller, action, edit_stored).await??)
    }
}

fn declared_bytes(loaded: &LoadedLibrary) -> usize {
    let declarations = loaded.functions.iter().map(|function| &function.declaration);
    declarations.map(|one| one.name.len() + one.description.as_ref().map_or(0, Bytes::len)).sum()
}

fn parse_list(options: &[Bytes]) -> Result<Report, String> {
    let (mut pattern, mut with_code, mut options) = (None, false, options.iter());
    while let Some(option) = options.next() {
        if !with_code && is_keyword(option, "WITHCODE") {
            with_code = true;
        } else if pattern.is_none() && is_keyword(option, "LIBRARYNAME") {
            pattern =
                Some(options.next().ok_or("ERR library name argument was not given")?.to_ascii_lowercase());
        } else {
            return Err(format!("ERR Unknown argument {}", String::from_utf8_lossy(option)));
        }
    }
    Ok(Report::List { pattern, with_code })
}

impl Report {
    pub fn to_reply(&self, libraries: &Libraries) -> Reply {
        match self {
            Report::List { pattern, with_code } => {
                let is_listed = |loaded: &&LoadedLibrary| {
                    let name = loaded.library.name.as_bytes().to_ascii_lowercase();
                    pattern.as_ref().is_none_or(|pattern| glob::matches(pattern, &name))
                };
                Reply::Array(libraries.all().filter(is_listed).map(|one| describe(one, *with_code)).collect())
            }
            Report::Stats(running) => {
                let counts = Reply::fields([
                    ("libraries_count", Reply::Integer(libraries.all().len() as i64)),
                    ("functions_count", Reply::Integer(libraries.function_count() as i64)),
                ]);
                let running = running.as_ref().map_or(Reply::Nil, |running| {
                    Reply::fields([
                        ("name", Reply::Bulk(running.name.clone())),
                        ("command", Reply::bulks(running.command.iter().cloned())),
                        ("duration_ms", Reply::Integer(running.started_at.elapsed().as_millis() as i64)),
                    ])
                });
                Reply::fields([("running_script", running), ("engines", Reply::fields([("LUA", counts)]))])
            }
            Report::Dump => {
                Reply::Bulk(function_dump::encode(libraries.all().map(|one| one.library.code.text())))
            }
        }
    }
}

fn describe(LoadedLibrary { library, functions }: &LoadedLibrary, with_code: bool) -> Reply {
    let functions = functions.iter().map(|function| &function.declaration).map(|declaration| {
        Reply::fields([
            ("name", Reply::bulk(&declaration.name)),
            ("description", Reply::bulk_or_nil(declaration.description.clone())),
            ("flags", Reply::Set(declaration.flag_names().map(Reply::Status).collect())),
        ])
    });
    let fields = [
        ("library_name", Reply::bulk(&library.name)),
        ("engine", Reply::bulk("LUA")),
        ("functions", Reply::Array(functions.collect())),
    ];
    Reply::fields(
        fields
            .into_iter()
            .chain(with_code.then(|| ("library_code", Reply::Bulk(library.code.text().clone())))),
    )
}
