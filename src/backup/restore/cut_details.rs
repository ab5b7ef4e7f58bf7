//! What a restore reports to the cluster for the record of history cuts ([`nodenomad_model::jobs::history_cut`]).

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::jobs::data_job::OnConflict;
use nodenomad_model::jobs::data_job::wire::{Range, RestoreBackup};
use nodenomad_model::jobs::history_cut::enclosing;

use super::plan::RestoreOptions;
use super::{KeyMapping, RestoreJob, Source};

/// More gaps are reported as one range.
const GAPS_MAX: usize = 16;

impl RestoreJob {
    /// Returns the restored time, the gaps of the backup, and the arguments that complete an interrupted restore.
    pub(super) fn cut_details(&self, source: Source<'_>, options: RestoreOptions) -> RestoreBackup {
        let manifest = source.manifest;
        let at = manifest.at.max(source.changes.upto);
        let policy = match options.on_conflict {
            OnConflict::Rename => "--on-conflict=rename",
            OnConflict::Overwrite => "--on-conflict=overwrite",
            OnConflict::Unspecified if self.overwrite => "--overwrite",
            OnConflict::Unspecified | OnConflict::Keep => "--on-conflict=keep",
        };
        let mut flags = vec![
            format!("--cluster={}", manifest.cluster),
            if at > manifest.at { format!("--at={}", at.0) } else { format!("--backup={}", manifest.id) },
            policy.to_owned(),
        ];
        if let KeyMapping::Prefix { from, to } = &self.mapping {
            flags.extend([format!("--prefix={}", escaped(from)), "--escaped".to_owned()]);
            flags.extend((from != to).then(|| format!("--as={}", escaped(to))));
        }
        let changed_after = options.changed_after;
        flags.extend(
            (changed_after > Timestamp::ZERO).then(|| format!("--changed-after={}", changed_after.0)),
        );
        flags.extend(options.replace_definitions.then(|| "--replace-definitions".to_owned()));
        flags.extend(options.users.then(|| "--with=users".to_owned()));
        flags.extend(options.settings.then(|| "--with=settings".to_owned()));
        let mut arguments = vec![self.repository.location.absolute.to_string()];
        for flag in &flags {
            // A separate value that starts with a hyphen would be read as an option.
            arguments.extend(flag.splitn(if flag.contains("=-") { 1 } else { 2 }, '=').map(str::to_owned));
        }
        let mut gaps: Vec<Range> = manifest
            .gaps
            .iter()
            .map(|gap| Range { start: gap.0.to_bytes(), end: gap.1.to_bytes() })
            .collect();
        if gaps.len() > GAPS_MAX {
            gaps = enclosing(&gaps).into_iter().collect();
        }
        RestoreBackup { arguments, gaps, at: at.0, ..RestoreBackup::default() }
    }
}

fn escaped(name: &[u8]) -> String {
    let escape = |byte: &u8| match byte.is_ascii_graphic() && *byte != b'\\' {
        true => char::from(*byte).to_string(),
        false => format!("\\x{byte:02x}"),
    };
    name.iter().map(escape).collect()
}
