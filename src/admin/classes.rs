//! Changes the data classes of key prefixes, and finds candidates for the cold tier.

use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::{self as client, Client};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::metadata::class::{Class, ClassError, Evict, PrefixClass, Storage};
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{ClassChange, IdleShard, PlacementGet, PlacementReport};
use nodenomad_view::classes::{ClassView, display_prefix};
use nodenomad_view::cluster::{Cluster, ShardView};
use nodenomad_view::humanize::{format_duration, short_duration, size};
use nodenomad_view::metadata;
use nodenomad_view::plan::PlanView;
use serde::Serialize;

use super::error::{Error, ErrorKind};
use super::outcome::Outcome;
use super::request::Request;

/// How long a change waits to learn whether its range has keys. After that, it assumes that there are some.
const KEY_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// A change of a prefix's class that is valid by itself. The cluster checks whether it can satisfy the class.
pub struct Change {
    request: ClassChange,
    what: String,
    range: KeyRange,
    parsed: Option<PrefixClass>,
}

#[derive(Clone, Copy)]
pub struct Options {
    /// Deletes the existing keys if they move from disk to memory.
    pub discard: bool,
    /// Proceeds even if the change puts existing keys at risk ([`Changed::loss`]).
    pub force: bool,
    /// Only checks and describes the change.
    pub dry_run: bool,
}

/// The effects of a change.
pub struct Changed {
    /// The prefix's own class before the change, if it had one.
    pub before: Option<ClassView>,
    /// The prefix's own class afterwards. `None` if it was removed.
    pub after: Option<ClassView>,
    /// The class that applies afterwards. After a removal, it is that of a shorter prefix or the default.
    pub effective: ClassView,
    pub shards_added: u32,
    /// The replicas that move afterwards.
    pub plan: PlanView,
    /// False only if the prefix is known to be empty.
    pub has_keys: bool,
    /// How the change puts existing keys at risk, if it does. The command line asks for confirmation.
    pub loss: Option<String>,
}

/// An idle shard that holds data.
#[derive(Serialize)]
pub struct IdleView {
    #[serde(flatten)]
    pub shard: ShardView,
    pub idle_ms: u64,
    /// `auto` or `fixed`.
    pub tier: &'static str,
}

impl Change {
    /// Parses the name and the options of a prefix's new class. Without them, the change removes its class.
    pub fn new(prefix: Bytes, class: Option<(String, Vec<String>)>) -> Result<Change, Error> {
        let verb = if class.is_some() { "set" } else { "remove" };
        let what = format!("cannot {verb} the class of {}", display_prefix(&prefix));
        let invalid = |error: ClassError| {
            Error::new(ErrorKind::Invalid, &what).because(error).hint("nomad class set --help")
        };
        let range = PrefixClass::range_of(&prefix).map_err(invalid)?;
        let parse =
            |(name, options): &(String, Vec<String>)| PrefixClass::new(&prefix, Class::parse(name, options)?);
        let parsed = class.as_ref().map(parse).transpose().map_err(invalid)?;
        if parsed.as_ref().is_some_and(|parsed| parsed.class.has_former_default_reads()) {
            return Err(Error::new(ErrorKind::Invalid, &what)
                .because("the classes session and ephemeral cannot have reads=session")
                .hint("start from the class persistent, as in: persistent ttl=30m renew=yes backup=no reads=session"));
        }
        let record = parsed.as_ref().map(PrefixClass::to_record).unwrap_or_default();
        Ok(Change {
            request: ClassChange {
                prefix,
                class: record.class,
                options: record.options,
                ..ClassChange::default()
            },
            what,
            range,
            parsed,
        })
    }
}

/// Makes a change, and waits until it is in force.
pub async fn change(
    client: &Client,
    change: &Change,
    Options { discard, force, dry_run }: Options,
) -> Result<Outcome<Changed>, Error> {
    let Change { request, what, range, parsed } = change;
    let mut classes =
        client.newest_map().await.map_err(|error| Error::cluster(what, error))?.classes().clone();
    let old = classes.of(&range.start).clone();
    match parsed {
        Some(class) => classes.insert(class.clone()),
        None => classes.remove(&request.prefix),
    }
    let effective = ClassView::new(classes.find(&range.start).map(|owner| &**owner));
    // The user may not be allowed to read the range, and its shard may have no quorum.
    let reader = client.with_timeout(KEY_PROBE_TIMEOUT);
    let first_key = reader.first_key(range.clone()).await;
    let has_keys = !matches!(first_key, Ok(None));
    let has = if first_key.is_ok() { "has" } else { "may have" };
    let label = display_prefix(&request.prefix);
    let loss = possible_loss(&old, &effective.definition, discard).filter(|_| has_keys);
    let loss = loss.map(|loss| format!("{label} {has} keys, and {loss}"));
    let refusal = loss.clone().filter(|_| !force && !dry_run);

    // A change that needs `force` is still checked, because the option would not help against another refusal.
    let request = ClassChange { discard, dry_run: dry_run || refusal.is_some(), ..request.clone() };
    let reply = client.change_class_and_wait(request).await;
    let reply = reply.map_err(|error| {
        let hint = match error {
            client::Error::NotFound(_) | client::Error::Unknown(_) => Some("nomad class ls"),
            client::Error::Invalid(_) => {
                Some("change the options (nomad class set --help), or the cluster (nomad status)")
            }
            _ => None,
        };
        Error { hint: hint.map(str::to_owned), ..Error::cluster(what, error) }
    })?;
    if let Some(loss) = refusal {
        return Err(Error::new(ErrorKind::Refused, what).because(format!("{loss}; force=true accepts that")));
    }
    let effects = reply.class.unwrap_or_default();
    let (is, adds) = if dry_run { ("would be", "would add") } else { ("is now", "added") };
    let shards = match effects.shards_added {
        0 => String::new(),
        1 => format!("; this {adds} 1 shard"),
        count => format!("; this {adds} {count} shards"),
    };
    let summary = format!("{label} {is} {}{shards}", effective.definition);
    let existing = warnings_for_existing_keys(&old, &effective.definition).into_iter().filter(|_| has_keys);
    let warnings = reply.sentences.into_iter().chain(effects.warnings).chain(existing).chain(loss.clone());
    let view = |record: Option<_>| Some(ClassView::new(Some(&PrefixClass::from_record(&record?).ok()?)));
    let changed = Changed {
        before: view(effects.before),
        after: view(effects.after),
        effective,
        shards_added: effects.shards_added,
        plan: PlanView::new(&reply.plan.unwrap_or_default()),
        has_keys,
        loss,
    };
    Ok(Outcome::new(summary, changed).warn(warnings))
}

/// Returns the classes that the nodes do not satisfy, and the shards that have been idle for `idle_ms`. 0 uses the
/// setting `cold_after_ms`.
pub async fn placement(client: &Client, idle_ms: u64) -> Result<PlacementReport, Error> {
    let request = Request::new(Body::PlacementGet(PlacementGet { idle_ms }), "cannot list the idle ranges");
    Ok(*request.send(client).await?.0.placement.unwrap_or_default())
}

/// Lists the idle shards outside the cold tier that hold data. See [`placement`].
pub async fn advise(client: &Client, idle_ms: u64) -> Result<Outcome<Vec<IdleView>>, Error> {
    let report = placement(client, idle_ms).await?;
    let unreadable = |error| Error::cluster("cannot get the status of the shards", error);
    let status = client.status().await.map_err(unreadable)?;
    let map = client.newest_map().await.map_err(unreadable)?;
    let shards = Cluster::new(&metadata::to_wire(client, &map), &status).shards();
    let view = |idle: &IdleShard| {
        let shard = shards[shards.binary_search_by_key(&idle.shard, |shard| shard.id).ok()?].clone();
        let tier = if idle.automatic { "auto" } else { "fixed" };
        (shard.bytes > 0).then_some(IdleView { shard, idle_ms: idle.idle_ms, tier })
    };
    let idle: Vec<IdleView> = report.idle.iter().filter_map(view).collect();
    let period = short_duration(report.idle_ms);
    let summary = match idle.iter().map(|idle| idle.shard.bytes).sum::<u64>() {
        0 => format!("no data outside the cold tier is known to be unused for {period}"),
        bytes => format!(
            "{} unused for {period}; to move it: nomad class set PREFIX persistent tier=auto",
            size(bytes)
        ),
    };
    let warning = report.observed_ms.filter(|observed_ms| *observed_ms < report.idle_ms).map(|observed_ms| {
        format!(
            "use has been observed for only {}, since the last election of the meta leader; it is stored once a node \
             has the label storage=cold",
            format_duration(observed_ms / 1000 * 1000)
        )
    });
    Ok(Outcome::new(summary, idle).warn(warning))
}

fn warnings_for_existing_keys(before: &Class, after: &Class) -> Vec<String> {
    let stays_on_disk = before.storage != Storage::Memory && after.storage != Storage::Memory;
    let warnings = [
        (
            before.ttl_ms.is_none() && after.ttl_ms.is_some(),
            "existing keys without a TTL get one when they are replaced, but not when they are incremented or updated",
        ),
        (
            before.ttl_ms.is_some() && after.ttl_ms.is_none(),
            "existing keys still expire unless they are replaced",
        ),
    ];
    warnings
        .into_iter()
        .filter(|(applies, _)| *applies && stays_on_disk)
        .map(|(_, text)| text.to_owned())
        .collect()
}

/// Describes how the change puts existing keys at risk, unless the user has already asked for that.
fn possible_loss(before: &Class, after: &Class, discard: bool) -> Option<String> {
    let limit = |class: &Class| class.disk_limit().filter(|_| class.evict != Evict::No).unwrap_or(u64::MAX);
    let [was_on_disk, is_on_disk] = [before, after].map(|class| class.storage != Storage::Memory);
    let stays_on_disk = was_on_disk && is_on_disk;
    let risks = [
        (!was_on_disk && is_on_disk && !discard, "they are lost when they leave the memory tier"),
        (stays_on_disk && limit(after) < limit(before), "the oldest are deleted if they exceed `max`"),
        (stays_on_disk && before.backup && !after.backup, "they leave the backups unless you add backup=yes"),
        (
            was_on_disk == is_on_disk && !before.renew && after.renew,
            "reads will extend the TTLs that they have unless you add renew=no",
        ),
    ];
    let risks: Vec<&str> = risks.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text).collect();
    (!risks.is_empty()).then(|| risks.join(", and "))
}
