//! List commands.

use bytes::Bytes;
use nodenomad_model::data::collection::list::List;
use nodenomad_model::data::collection::{Collection, End};
use nodenomad_resp::reply::Reply;

use crate::collections::arguments::{
    count_option, counted_keys, index_range, integer_arg, integer_at_least, is_keyword, pop_count,
    signed_count, syntax_error,
};
use crate::collections::range_removal::{DeferredRemoval, ItemSearch, Removal, remove_items, trim_list};
use crate::collections::reply_budget::ReplyBudget;
use crate::collections::view::{CommandError, WriteBuffer};
use crate::command_table::Command;
use crate::error_replies::{NO_SUCH_KEY, wrong_arity};

/// `LREM` itself examines at most this many items, and (below) bytes. It defers a longer search.
const SEARCH_ITEMS_MAX: u64 = 4096;
const SEARCH_BYTES: u64 = 4 << 20;

/// Executes a list command.
pub fn run(command: Command, args: &[Bytes], keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    use Command::*;
    let (key, rest) = (&args[1], &args[2..]);
    match command {
        Lpush | Lpushx | Rpush | Rpushx => push(command, key, rest, keys),
        Lpop => pop("lpop", End::First, key, rest, keys),
        Rpop => pop("rpop", End::Last, key, rest, keys),
        Lmpop => {
            let (names, rest) = counted_keys(&args[1..])?;
            let (end, options) = rest.split_first().ok_or_else(syntax_error)?;
            let popped = pop_first(names, parse_end(end)?, count_option(options)?, keys)?;
            Ok(popped.map_or(Reply::NilArray, |(name, items)| {
                Reply::Array(vec![Reply::Bulk(name), Reply::bulks(items)])
            }))
        }
        Lmove => Ok(Reply::bulk_or_nil(move_one(
            (key, parse_end(&rest[1])?),
            (&rest[0], parse_end(&rest[2])?),
            keys,
        )?)),
        Rpoplpush => Ok(Reply::bulk_or_nil(move_one((key, End::Last), (&rest[0], End::First), keys)?)),
        Linsert => insert(key, rest, keys),
        Lset => set(key, &rest[0], &rest[1], keys),
        Lrem => remove(key, integer_arg(&rest[0])?, &rest[1], keys),
        Ltrim => trim(key, integer_arg(&rest[0])?, integer_arg(&rest[1])?, keys),
        Lpos => find(key, rest, keys),
        Lrange => {
            let (first, last) = (integer_arg(&rest[0])?, integer_arg(&rest[1])?);
            let mut list: List = keys.open(key)?;
            let range = index_range(first, last, list.len());
            Ok(Reply::bulks(list.range(range)?))
        }
        Lindex => {
            let mut list: List = keys.open(key)?;
            if list.is_empty() {
                return Ok(Reply::Nil);
            }
            let found = resolve_index(integer_arg(&rest[0])?, list.len());
            let found = found.map(|at| list.range(at..at + 1)).transpose()?;
            Ok(Reply::bulk_or_nil(found.and_then(|mut item| item.pop())))
        }
        // The only remaining command is `LLEN`.
        _ => Ok(Reply::Integer(keys.open::<List>(key)?.len() as i64)),
    }
}

fn parse_end(arg: &Bytes) -> Result<End, CommandError> {
    match arg {
        _ if is_keyword(arg, "LEFT") => Ok(End::First),
        _ if is_keyword(arg, "RIGHT") => Ok(End::Last),
        _ => Err(syntax_error()),
    }
}

/// Resolves an index, which counts from the end if negative. Returns `None` if it is out of range.
fn resolve_index(at: i64, length: u64) -> Option<u64> {
    let at = if at < 0 { length.checked_sub(at.unsigned_abs())? } else { at as u64 };
    (at < length).then_some(at)
}

fn push(
    command: Command,
    key: &Bytes,
    items: &[Bytes],
    keys: &mut WriteBuffer,
) -> Result<Reply, CommandError> {
    let is_left = matches!(command, Command::Lpush | Command::Lpushx);
    let mut list: List = keys.open(key)?;
    if list.is_empty() && matches!(command, Command::Lpushx | Command::Rpushx) {
        return Ok(Reply::Integer(0));
    }
    for item in items {
        list.push(if is_left { End::First } else { End::Last }, item.clone())?;
    }
    let length = list.len() as i64;
    keys.update(key, list.finish()?)?;
    Ok(Reply::Integer(length))
}

/// `LPOP key [count]`
fn pop(
    name: &str,
    end: End,
    key: &Bytes,
    args: &[Bytes],
    keys: &mut WriteBuffer,
) -> Result<Reply, CommandError> {
    let count = match args {
        [] => None,
        [count] => Some(pop_count(count)?),
        _ => return Err(wrong_arity(name).into()),
    };
    let exists = !keys.open::<List>(key)?.is_empty();
    let popped = pop_first(std::slice::from_ref(key), end, count.unwrap_or(1), keys)?;
    let items = popped.map(|(_, items)| items);
    Ok(match (count, exists) {
        (None, _) => Reply::bulk_or_nil(items.and_then(|mut items| items.pop())),
        (Some(_), true) => Reply::bulks(items.unwrap_or_default()),
        (Some(_), false) => Reply::NilArray,
    })
}

/// Pops up to `count` items from the first non-empty list.
fn pop_first(
    names: &[Bytes],
    end: End,
    count: u64,
    keys: &mut WriteBuffer,
) -> Result<Option<(Bytes, Vec<Bytes>)>, CommandError> {
    for name in names {
        let mut list: List = keys.open(name)?;
        if list.is_empty() {
            continue;
        }
        let shares = match count {
            0 | 1 => None,
            _ => ReplyBudget::for_list(keys).shares(&[list.outermost_sizes(end, count)?]),
        };
        let items = list.pop(end, shares.map_or(count, |shares| shares[0]))?;
        if !items.is_empty() {
            keys.update(name, list.finish()?)?;
        }
        return Ok(Some((name.clone(), items)));
    }
    Ok(None)
}

/// Moves an item from an end of one list to an end of another list, or of the same list.
fn move_one(
    from: (&Bytes, End),
    to: (&Bytes, End),
    keys: &mut WriteBuffer,
) -> Result<Option<Bytes>, CommandError> {
    let is_empty = keys.open::<List>(from.0)?.is_empty();
    if is_empty {
        return Ok(None);
    }
    // Check the destination's type before removing the item from the source.
    keys.open::<List>(to.0)?;
    let popped = pop_first(std::slice::from_ref(from.0), from.1, 1, keys)?;
    let Some(item) = popped.and_then(|(_, mut items)| items.pop()) else { return Ok(None) };
    let mut target: List = keys.open(to.0)?;
    target.push(to.1, item.clone())?;
    keys.update(to.0, target.finish()?)?;
    Ok(Some(item))
}

/// `LINSERT key BEFORE|AFTER pivot item`
fn insert(key: &Bytes, args: &[Bytes], keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let offset = match &args[0] {
        keyword if is_keyword(keyword, "BEFORE") => 0,
        keyword if is_keyword(keyword, "AFTER") => 1,
        _ => return Err(syntax_error()),
    };
    let mut list: List = keys.open(key)?;
    if list.is_empty() {
        return Ok(Reply::Integer(0));
    }
    let Some(at) = list.find(&args[1], End::First, 1, u64::MAX)?.pop() else {
        return Ok(Reply::Integer(-1));
    };
    list.insert(at + offset, args[2].clone())?;
    let length = list.len() as i64;
    keys.update(key, list.finish()?)?;
    Ok(Reply::Integer(length))
}

fn set(key: &Bytes, at: &Bytes, item: &Bytes, keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let mut list: List = keys.open(key)?;
    if list.is_empty() {
        return Err(CommandError::reject(NO_SUCH_KEY));
    }
    let at = resolve_index(integer_arg(at)?, list.len())
        .ok_or_else(|| CommandError::reject("ERR index out of range"))?;
    list.replace(at, item.clone())?;
    keys.update(key, list.finish()?)?;
    Ok(Reply::OK)
}

/// Removes the first `count` items equal to `item`. Removes the last ones if `count` is negative, and all if
/// it is 0.
fn remove(key: &Bytes, count: i64, item: &Bytes, keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let mut list: List = keys.open(key)?;
    let end = if count < 0 { End::Last } else { End::First };
    let limit = if count == 0 { u64::MAX } else { count.unsigned_abs() };
    let examined = match keys.can_defer() {
        true => SEARCH_ITEMS_MAX.min(SEARCH_BYTES / (item.len() as u64).max(1)),
        false => u64::MAX,
    };
    let (found, length) = (list.find(item, end, limit, examined)?, list.len());
    let removed = found.len() as u64;
    if removed < limit && examined < length {
        drop(list);
        keys.defer(key, DeferredRemoval::Search(ItemSearch::new(item.clone(), end, limit, length)));
    } else if removed > 0 {
        keys.update(key, remove_items(list, found)?)?;
    }
    Ok(Reply::Integer(removed as i64))
}

fn trim(key: &Bytes, first: i64, last: i64, keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let list: List = keys.open(key)?;
    let length = list.len();
    let kept = index_range(first, last, length);
    if kept.is_empty() && length > 0 {
        drop(list);
        keys.remove(key);
    } else if keys.must_defer(length - kept.end.saturating_sub(kept.start)) {
        drop(list);
        keys.defer(key, DeferredRemoval::Known(Removal::ItemsOutside(kept)));
    } else if kept != (0..length) {
        keys.update(key, trim_list(list, kept)?)?;
    }
    Ok(Reply::OK)
}

/// `LPOS key item [RANK rank] [COUNT count] [MAXLEN length]`
fn find(key: &Bytes, args: &[Bytes], keys: &WriteBuffer) -> Result<Reply, CommandError> {
    let (mut rank, mut count, mut max_len) = (1, None, 0);
    for option in args[1..].chunks(2) {
        match option {
            [name, number] if is_keyword(name, "RANK") => {
                rank = signed_count(number)?;
                if rank == 0 {
                    return Err(CommandError::reject(
                        "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use \
                         negative to start from the end of the list",
                    ));
                }
            }
            [name, number] if is_keyword(name, "COUNT") => {
                count = Some(integer_at_least(0, number, "ERR COUNT can't be negative")?)
            }
            [name, number] if is_keyword(name, "MAXLEN") => {
                max_len = integer_at_least(0, number, "ERR MAXLEN can't be negative")?;
            }
            _ => return Err(syntax_error()),
        }
    }
    let mut list: List = keys.open(key)?;
    let end = if rank < 0 { End::Last } else { End::First };
    let all = |number: u64| if number == 0 { u64::MAX } else { number };
    let skipped = rank.unsigned_abs() - 1;
    let limit = all(count.unwrap_or(1)).saturating_add(skipped);
    let found = list.find(&args[0], end, limit, all(max_len))?;
    let skipped = usize::try_from(skipped).unwrap_or(usize::MAX);
    let mut found = found.into_iter().skip(skipped).map(|at| Reply::Integer(at as i64));
    Ok(match count {
        Some(_) => Reply::Array(found.collect()),
        None => found.next().unwrap_or(Reply::Nil),
    })
}
