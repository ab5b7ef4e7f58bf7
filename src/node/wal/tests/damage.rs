//! Corruption tests: exactly the groups that lost data are marked as damaged, and no read ever returns wrong
//! data.

use super::*;
use nodenomad_machine::disk::{DiskFile, is_newer_format};

/// A corruption that is applied to a file while the log is closed.
#[derive(Clone, Debug)]
enum Corruption {
    Flip { at: prop::sample::Index, bit: u32 },
    Zero { at: prop::sample::Index, len: u64 },
    Cut { at: prop::sample::Index },
    Remove,
}

fn corruption() -> impl Strategy<Value = (prop::sample::Index, Corruption)> {
    let at = any::<prop::sample::Index>;
    let corruption = prop_oneof![
        6 => (at(), 0..8u32).prop_map(|(at, bit)| Corruption::Flip { at, bit }),
        3 => (at(), 1..6000u64).prop_map(|(at, len)| Corruption::Zero { at, len }),
        2 => at().prop_map(|at| Corruption::Cut { at }),
        1 => Just(Corruption::Remove),
    ];
    (at(), corruption)
}

fn files(disk: &SimDisk) -> Vec<PathBuf> {
    let names = disk.list(Path::new("wal")).unwrap();
    names.iter().map(|name| Path::new("wal").join(name)).collect()
}

fn segments(disk: &SimDisk) -> Vec<PathBuf> {
    files(disk).into_iter().filter(|path| path.extension().is_some()).collect()
}

fn file(disk: &SimDisk, path: &Path) -> Arc<dyn DiskFile> {
    disk.open(path, false).unwrap()
}

fn zero(disk: &SimDisk, path: &Path, at: u64, len: u64) {
    let file = file(disk, path);
    let len = len.min(file.len().unwrap() - at);
    file.write_at(at, &vec![0; len as usize]).unwrap();
    file.sync_data().unwrap();
}

fn corrupt(disk: &SimDisk, path: &Path, corruption: &Corruption) {
    let len = file(disk, path).len().unwrap();
    match corruption {
        _ if len == 0 => {}
        Corruption::Flip { at, bit } => disk.flip_bit(path, at.index(len as usize) as u64, *bit),
        Corruption::Zero { at, len: zeros } => zero(disk, path, at.index(len as usize) as u64, *zeros),
        Corruption::Cut { at } => {
            file(disk, path).set_len(at.index(len as usize) as u64).unwrap();
            file(disk, path).sync_data().unwrap();
        }
        Corruption::Remove => disk.remove(path).unwrap(),
    }
}

fn known() -> Vec<GroupId> {
    (1..4).map(GroupId).collect()
}

fn open_known(disk: &SimDisk) -> Wal {
    open_with(disk, Vec::new()).unwrap()
}

fn open_with(disk: &SimDisk, sole: Vec<GroupId>) -> Result<Wal, WalError> {
    open_as(disk, WalOptions { known: known(), sole, ..options() })
}

fn open_as(disk: &SimDisk, options: WalOptions) -> Result<Wal, WalError> {
    let exec = Exec::Inline { delay: Duration::from_micros(100), gate: None };
    Wal::open(Arc::new(disk.clone()), Path::new("wal"), exec, options)
}

/// Runs a sequence of operations and returns the final contents of each group. Everything is synced on
/// return.
async fn run_history(disk: &SimDisk, ops: Vec<Op>, close_log: bool) -> BTreeMap<u64, Model> {
    let mut wal = open(disk).unwrap();
    let mut models: BTreeMap<u64, Model> = BTreeMap::new();
    let mut term = 1;
    // Create every group at the start, so that no group can be mistaken for a new one.
    for id in 1..4 {
        models.entry(id).or_default().vote = Some(vote(1));
        wal.group(GroupId(id)).save_vote(vote(1)).await.unwrap();
    }
    for op in ops {
        let step = Step { wal: &wal, models: &mut models, term: &mut term };
        match op {
            Op::Reopen => {
                wal.close().await;
                wal = open(disk).unwrap();
            }
            op => step.apply(op).await,
        }
    }
    match close_log {
        true => wal.close().await,
        false => wal.barrier().await.unwrap(),
    }
    models
}

struct Step<'a> {
    wal: &'a Wal,
    models: &'a mut BTreeMap<u64, Model>,
    term: &'a mut u64,
}

impl Step<'_> {
    async fn apply(self, op: Op) {
        match op {
            Op::Append { group, count, len } => {
                let (term, model) = (*self.term, self.models.get_mut(&group).unwrap());
                let first = model.next();
                let records: Vec<_> = (first..first + count).map(|index| record(term, index, len)).collect();
                model.records.extend(records.clone());
                append(&self.wal.group(GroupId(group)), records).await;
            }
            Op::Overwrite { group, back } => {
                *self.term += 1;
                let model = self.models.get_mut(&group).unwrap();
                model.records.truncate(model.records.len().saturating_sub(back as usize));
                let last = model.records.last().map(|record| record.point).or(model.purged);
                self.wal.group(GroupId(group)).truncate_after(last).await.unwrap();
                let new = record(*self.term, model.next(), 20);
                model.records.push(new.clone());
                append(&self.wal.group(GroupId(group)), vec![new]).await;
            }
            Op::Vote { group } => {
                *self.term += 1;
                self.models.get_mut(&group).unwrap().vote = Some(vote(*self.term));
                self.wal.group(GroupId(group)).save_vote(vote(*self.term)).await.unwrap();
            }
            Op::Purge { group, keep } => {
                let model = self.models.get_mut(&group).unwrap();
                let Some(at) = model.records.len().checked_sub(keep as usize + 1) else { return };
                model.purged = Some(model.records[at].point);
                model.records.drain(..=at);
                self.wal.group(GroupId(group)).purge(model.purged.unwrap()).await.unwrap();
            }
            Op::PurgeBeyond { group } => {
                let model = self.models.get_mut(&group).unwrap();
                let point = LogPoint { term: *self.term, index: model.next() + 10 };
                *model = Model { vote: model.vote, purged: Some(point), records: Vec::new() };
                self.wal.group(GroupId(group)).purge(point).await.unwrap();
            }
            Op::Trim => self.wal.trim().await,
            Op::Destroy { .. } | Op::Reopen => {}
        }
    }
}

/// Checks that every group is either intact or marked as damaged. Returns the number of damaged groups.
fn check_groups(wal: &Wal, models: &BTreeMap<u64, Model>) -> Result<usize, TestCaseError> {
    let damaged = wal.damaged_groups();
    prop_assert!(
        damaged.is_empty() || !wal.damage().is_empty(),
        "a group is marked as damaged, but no damage was reported"
    );
    for (id, model) in models {
        let log = wal.group(GroupId(*id));
        if damaged.contains(&GroupId(*id)) {
            let refused = log.read(0..1, 1);
            let is_refused = matches!(refused, Err(WalError::Damaged { .. }));
            prop_assert!(is_refused, "{refused:?}");
            continue;
        }
        let found = Model::from_log(&log);
        prop_assert!(&found == model, "group {id}: {found:?} is not {model:?}, damage {:?}", wal.damage());
    }
    Ok(damaged.len())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, ..ProptestConfig::default() })]

    #[test]
    fn groups_not_marked_damaged_have_lost_nothing(ops in ops(), which in corruption(), more in prop::option::of(corruption())) {
        simulate(async {
            let disk = SimDisk::new();
            let models = run_history(&disk, ops, true).await;
            for (n, (file_index, corruption)) in [Some(which), more].into_iter().flatten().enumerate() {
                // Two corruptions can go undetected only if one of them hits the end-of-log marker, so skip
                // that case.
                let mut files = files(&disk);
                files.retain(|path| n == 0 || path.extension().is_some());
                if files.is_empty() {
                    break;
                }
                let path = &files[file_index.index(files.len())];
                corrupt(&disk, path, &corruption);
                if path.extension().is_none() {
                    break;
                }
            }
            // A closed log records its end, so no damage can be mistaken for a torn tail.
            let wal = open_known(&disk);
            let damaged = wal.damaged_groups();
            check_groups(&wal, &models)?;
            // Damaged groups stay damaged, and the other groups keep working.
            for (id, model) in &models {
                let log = wal.group(GroupId(*id));
                match damaged.contains(&GroupId(*id)) {
                    true => prop_assert!(log.save_vote(vote(99)).await.is_err() && log.is_damaged()),
                    false => append(&log, vec![record(99, model.next(), 50)]).await,
                }
            }
            wal.close().await;
            let wal = open(&disk).unwrap();
            prop_assert_eq!(wal.damaged_groups(), damaged.clone());
            for (id, model) in &models {
                if !damaged.contains(&GroupId(*id)) {
                    let mut model = model.clone();
                    model.records.push(record(99, model.next(), 50));
                    prop_assert_eq!(Model::from_log(&wal.group(GroupId(*id))), model, "group {}", id);
                }
            }
            // Destroying a group removes its damaged mark.
            for id in damaged {
                wal.group(id).destroy().await.unwrap();
            }
            wal.close().await;
            prop_assert_eq!(open(&disk).unwrap().damaged_groups(), []);
            Ok(())
        })?;
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, ..ProptestConfig::default() })]

    #[test]
    fn a_group_survives_only_with_its_vote_and_unflushed_entries(
        ops in ops(),
        flips in prop::collection::vec(any::<[prop::sample::Index; 2]>(), 1..4),
        unflushed in 0..4usize,
        close_log in any::<bool>(),
    ) {
        simulate(async {
            let disk = SimDisk::new();
            let models = run_history(&disk, ops, close_log).await;
            // Without the marker, damage to the last batch would pass for a torn tail.
            let intact = recover::recover(&disk, Path::new("wal"), &options()).unwrap();
            newest::write(&disk, Path::new("wal"), segment_of(intact.end_position), intact.end).unwrap();
            for [segment, at] in flips {
                disk.flip_bit(segment.get::<PathBuf>(&segments(&disk)), at.index(intact.end as usize) as u64, 0);
            }
            let flush = |model: &Model| model.records.iter().nth_back(unflushed).map(|it| it.point).or(model.purged);
            let points: BTreeMap<u64, _> = models.iter().map(|(id, model)| (*id, flush(model))).collect();
            let flushed: FlushedLookup = Arc::new(move |group: GroupId| points[&group.0]);
            let options = WalOptions { known: known(), flushed, ..options() };
            let reader = WalReader::open(&disk, Path::new("wal"), &options).unwrap();
            for (id, model) in models.iter().filter(|(id, _)| !reader.is_cut(GroupId(**id))) {
                let first = flush(model).map_or(0, |point| point.index + 1);
                let expected = &model.records[model.records.len().saturating_sub(unflushed)..];
                prop_assert_eq!(&reader.read(GroupId(*id), first, usize::MAX).unwrap()[..], expected);
            }
            let wal = open_as(&disk, options).unwrap();
            for id in wal.groups() {
                let found = Model::from_log(&wal.group(id));
                let mut model = models[&id.0].clone();
                if found.purged != model.purged {
                    model.purged = flush(&model);
                    model.records.drain(..model.records.len().saturating_sub(unflushed));
                }
                prop_assert_eq!(found, model);
            }
            Ok(())
        })?;
    }
}

/// Group 1 leads, has flushed up to entry 2, and has written each of six entries in its own batch.
#[test]
fn damage_to_flushed_entries_costs_nothing() {
    const GROUP: GroupId = GroupId(1);
    const FLUSHED: Option<LogPoint> = Some(LogPoint { term: 1, index: 2 });
    let cases = [(true, true), (true, false), (false, true), (false, false)];
    for (lost, (close_log, is_sole)) in (0..5).flat_map(|lost| cases.map(|case| (lost, case))) {
        simulate(async {
            let disk = SimDisk::new();
            let ops = vec![Op::Append { group: 1, count: 1, len: 300 }; 6];
            let written = &run_history(&disk, ops, close_log).await[&1];
            disk.flip_bit(&segment_path(), (5 + lost as u64) * frame::SECTOR + 100, 0);
            let sole = Vec::from_iter(is_sole.then_some(GROUP));
            let options = WalOptions { sole, flushed: Arc::new(|_| FLUSHED), ..options() };
            let case = format!("entry {lost}, closed {close_log}, sole {is_sole}");

            let reader = WalReader::open(&disk, Path::new("wal"), &options).unwrap();
            let readable = &written.records[3..if lost > 2 { lost } else { 6 }];
            assert_eq!(reader.read(GROUP, 3, usize::MAX).unwrap(), readable, "{case}");
            assert_eq!(reader.is_cut(GROUP), lost > 2, "{case}");

            // After a crash, the lost batch of a replica with peers may have held a vote.
            let wal = open_as(&disk, options).ok().filter(|wal| wal.damaged_groups().is_empty());
            assert_eq!(wal.is_some(), lost <= 2 && (close_log || is_sole), "{case}");
            if wal.is_some() {
                drop(wal);
                let expected = Model { vote: written.vote, purged: FLUSHED, records: readable.to_vec() };
                assert_eq!(Model::from_log(&open_known(&disk).group(GROUP)), expected, "{case}");
            }
        });
    }
}

#[test]
fn damage_to_the_closing_checkpoint_costs_nothing() {
    for at in [0, frame::BATCH_HEADER as u64] {
        simulate(async {
            let disk = SimDisk::new();
            let models = run_history(&disk, Vec::new(), true).await;
            disk.flip_bit(&segment_path(), 5 * frame::SECTOR + at, 0);
            assert_eq!(check_groups(&open_known(&disk), &models).unwrap(), 0);
        });
    }
}

#[test]
fn a_sole_voter_does_not_survive_the_loss_of_its_newest_vote() {
    for has_later_entry in [false, true] {
        simulate(async {
            let disk = SimDisk::new();
            let entry = |group| Op::Append { group, count: 1, len: 300 };
            let ops = vec![entry(1), Op::Vote { group: 1 }, entry(if has_later_entry { 1 } else { 2 })];
            let last = run_history(&disk, ops, false).await[&1].records.last().map(|it| it.point);
            zero(&disk, &segment_path(), 6 * frame::SECTOR, frame::SECTOR);
            let options = WalOptions { sole: known(), flushed: Arc::new(move |_| last), ..options() };
            assert!(matches!(open_as(&disk, options), Err(WalError::Lost(_))));
        });
    }
}

/// Writes a log of at least two segments. All entries of group 1 are in the first segment.
async fn write_two_segments(disk: &SimDisk) -> BTreeMap<u64, Model> {
    let mut ops = vec![Op::Append { group: 1, count: 3, len: 300 }];
    ops.extend((0..30).map(|_| Op::Append { group: 2, count: 1, len: 900 }));
    ops.extend((0..3).map(|_| Op::Append { group: 3, count: 1, len: 100 }));
    run_history(disk, ops, true).await
}

#[test]
fn damage_in_an_old_segment_affects_only_groups_with_entries_there() {
    simulate(async {
        let disk = SimDisk::new();
        let models = write_two_segments(&disk).await;
        // The batch of group 1, which follows the checkpoint and three votes.
        disk.flip_bit(&segment_path(), 5 * frame::SECTOR + 200, 3);
        let wal = open_known(&disk);
        assert_eq!(wal.damaged_groups(), [GroupId(1)]);
        assert_eq!(wal.damage().len(), 1);
        assert_eq!((wal.damage()[0].segment, wal.damage()[0].offset), (1, 5 * frame::SECTOR));
        assert_eq!(wal.damage()[0].groups, [GroupId(1)]);
        check_groups(&wal, &models).unwrap();
    });
}

#[test]
fn vote_repeated_in_a_later_checkpoint_is_not_lost() {
    simulate(async {
        let disk = SimDisk::new();
        let models = write_two_segments(&disk).await;
        zero(&disk, &segment_path(), 2 * frame::SECTOR, frame::SECTOR);
        let wal = open_known(&disk);
        assert_eq!((wal.damage().len(), wal.damaged_groups()), (1, Vec::new()));
        check_groups(&wal, &models).unwrap();
    });
}

#[test]
fn damage_in_the_last_segment_affects_only_the_groups_in_that_batch() {
    for whole_batch in [false, true] {
        simulate(async {
            let disk = SimDisk::new();
            let ops = (1..4).map(|group| Op::Append { group, count: 1, len: 300 }).collect();
            let models = run_history(&disk, ops, false).await;
            // After the checkpoint and the votes come the batches of groups 1, 2 and 3.
            match whole_batch {
                true => zero(&disk, &segment_path(), 6 * frame::SECTOR, frame::SECTOR),
                false => disk.flip_bit(&segment_path(), 6 * frame::SECTOR + 100, 0),
            }
            let wal = open_known(&disk);
            assert_eq!(wal.damaged_groups(), [GroupId(2)]);
            check_groups(&wal, &models).unwrap();
        });
    }
}

/// The log refuses to open if the lost data has no other replica. Damage to other groups does not prevent
/// opening.
#[test]
fn open_fails_if_damage_affects_a_sole_replica() {
    simulate(async {
        let disk = SimDisk::new();
        let ops = (1..4).map(|group| Op::Append { group, count: 1, len: 300 }).collect();
        run_history(&disk, ops, false).await;
        disk.flip_bit(&segment_path(), 6 * frame::SECTOR + 100, 0);
        let length = || file(&disk, &segment_path()).len().unwrap();
        let (before, whole) = (segments(&disk), length());
        for sole in [vec![GroupId(2)], known()] {
            match open_with(&disk, sole) {
                Err(WalError::Lost(damage)) => assert_eq!(damage.groups, [GroupId(2)]),
                opened => panic!("{:?}", opened.map(|_| ())),
            }
            assert_eq!((segments(&disk), length()), (before.clone(), whole), "no new segment was started");
        }
        let wal = open_with(&disk, vec![GroupId(1), GroupId(3)]).unwrap();
        assert_eq!(wal.damaged_groups(), [GroupId(2)]);
    });
}

#[test]
fn unattributable_damage_affects_all_groups() {
    simulate(async {
        let disk = SimDisk::new();
        let ops = (1..3).flat_map(|group| [Op::Vote { group }, Op::Vote { group }]).collect();
        run_history(&disk, ops, false).await;
        zero(&disk, &segment_path(), 2 * frame::SECTOR, 3 * frame::SECTOR);
        // No readable frame of group 3 remains.
        assert_eq!(open_known(&disk).damaged_groups(), known());
    });
}

#[test]
fn loss_of_the_newest_segment_is_detected() {
    for what in ["removed", "headless", "empty", "all"] {
        simulate(async {
            let disk = SimDisk::new();
            let models = write_two_segments(&disk).await;
            let segments = segments(&disk);
            let last = segments.last().unwrap();
            match what {
                "removed" => disk.remove(last).unwrap(),
                "headless" => zero(&disk, last, 0, frame::SECTOR),
                "empty" => zero(&disk, last, frame::SECTOR, SEGMENT),
                _ => files(&disk).iter().for_each(|path| disk.remove(path).unwrap()),
            }
            let wal = open_known(&disk);
            match what {
                // The rest of the segment contains all the information in the header.
                "headless" => assert_eq!(check_groups(&wal, &models).unwrap(), 0),
                _ => assert_eq!(wal.damaged_groups(), known(), "{what}"),
            }
            assert!(!wal.damage().is_empty());
        });
    }
}

#[test]
fn entry_corrupted_while_the_log_is_open_is_not_returned() {
    simulate(async {
        let disk = SimDisk::new();
        let models = write_two_segments(&disk).await;
        let wal = open(&disk).unwrap();
        assert_eq!(wal.group(GroupId(1)).read(0..1, 1).unwrap(), models[&1].records[..1]);
        disk.flip_bit(&segment_path(), 5 * frame::SECTOR + 200, 3);
        assert!(matches!(wal.group(GroupId(1)).read(0..1, 1), Err(WalError::Damaged { group: GroupId(1) })));
        assert_eq!(wal.damaged_groups(), [GroupId(1)]);
        assert_eq!(wal.damage()[0].groups, [GroupId(1)]);
        wal.close().await;
        assert_eq!(open(&disk).unwrap().damaged_groups(), [GroupId(1)]);
    });
}

#[test]
fn corrupt_entry_is_not_copied_with_a_fresh_checksum() {
    simulate(async {
        let disk = SimDisk::new();
        let wal = open(&disk).unwrap();
        let (quiet, busy) = (wal.group(GroupId(1)), wal.group(GroupId(2)));
        append(&quiet, (0..5).map(|index| record(1, index, 200)).collect()).await;
        disk.flip_bit(&segment_path(), 2 * frame::SECTOR + 300, 1);
        for index in 0..2000 {
            append(&busy, vec![record(1, index, 800)]).await;
            if index >= 5 {
                busy.purge(LogPoint { term: 1, index: index - 5 }).await.unwrap();
            }
        }
        assert!(quiet.is_damaged() && !busy.is_damaged());
        wal.close().await;
        assert_eq!(open(&disk).unwrap().damaged_groups(), [GroupId(1)]);
    });
}

/// If a newer format counted as damage, starting an older version would quarantine every replica in the
/// cluster.
#[test]
fn newer_format_is_not_reported_as_damage() {
    simulate(async {
        let disk = SimDisk::new();
        let wal = open(&disk).unwrap();
        append(&wal.group(GroupId(1)), vec![record(1, 0, 10)]).await;
        wal.close().await;
        let segment = file(&disk, &segments(&disk)[0]);
        let mut header = vec![0; 32];
        segment.read_at(0, &mut header).unwrap();
        header[..8].copy_from_slice(b"NNWAL099");
        let checksum = crc32c::crc32c(&header[..28]);
        header[28..].copy_from_slice(&checksum.to_le_bytes());
        segment.write_at(0, &header).unwrap();
        segment.sync_data().unwrap();
        let refused = open(&disk).err().unwrap();
        assert!(matches!(&refused, WalError::Disk(why) if is_newer_format(why)), "{refused:?}");
    });
}
