//! `nomad class set` and `unset`: checks a change with a dry run, asks before existing keys can be deleted, and waits
//! until the class is in force.

use std::ffi::OsStr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::key_args::KeyArgs;
use crate::migrate::plan;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::ui::Ui;
use nodenomad_client::{Client, RangeQuery};
use nodenomad_model::class::{Class, ClassError, Evict, PrefixClass, Storage};
use nodenomad_model::key::KeyRange;
use nodenomad_model::version::CLASSES_SINCE;
use nodenomad_net::wire::{AdminReply, ClassChange};
use nodenomad_view::classes::{ClassView, display_prefix};
use nodenomad_view::plan::PlanView;

/// After this time, the command says what it is waiting for.
const SLOW_NOTICE_AFTER: Duration = Duration::from_secs(10);

/// The options of both commands.
#[derive(Debug, clap::Args)]
pub struct ChangeArgs {
    /// Check the change and show its effects and the replicas that would move, but change nothing
    #[arg(long)]
    dry_run: bool,

    /// Delete the existing keys if they move from disk to memory
    #[arg(long)]
    discard: bool,

    #[command(flatten)]
    naming: KeyArgs,
}

/// The result of a change or of its dry run.
#[derive(Serialize)]
struct ChangeView {
    /// The class that applies to the prefix afterwards. After `unset`, it is that of a shorter prefix or the default.
    #[serde(flatten)]
    class: ClassView,
    dry_run: bool,
    shards_added: u32,
    warnings: Vec<String>,
    /// The replicas that move afterwards.
    plan: PlanView,
}

impl ChangeArgs {
    /// Sets the class with this name and these options, or removes the prefix's class.
    pub async fn run(
        self,
        global: &Global,
        prefix: &OsStr,
        class: Option<(String, Vec<String>)>,
    ) -> CommandResult {
        let (ui, prefix) = (global.ui(), Bytes::from(self.naming.bytes(prefix)?.into_owned()));
        let label = display_prefix(&prefix);
        let failed =
            format!("cannot {} the class of {label}", if class.is_some() { "set" } else { "remove" });
        // Reject invalid arguments before connecting. The cluster validates them again.
        let invalid =
            |error: ClassError| Failure::usage(&failed).caused_by(&error).hint("nomad class set --help");
        let range = PrefixClass::range_of(&prefix).map_err(invalid)?;
        let parse =
            |(name, options): &(String, Vec<String>)| PrefixClass::new(&prefix, Class::parse(name, options)?);
        let parsed = class.as_ref().map(parse).transpose().map_err(invalid)?;

        let client = session::connect(global).await?;
        if client.cluster_version().await.or_fail(|| failed.clone())?.is_none_or(|it| it < CLASSES_SINCE) {
            let cause = format!("data classes need cluster version {CLASSES_SINCE}");
            return Err(Failure::new(Exit::No, failed).because(cause).hint("nomad upgrade"));
        }
        let (class, options) = class.unwrap_or_default();
        let change =
            ClassChange { prefix: prefix.clone(), class, options, dry_run: true, discard: self.discard };
        let preview = send(&ui, &client, change.clone(), &failed).await?;
        let mut classes = client.newest_map().await.or_fail(|| failed.clone())?.classes().clone();
        let before = classes.of(&range.start).clone();
        match parsed {
            Some(class) => classes.insert(class),
            None => classes.remove(&prefix),
        }
        let class = ClassView::new(classes.find(&range.start).map(|owner| &**owner));
        let effects = preview.class.clone().unwrap_or_default();
        let (mut warnings, has_keys) = (effects.warnings, may_have_keys(&client, range).await);
        if has_keys {
            warnings.extend(warnings_for_existing_keys(&before, &class.definition));
        }
        let plan = PlanView::new(&preview.plan.unwrap_or_default());
        let view =
            ChangeView { class, dry_run: self.dry_run, shards_added: effects.shards_added, warnings, plan };
        view.warnings.iter().for_each(|warning| ui.warn(warning));
        if self.dry_run {
            let page = || format!("{}\n{}", view.sentence(&label), plan::page(&view.plan, ui.columns()));
            ui.show(&view, page, || view.class.definition.to_string())?;
            return Ok(Exit::Done);
        }
        // Before the split, the plan counts the whole shard even for an empty prefix.
        if has_keys && !plan::confirm_if_large(&view.plan, &ui)? {
            return Ok(Exit::No);
        }
        if let Some(loss) = possible_loss(&before, &view.class.definition, self.discard).filter(|_| has_keys)
            && !ui.confirm(&format!("{label} has keys, and {loss}. Continue?"))?
        {
            return Ok(Exit::No);
        }
        send(&ui, &client, ClassChange { dry_run: false, ..change }, &failed).await?;
        ui.after_write().show(&view, || view.sentence(&label), || view.class.definition.to_string())?;
        plan::announce(&view.plan, &ui);
        Ok(Exit::Done)
    }
}

impl ChangeView {
    fn sentence(&self, prefix: &str) -> String {
        let (verb, adds) = if self.dry_run { ("would be", "would add") } else { ("is now", "added") };
        let shards = match self.shards_added {
            0 => String::new(),
            1 => format!("; this {adds} 1 shard"),
            count => format!("; this {adds} {count} shards"),
        };
        format!("{prefix} {verb} {}{shards}", self.class.definition)
    }
}

/// Sends a change, and waits until it is in force unless it is a dry run.
async fn send(ui: &Ui, client: &Client, change: ClassChange, failed: &str) -> Result<AdminReply, Failure> {
    let prefix = change.prefix.clone();
    let notice = async {
        tokio::time::sleep(SLOW_NOTICE_AFTER).await;
        if let Some(step) = client.class_progress(&prefix).await.unwrap_or_default().first() {
            let step = nodenomad_view::escape::cell(step.as_bytes());
            ui.note(&format!("still waiting: {step}. Ctrl-C stops waiting, and the change continues"));
        }
        std::future::pending().await
    };
    let result = tokio::select! {
        biased;
        result = client.change_class_and_wait(change) => result,
        never = notice => never,
    };
    result.or_fail(|| failed.to_owned()).map_err(|failure| match failure.exit {
        Exit::No | Exit::Unknown => failure.hint("nomad class ls"),
        Exit::Usage => {
            failure.hint("change the options (nomad class set --help), or the cluster (nomad status)")
        }
        _ => failure,
    })
}

/// Returns true unless the range is known to be empty. The user may not be allowed to read it.
async fn may_have_keys(client: &Client, range: KeyRange) -> bool {
    let query = RangeQuery { limit: Some(1), ..RangeQuery::new(range) };
    !matches!(client.keys(query).try_next().await, Ok(None))
}

fn warnings_for_existing_keys(before: &Class, after: &Class) -> Vec<String> {
    let stays_on_disk = before.storage != Storage::Memory && after.storage != Storage::Memory;
    let warnings = [
        (before.backup && !after.backup, "the keys under this prefix will be missing from future backups"),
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

/// Describes how the change can delete existing keys, unless the user has already asked for that.
fn possible_loss(before: &Class, after: &Class, discard: bool) -> Option<&'static str> {
    let limit = |class: &Class| class.disk_limit().filter(|_| class.evict != Evict::No).unwrap_or(u64::MAX);
    match (before.storage == Storage::Memory, after.storage == Storage::Memory) {
        (true, false) if !discard => Some("they are lost when they leave the memory tier"),
        (false, false) if limit(after) < limit(before) => Some("the oldest are deleted if they exceed `max`"),
        _ => None,
    }
}
