//! Client-side caching for one connection: `CLIENT TRACKING`, `CACHING`, `GETREDIR` and `TRACKINGINFO`, and the keys
//! that its commands add to the [invalidation table](super::tracking_table).
//!
//! An invalidation goes through the mailbox of the connection that read the key, even if it is redirected. The mailbox
//! is emptied only between commands, so an invalidation does not overtake the reply that it invalidates.

use std::sync::Arc;

use bytes::Bytes;
use nodenomad_gateway::CommandKind;
use nodenomad_model::data::key::{KEY_MAX_BYTES, Key};
use nodenomad_model::metadata::class::{Reads, Storage};
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::reply::Reply;

use crate::cluster_errors::to_error_reply;
use crate::collections;
use crate::collections::arguments::{is_keyword, script_keys};
use crate::command_table::{Command, CommandEntry, KeyAccess};
use crate::commands::catalog::find;
use crate::commands::permissions::storage_key;
use crate::commands::strings::{SetCondition, SetOptions};
use crate::connection::connections::{Redirect, TrackingOptions};
use crate::connection::mailbox::Mail;
use crate::connection::session::{Session, Tracking};
use crate::connection::tracking_table::PREFIXES_MAX;
use crate::error_replies::{NOT_AN_INTEGER, SYNTAX};

const DISABLE_FIRST: &str =
    "before disabling tracking for this client, and then re-enabling it with a different mode.";

impl Session {
    /// `CLIENT TRACKING ON|OFF [option ...]`
    pub(crate) async fn client_tracking(&mut self, mode: &Bytes, options: &[Bytes]) -> Result<(), Reply> {
        let (options, mut prefixes) = self.parse_tracking_options(options)?;
        if is_keyword(mode, "OFF") {
            self.tracking = None;
            return Ok(());
        }
        if !is_keyword(mode, "ON") {
            return Err(Reply::error(SYNTAX));
        }
        let current = self.tracking.as_deref();
        check_modes(current.map(|tracking| &tracking.options), &options, &prefixes).map_err(Reply::error)?;
        check_overlaps(current.map_or(&[], |tracking| &tracking.prefixes), &prefixes)
            .map_err(Reply::error)?;
        if options.is_broadcast && prefixes.is_empty() {
            prefixes.push(Bytes::new());
        }
        let was_on = self.tracking.is_some();
        let mut tracking = match self.tracking.take() {
            Some(tracking) => tracking,
            None => {
                let tracker = self.gateway.tracking.register(&self.connection).await;
                let tracker = tracker.map_err(|error| to_error_reply(&error))?;
                Box::new(Tracking {
                    tracker,
                    options: options.clone(),
                    prefixes: Vec::new(),
                    is_marked: false,
                })
            }
        };
        if !tracking.tracker.add_prefixes(&prefixes) {
            self.tracking = was_on.then_some(tracking);
            return Err(too_many_prefixes());
        }
        tracking.prefixes.extend(prefixes);
        tracking.prefixes.sort_unstable();
        tracking.prefixes.dedup();
        tracking.options = options;
        self.tracking = Some(tracking);
        Ok(())
    }

    fn parse_tracking_options(&self, args: &[Bytes]) -> Result<(TrackingOptions, Vec<Bytes>), Reply> {
        let (mut options, mut prefixes, mut args) = (TrackingOptions::default(), Vec::new(), args.iter());
        while let Some(option) = args.next() {
            let mut value = || args.next().ok_or_else(|| Reply::error(SYNTAX));
            match option.to_ascii_uppercase().as_slice() {
                b"BCAST" => options.is_broadcast = true,
                b"OPTIN" => options.is_opt_in = true,
                b"OPTOUT" => options.is_opt_out = true,
                b"NOLOOP" => options.skips_own_writes = true,
                b"PREFIX" => match value()? {
                    prefix if prefix.len() > KEY_MAX_BYTES || prefixes.len() == PREFIXES_MAX => {
                        return Err(too_many_prefixes());
                    }
                    prefix => prefixes.push(Bytes::copy_from_slice(prefix)),
                },
                b"REDIRECT" => {
                    let id = value()?;
                    if options.redirect.is_some() {
                        return Err(Reply::error("ERR A client can only redirect to a single other client"));
                    }
                    options.redirect = Some(self.redirect_to(id)?);
                }
                _ => return Err(Reply::error(SYNTAX)),
            }
        }
        Ok((options, prefixes))
    }

    fn redirect_to(&self, id: &[u8]) -> Result<Redirect, Reply> {
        let id = parse_integer(id).ok_or_else(|| Reply::error(NOT_AN_INTEGER))? as u64;
        let redirect =
            self.gateway.connections.get(id).map(|target| Redirect { id, target: Arc::downgrade(&target) });
        redirect
            .filter(|redirect| redirect.target_for(self.caller.name()).is_some())
            .ok_or_else(|| Reply::error("ERR The client ID you want redirect to does not exist"))
    }

    /// `CLIENT CACHING YES|NO`
    pub(crate) fn client_caching(&mut self, answer: &Bytes) -> Reply {
        let Some(tracking) = &mut self.tracking else {
            return Reply::error(
                "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode \
                 enabled",
            );
        };
        let (answer, mode, is_in_mode) = match answer.to_ascii_uppercase().as_slice() {
            b"YES" => ("YES", "OPTIN", tracking.options.is_opt_in),
            b"NO" => ("NO", "OPTOUT", tracking.options.is_opt_out),
            _ => return Reply::error(SYNTAX),
        };
        if !is_in_mode {
            return Reply::error(format!(
                "ERR CLIENT CACHING {answer} is only valid when tracking is enabled in {mode} mode."
            ));
        }
        tracking.is_marked = true;
        Reply::OK
    }

    /// `CLIENT TRACKINGINFO`
    pub(crate) fn tracking_info(&self) -> Reply {
        let (flags, prefixes) = match self.tracking.as_deref() {
            None => (vec![("off", true)], Vec::new()),
            Some(Tracking { options, prefixes, is_marked, .. }) => {
                let is_broken = |redirect: &Redirect| redirect.target_for(self.caller.name()).is_none();
                let flags = vec![
                    ("on", true),
                    ("bcast", options.is_broadcast),
                    ("optin", options.is_opt_in),
                    ("caching-yes", options.is_opt_in && *is_marked),
                    ("optout", options.is_opt_out),
                    ("caching-no", options.is_opt_out && *is_marked),
                    ("noloop", options.skips_own_writes),
                    ("broken_redirect", options.redirect.as_ref().is_some_and(is_broken)),
                ];
                (flags, prefixes.iter().cloned().map(Reply::Bulk).collect())
            }
        };
        let flags = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| Reply::bulk(name));
        Reply::fields([
            ("flags", Reply::Set(flags.collect())),
            ("redirect", Reply::Integer(self.connection.state().redirect_id())),
            ("prefixes", Reply::Array(prefixes)),
        ])
    }

    /// Tracks the keys of a permitted command that is about to run.
    pub(crate) fn track_command(&mut self, entry: &CommandEntry, args: &[Bytes]) {
        let Some(tracking) = self.tracking.as_deref() else { return };
        // As in Redis, `CLIENT CACHING` before `MULTI` applies to the whole transaction.
        match (entry.command, &self.queue) {
            (Command::Exec, Some(queue)) => {
                let queued = queue.commands.iter().filter_map(|(_, args)| Some((find(&args[0])?, args)));
                queued.for_each(|(entry, args)| self.track_keys(tracking, entry, args));
            }
            (Command::Discard, _) => {}
            (Command::Client | Command::Multi, _) | (_, Some(_)) => return,
            _ => self.track_keys(tracking, entry, args),
        }
        self.tracking.iter_mut().for_each(|tracking| tracking.is_marked = false);
    }

    /// Invalidates the keys that this connection's scripts have written, without waiting for the feed.
    pub(crate) fn invalidate_own_writes(&self, written: Vec<Key>) {
        if let Some(tracking) = self.tracking.as_deref().filter(|tracking| !tracking.options.skips_own_writes)
        {
            written.into_iter().for_each(|key| tracking.tracker.invalidate(key));
        }
    }

    fn track_keys(&self, tracking: &Tracking, entry: &CommandEntry, args: &[Bytes]) {
        let Tracking { tracker, options, is_marked, .. } = tracking;
        let (classes, key_of) =
            (self.gateway.host.classes(), |name: &Bytes| storage_key(self.database, name));
        // The memory tier has no change feed, and a stale read may be older than a change that was reported.
        let is_cacheable = |key: &Key| {
            let class = classes.of(key);
            class.storage != Storage::Memory && class.reads == Reads::Linearizable
        };
        let read: Vec<&Bytes> = match (entry.access, entry.kind()) {
            (KeyAccess::Read, _) if entry.command != Command::Watch => collections::keys(entry, args),
            (_, CommandKind::Script) => script_keys(args),
            (KeyAccess::Write | KeyAccess::ReadWrite, _) if options.skips_own_writes => {
                // `EXEC` can skip its commands without an error, so they are not announced.
                for (name, value) in stored_strings(entry, args).into_iter().filter(|_| self.queue.is_none())
                {
                    key_of(name)
                        .filter(is_cacheable)
                        .into_iter()
                        .for_each(|key| tracker.expect_own_write(key, value));
                }
                return;
            }
            // The feed lags, and the client expects to read its own write.
            (KeyAccess::Write | KeyAccess::ReadWrite, _) => {
                return collections::keys(entry, args)
                    .into_iter()
                    .filter_map(key_of)
                    .for_each(|key| tracker.invalidate(key));
            }
            _ => return,
        };
        if options.is_opt_in && !is_marked || options.is_opt_out && *is_marked {
            return;
        }
        for key in read.into_iter().filter_map(key_of) {
            if !is_cacheable(&key) {
                self.connection.mailbox.send(Mail::Invalidation(Some(vec![key])));
            } else if !options.is_broadcast {
                tracker.track(key);
            }
        }
    }
}

/// The keys and values of a command that stores strings unconditionally.
fn stored_strings<'a>(entry: &CommandEntry, args: &'a [Bytes]) -> Vec<(&'a Bytes, &'a Bytes)> {
    let is_unconditional = |options: &[Bytes]| {
        SetOptions::parse(options).is_ok_and(|options| matches!(options.condition, SetCondition::Always))
    };
    match (entry.command, args) {
        (Command::Set, [_, key, value, options @ ..]) if is_unconditional(options) => vec![(key, value)],
        (Command::Setex | Command::Psetex, [_, key, _, value]) => vec![(key, value)],
        (Command::Mset, [_, pairs @ ..]) => {
            pairs.as_chunks().0.iter().map(|[key, value]| (key, value)).collect()
        }
        _ => Vec::new(),
    }
}

fn check_modes(
    current: Option<&TrackingOptions>,
    new: &TrackingOptions,
    prefixes: &[Bytes],
) -> Result<(), String> {
    let switches_opt =
        |old: &TrackingOptions| new.is_opt_in && old.is_opt_out || new.is_opt_out && old.is_opt_in;
    Err(if !new.is_broadcast && !prefixes.is_empty() {
        "ERR PREFIX option requires BCAST mode to be enabled".to_owned()
    } else if current.is_some_and(|old| old.is_broadcast != new.is_broadcast) {
        format!("ERR You can't switch BCAST mode on/off {DISABLE_FIRST}")
    } else if new.is_broadcast && (new.is_opt_in || new.is_opt_out) {
        "ERR OPTIN and OPTOUT are not compatible with BCAST".to_owned()
    } else if new.is_opt_in && new.is_opt_out {
        "ERR You can't specify both OPTIN mode and OPTOUT mode".to_owned()
    } else if current.is_some_and(switches_opt) {
        format!("ERR You can't switch OPTIN/OPTOUT mode {DISABLE_FIRST}")
    } else {
        return Ok(());
    })
}

fn check_overlaps(existing: &[Bytes], new: &[Bytes]) -> Result<(), String> {
    for (at, prefix) in new.iter().enumerate() {
        for (others, kind) in [(existing, "an existing"), (&new[at + 1..], "another provided")] {
            if let Some(other) =
                others.iter().find(|other| other.starts_with(prefix) || prefix.starts_with(other))
            {
                let (prefix, other) = (String::from_utf8_lossy(prefix), String::from_utf8_lossy(other));
                return Err(format!(
                    "ERR Prefix '{prefix}' overlaps with {kind} prefix '{other}'. Prefixes for a single client must \
                     not overlap."
                ));
            }
        }
    }
    Ok(())
}

fn too_many_prefixes() -> Reply {
    Reply::error(format!(
        "ERR a node tracks at most {PREFIXES_MAX} different prefixes of up to {KEY_MAX_BYTES} bytes"
    ))
}
