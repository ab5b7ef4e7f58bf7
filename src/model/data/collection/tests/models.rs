//! Property tests that apply random changes to a collection and to a simple reference model, and compare the
//! two.

use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug)]
enum Change {
    Put(Vec<(u16, u16)>),
    Remove(Vec<u16>),
    RemoveRange(u16, u16),
}

/// Generates changes that first grow and then shrink the collection, so that it crosses each size threshold
/// in both directions.
fn changes() -> impl Strategy<Value = Vec<Change>> {
    let puts = |max_len| prop::collection::vec((0..600_u16, any::<u16>()), 1..max_len).prop_map(Change::Put);
    let removes = |max_len| prop::collection::vec(0..600_u16, 1..max_len).prop_map(Change::Remove);
    let range = || (0..600_u16, 0..100_u16).prop_map(|(from, count)| Change::RemoveRange(from, count));
    let growing = prop::collection::vec(prop_oneof![6 => puts(40), 1 => removes(10), 1 => range()], 1..30);
    let shrinking = prop::collection::vec(prop_oneof![1 => puts(5), 4 => removes(60), 2 => range()], 0..30);
    (growing, shrinking).prop_map(|(growing, shrinking)| [growing, shrinking].concat())
}

fn check_dict_against_map<const HAS_VALUES: bool>(changes: Vec<Change>) {
    let (mut row, mut model) = (Row::default(), BTreeMap::new());
    for change in changes {
        match change {
            Change::Put(pairs) => {
                let new = row.change(|dict: &mut Dict<'static, HAS_VALUES>| {
                    dict.prefetch(&pairs.iter().map(|(n, _)| name(*n)).collect::<Vec<_>>())?;
                    let put = |(n, v): &(u16, u16)| {
                        dict.put(&name(*n), if HAS_VALUES { value(*v) } else { Bytes::new() })
                    };
                    pairs.iter().map(put).collect::<Result<Vec<_>, _>>()
                });
                let put = |(n, v): &(u16, u16)| {
                    let value = if HAS_VALUES { value(*v) } else { Bytes::new() };
                    model.insert(name(*n), value).is_none()
                };
                assert_eq!(new, pairs.iter().map(put).collect::<Vec<_>>());
            }
            Change::Remove(names) => {
                let removed = row.change(|dict: &mut Dict<'static, HAS_VALUES>| {
                    names.iter().map(|n| dict.remove(&name(*n))).collect::<Result<Vec<_>, _>>()
                });
                assert_eq!(
                    removed,
                    names.iter().map(|n| model.remove(&name(*n)).is_some()).collect::<Vec<_>>()
                );
            }
            Change::RemoveRange(..) => {}
        }
        let requested: Vec<Bytes> = (0..20).map(|n| name(n * 31)).collect();
        let ((all, length, got), ..) = row.read(|dict: &mut Dict<'static, HAS_VALUES>| {
            Ok((dict.all()?, dict.len(), dict.get(&requested)?))
        });
        assert_eq!(length, all.len() as u64);
        assert_eq!(all.into_iter().collect::<BTreeMap<_, _>>(), model);
        assert_eq!(got, requested.iter().map(|name| model.get(name).cloned()).collect::<Vec<_>>());
    }
}

/// Checks that the list matches the model in full reads, partial reads and searches.
fn assert_list_matches(row: &Row, model: &[Bytes]) {
    let length = model.len() as u64;
    let (from, to) = (length / 3, length - length / 4);
    let ((all, some, count), ..) =
        row.read(|list: &mut List| Ok((list.range(0..length)?, list.range(from..to)?, list.len())));
    assert_eq!(some, model[from as usize..to as usize]);
    assert_eq!((&all[..], count), (model, length));
    // A part of an item occurs in the bytes of its page, but is no match.
    let present = model.iter().step_by(model.len() / 4 + 1);
    for item in present.flat_map(|item| [item.clone(), item.slice(item.len() / 2..)]).chain([value(0)]) {
        let mut places: Vec<u64> = (0..length).filter(|at| model[*at as usize] == item).collect();
        let (within, ..) = row.read(|list: &mut List| list.find_within(from..to, &item));
        assert!(within.iter().eq(places.iter().filter(|at| (from..to).contains(*at))));
        for end in [End::First, End::Last] {
            let (found, ..) = row.read(|list: &mut List| list.find(&item, end, 3, length));
            assert_eq!(found, places[..places.len().min(3)]);
            places.reverse();
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn hash_matches_map_model(changes in changes()) {
        check_dict_against_map::<true>(changes);
    }

    #[test]
    fn set_matches_set_model(changes in changes()) {
        check_dict_against_map::<false>(changes);
    }

    #[test]
    fn list_matches_vec_model(changes in changes(), ends in any::<bool>()) {
        let (mut row, mut model) = (Row::default(), Vec::new());
        for change in changes {
            let length = model.len() as u64;
            // Modify either arbitrary positions or, like a queue, only the ends.
            let position = |n: u16| match (ends, n % 4) {
                (true, 0) => 0,
                (true, _) => length,
                (false, _) => u64::from(n) * length / 600,
            };
            match change {
                Change::Put(pairs) if pairs.len() == 1 && length > 0 => {
                    let at = position(pairs[0].0).min(length - 1);
                    row.change(|list: &mut List| list.replace(at, value(pairs[0].1)));
                    model[at as usize] = value(pairs[0].1);
                }
                Change::Put(pairs) => {
                    let at = position(pairs[0].0);
                    row.change(|list: &mut List| {
                        pairs.iter().rev().try_for_each(|(_, v)| list.insert(at, value(*v)))
                    });
                    model.splice(at as usize..at as usize, pairs.iter().map(|(_, v)| value(*v)));
                }
                Change::Remove(places) => {
                    let count = (places.len() as u64 / 2).min(length);
                    let end = if places[0] % 2 == 0 { End::First } else { End::Last };
                    let popped = row.change(|list: &mut List| list.pop(end, count));
                    let range = if end == End::First { 0..count } else { length - count..length };
                    let mut expected: Vec<Bytes> = model.drain(range.start as usize..range.end as usize).collect();
                    if end == End::Last {
                        expected.reverse();
                    }
                    prop_assert_eq!(popped, expected);
                }
                Change::RemoveRange(from, count) => {
                    let from = u64::from(from).min(length);
                    let to = (from + u64::from(count)).min(length);
                    row.change(|list: &mut List| list.remove(from..to));
                    model.drain(from as usize..to as usize);
                }
            }
            assert_list_matches(&row, &model);
        }
    }

    #[test]
    fn sorted_set_matches_ordered_model(changes in changes(), scores in 1..2_000_i32) {
        let (mut row, mut model) = (Row::default(), BTreeMap::<Bytes, f64>::new());
        // With few distinct scores, the members determine the order.
        let score = |v: u16| f64::from(i32::from(v) % scores - scores / 2) / 4.0;
        for change in changes {
            let in_order = |model: &BTreeMap<Bytes, f64>| {
                let mut all: Vec<(Bytes, f64)> = model.clone().into_iter().collect();
                all.sort_by(|a, b| a.1.total_cmp(&b.1).then(a.0.cmp(&b.0)));
                all
            };
            match change {
                Change::Put(pairs) => {
                    let pairs: Vec<(Bytes, f64)> = pairs.iter().map(|(n, v)| (name(*n), score(*v))).collect();
                    let places: Vec<_> = pairs.iter().map(|(name, score)| (name.clone(), Some(*score))).collect();
                    let old = row.change(|set: &mut SortedSet| {
                        set.prefetch_for_update(&places)?;
                        pairs.iter().map(|(name, score)| set.put(name, *score)).collect::<Result<Vec<_>, _>>()
                    });
                    let expected = pairs.into_iter().map(|(name, score)| model.insert(name, score));
                    prop_assert_eq!(old, expected.collect::<Vec<_>>());
                }
                Change::Remove(names) => {
                    let old = row.change(|set: &mut SortedSet| {
                        names.iter().map(|n| set.remove(&name(*n))).collect::<Result<Vec<_>, _>>()
                    });
                    prop_assert_eq!(old, names.iter().map(|n| model.remove(&name(*n))).collect::<Vec<_>>());
                }
                Change::RemoveRange(from, count) => {
                    let all = in_order(&model);
                    let from = usize::from(from).min(all.len());
                    let to = (from + usize::from(count)).min(all.len());
                    row.change(|set: &mut SortedSet| set.remove_range(from as u64..to as u64));
                    all[from..to].iter().for_each(|(name, _)| _ = model.remove(name));
                }
            }
            let all = in_order(&model);
            let middle = all.get(all.len() / 2).cloned().unwrap_or_default();
            let (found, ..) = row.read(|set: &mut SortedSet| {
                let score = set.score(&middle.0)?;
                Ok((set.range(0..set.len())?, score, set.below(middle.1, false)?, set.below(middle.1, true)?))
            });
            let below = all.iter().filter(|(_, score)| *score < middle.1).count() as u64;
            let not_above = all.iter().filter(|(_, score)| *score <= middle.1).count() as u64;
            prop_assert_eq!(found, (all.clone(), model.get(&middle.0).copied(), below, not_above));
            if !all.is_empty() {
                let (rank, ..) = row.read(|set: &mut SortedSet| set.rank(&middle.0, middle.1));
                prop_assert_eq!(rank, all.len() as u64 / 2);
            }
        }
    }

    #[test]
    fn stream_matches_map_model(changes in changes()) {
        let (mut row, mut model, mut last) = (Row::default(), BTreeMap::new(), Id::default());
        for change in changes {
            match change {
                Change::Put(pairs) => {
                    let mut new = Vec::new();
                    for (step, v) in pairs {
                        last = if step % 3 == 0 { last.next().unwrap() } else {
                            Id { ms: last.ms + u64::from(step), sequence: 0 }.max(last.next().unwrap())
                        };
                        new.push((last, vec![name(step % 9), value(v)]));
                    }
                    row.change(|stream: &mut Stream| new.iter().try_for_each(|(id, fields)| stream.append(*id, fields)));
                    model.extend(new);
                }
                Change::Remove(places) => {
                    let ids: Vec<Id> = model.keys().copied().collect();
                    let mut ids: Vec<Id> = places.iter().filter_map(|at| ids.get(usize::from(*at)).copied()).collect();
                    ids.push(Id { ms: 1, sequence: 7 });
                    let removed = row.change(|stream: &mut Stream| stream.delete(&ids));
                    prop_assert_eq!(removed, ids.iter().filter(|id| model.remove(id).is_some()).count() as u64);
                }
                Change::RemoveRange(_, count) => {
                    let count = u64::from(count).min(model.len() as u64);
                    row.change(|stream: &mut Stream| stream.remove(0..count));
                    (0..count).for_each(|_| drop(model.pop_first()));
                }
            }
            let half = model.keys().nth(model.len() / 2).copied().unwrap_or_default();
            let (found, ..) = row.read(|stream: &mut Stream| {
                Ok((stream.range(0..stream.len())?, stream.below(half)?, stream.last))
            });
            let all: Vec<(Id, Vec<Bytes>)> = model.clone().into_iter().collect();
            prop_assert_eq!(found, (all, model.len() as u64 / 2, last));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4))]

    /// Each change must see the earlier changes of the same call, before any rebalancing.
    #[test]
    fn changes_of_one_call_see_each_other(before in changes(), changes in changes()) {
        let score = |v: u16| f64::from(v % 500);
        let apply = |changes: &[Change], set: &mut SortedSet, list: &mut Vec<Option<f64>>| {
            for change in changes {
                match change {
                    Change::Put(pairs) => for (n, v) in pairs {
                        list.push(set.put(&name(*n), score(*v))?);
                    },
                    Change::Remove(names) => for n in names {
                        list.push(set.remove(&name(*n))?);
                    },
                    Change::RemoveRange(from, count) => {
                        let from = u64::from(*from).min(set.len());
                        set.remove_range(from..(from + u64::from(*count)).min(set.len()))?;
                    }
                }
            }
            Ok(())
        };
        let (mut batched, mut separate) = (Row::default(), Row::default());
        for changes in [&before, &changes] {
            let results = batched.change(|set: &mut SortedSet| {
                let mut results = Vec::new();
                apply(changes, set, &mut results)?;
                Ok(results)
            });
            let mut expected = Vec::new();
            for change in changes {
                expected.extend(separate.change(|set: &mut SortedSet| {
                    let mut results = Vec::new();
                    apply(std::slice::from_ref(change), set, &mut results)?;
                    Ok(results)
                }));
            }
            prop_assert_eq!(results, expected);
            let all = |row: &Row| row.read(|set: &mut SortedSet| set.range(0..set.len())).0;
            prop_assert_eq!(all(&batched), all(&separate));
        }
    }
}
