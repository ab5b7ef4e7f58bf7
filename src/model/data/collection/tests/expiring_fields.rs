//! Hashes with expiring fields, against a map that drops each field at its time.

use super::super::elements::{self, PageBounds, Selection};
use super::super::field_expiry::{first_expiry_ms, has_expiring_fields, key_expiry_ms, to_row};
use super::*;

type Model = BTreeMap<Bytes, (Bytes, Option<u64>)>;

#[derive(Clone, Copy)]
enum Change {
    Put,
    Update,
    Remove,
    Expire(Option<u64>),
    PutUntil(u64),
}

fn apply(hash: &mut Hash, change: Change, name: &Bytes, value: &Bytes) -> Result<bool, CollectionError> {
    match change {
        Change::Put => hash.put(name, value.clone()),
        Change::Update => hash.update(name, value.clone()),
        Change::Remove => hash.remove(name),
        Change::Expire(at_ms) => hash.set_expiry(name, at_ms),
        Change::PutUntil(at_ms) => {
            let is_new = hash.put(name, value.clone())?;
            hash.set_expiry(name, Some(at_ms)).map(|_| is_new)
        }
    }
}

fn apply_to_model(model: &mut Model, change: Change, name: &Bytes, value: &Bytes) -> bool {
    let old_ms = model.get(name).and_then(|(_, at_ms)| *at_ms);
    let mut put = |at_ms: Option<u64>| model.insert(name.clone(), (value.clone(), at_ms)).is_none();
    match change {
        Change::Put => put(None),
        Change::Update => put(old_ms),
        Change::PutUntil(at_ms) => put(Some(at_ms)),
        Change::Remove => model.remove(name).is_some(),
        Change::Expire(at_ms) => model.get_mut(name).map(|field| field.1 = at_ms).is_some(),
    }
}

fn drop_expired(model: &mut Model, now_ms: u64) {
    model.retain(|_, (_, at_ms)| at_ms.is_none_or(|at_ms| at_ms > now_ms));
}

/// Like [`Row::read`], without the writes that finishing the hash would make.
fn read<T>(row: &Row, work: impl Fn(Box<dyn Pages>) -> Result<T, CollectionError>) -> T {
    work(Box::new(LoadedPages { row: row.clone(), read: row.pages.keys().copied().collect() })).unwrap()
}

fn assert_matches(row: &Row, model: &Model, names: &[Bytes], context: &str) {
    let open = |pages: Box<dyn Pages>| Hash::open(row.head.as_ref(), pages);
    let fields: Vec<_> = model.iter().map(|(name, (value, _))| (name.clone(), value.clone())).collect();
    let mut all = read(row, |pages| open(pages)?.all());
    all.sort();
    assert_eq!(all, fields, "{context}");
    assert_eq!(read(row, |pages| Ok(open(pages)?.len())), model.len() as u64, "{context}");
    let values: Vec<_> = names.iter().map(|name| Some(model.get(name)?.0.clone())).collect();
    assert_eq!(read(row, |pages| open(pages)?.get(names)), values, "{context}");
    let times: Vec<_> = names.iter().map(|name| model.get(name)?.1).collect();
    assert_eq!(read(row, |pages| open(pages)?.expiry_times(names)), times, "{context}");
    let sampled = read(row, |pages| open(pages)?.sample(2, &mut Rng::new(row.now_ms)));
    let distinct = read(row, |pages| open(pages)?.sample_distinct(2, &mut Rng::new(row.now_ms)));
    assert_eq!((sampled.len(), distinct.len()), (2 * model.len().min(1), model.len().min(2)), "{context}");
    assert!(sampled.iter().chain(&distinct).all(|field| fields.contains(field)), "{context}");
    let mut paged = 0;
    let mut next = Some(0);
    while let Some(cursor) = next {
        let selection = Selection::Page(PageBounds { cursor, count: 100, max_bytes: u64::MAX });
        let page = read(row, |pages| elements::read(row.head.as_ref(), pages, &selection));
        paged += page.selected.len();
        next = page.next;
    }
    assert_eq!(paged, model.len(), "{context}");
}

fn assert_row_expiry(head: &Bytes, model: &Model, context: &str) {
    let times: Option<Vec<u64>> = model.values().map(|(_, at_ms)| *at_ms).collect();
    let last_ms = times.and_then(|times| times.into_iter().max());
    for key_ms in [None, Some(1), last_ms, Some(1 << 50)] {
        let (value, row_ms) = to_row(head.clone(), key_ms);
        assert_eq!(row_ms, key_ms.into_iter().chain(last_ms).min(), "{context}");
        assert_eq!(key_expiry_ms(&value, row_ms), key_ms, "{context}");
        assert_eq!(to_row(value, None).0, *head, "{context}");
    }
}

#[test]
fn expiring_fields_match_the_model() {
    for seed in 0..8 {
        let mut rng = Rng::new(seed);
        let mut row = Row::default();
        let mut model = Model::new();
        let name_count = [6, 30, 120, 300][seed as usize % 4];
        for step in 0..60 {
            let context = format!("seed {seed}, step {step}");
            let at_ms = row.now_ms + rng.below(60);
            // In half of the runs every field expires, so that the row does too.
            let change = match rng.below(if seed < 4 { 9 } else { 6 }) {
                0..3 => Change::PutUntil(at_ms),
                3 | 4 => Change::Expire(Some(at_ms)),
                5 => Change::Remove,
                6 => Change::Put,
                7 => Change::Update,
                _ => Change::Expire(None),
            };
            let names: Vec<Bytes> =
                (0..=rng.below(name_count / 3)).map(|_| name(rng.below(name_count) as u16)).collect();
            let new_value = value(rng.below(32) as u16);
            let results = row.change(|hash: &mut Hash| {
                hash.prefetch(&names)?;
                names.iter().map(|name| apply(hash, change, name, &new_value)).collect::<Result<Vec<_>, _>>()
            });
            for (name, result) in names.iter().zip(results) {
                assert_eq!(result, apply_to_model(&mut model, change, name, &new_value), "{context}");
                drop_expired(&mut model, row.now_ms);
            }
            assert_eq!(row.head.is_none(), model.is_empty(), "{context}");
            row.head.iter().for_each(|head| assert_row_expiry(head, &model, &context));
            row.now_ms += rng.below(12);
            drop_expired(&mut model, row.now_ms);
            assert_matches(&row, &model, &names, &context);
        }
    }
}

#[test]
fn reclaiming_returns_a_hash_to_its_plain_form() {
    let mut row = Row { sizes: Some(Sizes::default()), ..Row::default() };
    row.change(|hash: &mut Hash| {
        hash.put(&name(0), value(1))?;
        (1..=3000)
            .try_for_each(|n| apply(hash, Change::PutUntil(u64::from(n)), &name(n), &value(n)).map(drop))
    });
    assert_eq!(row.head.as_ref().and_then(first_expiry_ms), Some(1));
    row.now_ms = 2000;
    // The length needs one page for each level of the index, however many fields have expired.
    let mut loaded = BTreeSet::new();
    let length = loop {
        match Hash::open(row.head.as_ref(), Box::new(LoadedPages { row: row.clone(), read: loaded.clone() }))
        {
            Ok(hash) => break hash.len(),
            Err(CollectionError::Missing(pages)) => loaded.extend(pages),
            Err(damaged) => panic!("{damaged}"),
        }
    };
    assert!(length == 1001 && loaded.len() <= 3, "{length} fields, from the pages {loaded:?}");
    row.now_ms = 3000;
    for _ in 0..6 {
        row.change(|hash: &mut Hash| hash.reclaim(500));
    }
    let is_plain = row.head.as_deref().is_some_and(|head| !has_expiring_fields(head));
    assert!(is_plain && row.pages.is_empty(), "{:?} with {} pages", row.head, row.pages.len());
}
