//! Tests of consumer groups: a comparison with in-memory maps, and the cost of long pending lists.

use super::*;
use crate::data::collection::consumer_groups::{Group, PendingEntry};

/// The consumers of a group, and the owner and delivery time of each pending entry.
type ModelGroup = (BTreeSet<Bytes>, BTreeMap<Id, (Bytes, u64)>);

fn id(n: u64) -> Id {
    Id { ms: n / 3 * 50, sequence: n % 3 * 255 }
}

fn ensure_group(stream: &mut Stream, name: &Bytes) -> Result<Group, CollectionError> {
    stream.create_group(name, Id::default(), None)?;
    Ok(stream.group(name)?.unwrap())
}

pub fn deliver(
    stream: &mut Stream,
    (group, consumer): (&Bytes, &Bytes),
    ids: &[Id],
    delivered_ms: u64,
) -> Result<(), CollectionError> {
    let group = ensure_group(stream, group)?;
    let consumer = stream.ensure_consumer(&group, consumer, delivered_ms)?.0.number();
    let entry = |id: &Id| PendingEntry { id: *id, consumer, delivered_ms, deliveries: 1 };
    stream.put_pending(&group, &ids.iter().map(entry).collect::<Vec<_>>())
}

/// Reads all groups, and checks that the lists of the consumers agree with the list of their group.
pub fn read_groups(stream: &mut Stream) -> Result<BTreeMap<Bytes, ModelGroup>, CollectionError> {
    let (mut all, disagree) = (BTreeMap::new(), Err(CollectionError::Damaged("the lists disagree")));
    for group in stream.groups()? {
        let pending = stream.pending_range(&group, None, Id::default()..=Id::MAX, u64::MAX)?;
        let consumers = stream.consumers(&group)?;
        for consumer in consumers.iter().map(|consumer| Some(consumer.number())).chain([None]) {
            let own = stream.pending_range(&group, consumer, Id::default()..=Id::MAX, u64::MAX)?;
            let expected = pending.iter().filter(|entry| consumer.is_none_or(|it| it == entry.consumer));
            if !own.iter().eq(expected) || stream.pending_count(&group, consumer)? != own.len() as u64 {
                return disagree;
            }
        }
        let bounds = pending.first().zip(pending.last()).map(|(first, last)| (first.id, last.id));
        if stream.pending_bounds(&group)? != bounds
            || stream.consumer_count(&group)? != consumers.len() as u64
        {
            return disagree;
        }
        let owners = stream.owners(&group, &pending)?;
        let pending =
            pending.iter().zip(owners).map(|(entry, owner)| (entry.id, (owner, entry.delivered_ms)));
        let names = consumers.iter().map(|consumer| consumer.name().clone());
        all.insert(group.name().clone(), (names.collect(), pending.collect()));
    }
    if stream.group_count()? == all.len() as u64 { Ok(all) } else { disagree }
}

#[test]
fn groups_match_a_model() {
    let names =
        [&b""[..], b"a", b"a\0", b"\xff", b"a name that is stored in an overflow page"].map(Bytes::from);
    for seed in 0..6 {
        let (mut rng, mut model) = (Rng::new(seed), BTreeMap::<Bytes, ModelGroup>::new());
        let mut row = Row { sizes: (seed == 0).then(Sizes::default), ..Row::default() };
        for step in 0..150 {
            let (name, owner) = (&names[rng.below(1 + seed % 3) as usize], &names[rng.below(5) as usize]);
            let count = [1, 3, 20, 700][rng.below(if seed < 2 { 4 } else { 3 }) as usize];
            let (first, stride) = (rng.below(200), 1 + rng.below(3));
            let ids: Vec<Id> = (0..count).map(|n| id(first + n * stride)).collect();
            let (consumers, pending) = model.entry(name.clone()).or_default();
            let before = pending.len();
            row.change(|stream: &mut Stream| {
                stream.append(id(step + 1), &[value(step as u16)])?;
                ensure_group(stream, name)
            });
            let group = row.read(|stream: &mut Stream| stream.group(name)).0.unwrap();
            match rng.below(20) {
                0 => {
                    row.change(|stream: &mut Stream| stream.remove_group(&group));
                    model.remove(name);
                }
                1 | 2 => {
                    let removed = row.change(|stream: &mut Stream| {
                        let (consumer, _) = stream.ensure_consumer(&group, owner, step)?;
                        stream.remove_consumer(&group, &consumer)
                    });
                    consumers.remove(owner);
                    pending.retain(|_, (other, _)| other != owner);
                    assert_eq!(removed as usize, before - pending.len());
                }
                3..9 => {
                    let twice = [&ids[..], &ids].concat();
                    let removed = row.change(|stream: &mut Stream| stream.remove_pending(&group, &twice));
                    ids.iter().for_each(|id| drop(pending.remove(id)));
                    assert_eq!(removed as usize, before - pending.len());
                }
                _ => {
                    row.change(|stream: &mut Stream| deliver(stream, (name, owner), &ids, step));
                    consumers.insert(owner.clone());
                    pending.extend(ids.iter().map(|id| (*id, (owner.clone(), step))));
                    let range = id(first + 1)..=id(first + 9);
                    let (found, ..) =
                        row.read(|stream: &mut Stream| stream.pending_range(&group, None, range.clone(), 5));
                    assert!(found.iter().map(|it| &it.id).eq(pending.range(range).take(5).map(|it| it.0)));
                }
            }
            if step % 10 == 9 {
                assert_eq!(row.read(read_groups).0, model, "seed {seed}, step {step}");
            }
        }
    }
}

#[test]
fn stream_returns_to_the_older_format_without_groups() {
    let mut row = Row::default();
    row.change(|stream: &mut Stream| stream.append(id(1), &[name(1), name(2)]));
    let (before, ids) = (row.head.clone().unwrap(), (0..500).map(id).collect::<Vec<_>>());
    row.change(|stream: &mut Stream| deliver(stream, (&name(1), &name(2)), &ids, 5));
    assert!(row.pages.len() > 50);
    let group = row.read(|stream: &mut Stream| stream.groups()).0.remove(0);
    row.change(|stream: &mut Stream| stream.remove_group(&group));
    // Only the next page number differs.
    assert!(row.pages.is_empty() && row.head.unwrap().ends_with(&before[2..]));
}

#[test]
fn entries_are_found_by_id() {
    let mut row = Row::default();
    row.change(|stream: &mut Stream| (1..400).try_for_each(|n| stream.append(id(2 * n), &[value(n as u16)])));
    let ids: Vec<Id> = (0..900).rev().map(id).collect();
    let expected = (0..900).rev().map(|n| (n % 2 == 0 && (2..800).contains(&n)).then(|| vec![value(n / 2)]));
    let ((found, exists, first), _, rounds) =
        row.read(|stream: &mut Stream| Ok((stream.get(&ids)?, stream.contains(&ids)?, stream.first_id()?)));
    assert!(found.iter().cloned().eq(expected) && found.iter().map(Option::is_some).eq(exists));
    assert!(first == Some(id(2)) && rounds <= 6, "{rounds}");
}

#[test]
fn long_pending_lists_cost_a_few_pages() {
    let mut row = Row { sizes: Some(Sizes::default()), ..Row::default() };
    let (group_name, ids) = (name(0), (0..30_000).map(id).collect::<Vec<_>>());
    for (n, ids) in ids.chunks(10_000).enumerate() {
        row.change(|stream: &mut Stream| deliver(stream, (&group_name, &name(n as u16)), ids, 1 << 40));
    }
    assert!(row.pages.len() > 700);
    let group = row.read(|stream: &mut Stream| stream.groups()).0.remove(0);
    let (_, acknowledged, rounds) =
        row.read(|stream: &mut Stream| stream.remove_pending(&group, &[id(15_000)]));
    assert!(acknowledged.pages.len() <= 6 && rounds <= 8, "{} pages, {rounds}", acknowledged.pages.len());
    let (_, claimed, _) =
        row.read(|stream: &mut Stream| deliver(stream, (&group_name, &name(0)), &[id(25_000)], 1));
    assert!(claimed.pages.len() <= 8, "{} pages", claimed.pages.len());
    // The pages of a batch are requested together.
    let scattered: Vec<Id> = (0..1_000).map(|n| id(n * 37)).collect();
    let (removed, _, rounds) = row.read(|stream: &mut Stream| stream.remove_pending(&group, &scattered));
    assert!(removed == 811 && rounds <= 10, "{removed}, {rounds}");
}
