//! The size limit for replies that may hold fewer elements than were requested, because the next call returns the rest.
//!
//! A consumer that has fallen far behind must be able to catch up, although its backlog exceeds what one transaction can
//! read. Tree pages record the sizes of large values, so the limit applies before those values are read.

use crate::collections::view::{CommandError, collect_all};

/// Such a reply ends with the element at which it reaches this size. With one more element of the largest size and the
/// tree pages, it stays within [`crate::memory_usage::READ_MAX_BYTES`].
pub const PARTIAL_REPLY_BYTES: u64 = 16 << 20;

/// Divides [`PARTIAL_REPLY_BYTES`] among the keys of one command, in their order.
#[derive(Default)]
pub struct ReplyBudget {
    used_bytes: u64,
    /// The current key has taken its share.
    has_admitted: bool,
    /// An earlier key lacks the pages that would show its share.
    is_undecided: bool,
}

impl ReplyBudget {
    /// Calls `read` for each key, and collects the results like [`collect_all`].
    pub fn read_each<K, T>(
        keys: impl Iterator<Item = K>,
        mut read: impl FnMut(K, &mut ReplyBudget) -> Result<T, CommandError>,
    ) -> Result<Vec<T>, CommandError> {
        let mut budget = ReplyBudget::default();
        collect_all(keys.map(|key| {
            budget.has_admitted = false;
            let result = read(key, &mut budget);
            budget.is_undecided |= result.is_err() && !budget.has_admitted;
            result
        }))
    }

    /// How many of a key's elements fit, given their sizes. The first one always does, so that no key starves or seems
    /// to be exhausted.
    pub fn admit(&mut self, sizes: impl IntoIterator<Item = u64>) -> Result<usize, CommandError> {
        // Values that are requested now might not fit later, but would count against the transaction's limit.
        if self.is_undecided {
            return Err(CommandError::Missing);
        }
        self.has_admitted = true;
        let mut count = 0;
        for bytes in sizes {
            if count > 0 && self.used_bytes >= PARTIAL_REPLY_BYTES {
                break;
            }
            self.used_bytes = self.used_bytes.saturating_add(bytes);
            count += 1;
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::collections::view::{AttemptError, KeyView, MemoryView};
    use crate::collections::{CommandContext, find, run};
    use crate::reply::Reply;

    /// The budget is reached with the fourth value.
    const VALUE_BYTES: usize = PARTIAL_REPLY_BYTES as usize / 4;

    /// Runs a command in which `#` stands for a large value. Returns the reply, and how many large values it has read.
    fn execute(memory: &mut MemoryView, line: &str) -> (Reply, usize) {
        let parse =
            |arg: &str| Bytes::from(if arg == "#" { vec![0; VALUE_BYTES] } else { arg.as_bytes().to_vec() });
        let args: Vec<Bytes> = line.split(' ').map(parse).collect();
        let mut values_read = 0;
        memory.is_cold = true;
        memory.evict_all();
        loop {
            match run(find(&args[0]).unwrap(), &args, memory, CommandContext { now_ms: 1000, seed: 1 }) {
                Ok(reply) => return (reply, values_read),
                Err(AttemptError::Missing(missing)) => {
                    memory.read(missing.clone());
                    let pages = missing.iter().filter_map(|row| memory.page(&row.key, row.page?));
                    values_read += pages.filter(|page| page.len() >= VALUE_BYTES).count();
                }
                Err(error) => panic!("{line}: {error}"),
            }
        }
    }

    /// Checks how many large values a command returns, and that it reads no others.
    #[track_caller]
    fn check(memory: &mut MemoryView, line: &str, values: usize) -> Reply {
        let (reply, values_read) = execute(memory, line);
        assert_eq!((reply.memory_bytes() / VALUE_BYTES, values_read), (values, values), "{line}");
        reply
    }

    #[test]
    fn large_stream_entries_are_returned_in_parts() {
        let memory = &mut MemoryView::default();
        // Small entries move the first large ones from the head into a tree, whose pages must be read first.
        for id in 1..=6 {
            execute(memory, &format!("XADD a {id} f #"));
            execute(memory, &format!("XADD b {id} f #"));
        }
        (7..300).for_each(|id| drop(execute(memory, &format!("XADD a {id} field a-small-value"))));
        check(memory, "XREAD STREAMS a 0", 4);
        check(memory, "XREAD COUNT 100 STREAMS a b 0 0", 4 + 1);
        check(memory, "XREAD STREAMS a b 4 0", 2 + 2);

        execute(memory, "XGROUP CREATE b g 0");
        check(memory, "XREADGROUP GROUP g c STREAMS b >", 4);
        check(memory, "XREADGROUP GROUP g c STREAMS b >", 2);
        check(memory, "XREADGROUP GROUP g c STREAMS b 0", 4);
        check(memory, "XCLAIM b g d 0 1 2 3 4 5 6", 4);
        check(memory, "XREADGROUP GROUP g c STREAMS b 0", 2);
        let Reply::Array(parts) = check(memory, "XAUTOCLAIM b g e 0 0", 4) else { panic!("not an array") };
        assert_eq!(parts[0], Reply::bulk("5-0"), "the cursor");
        let claimed = check(memory, "XCLAIM b g f 0 1 2 3 4 5 6 JUSTID", 0);
        assert!(matches!(&claimed, Reply::Array(ids) if ids.len() == 6), "{claimed:?}");
    }

    #[test]
    fn large_hash_values_are_scanned_in_parts() {
        let memory = &mut MemoryView::default();
        execute(memory, "HSET h a # b # c # d # e # f #");
        (0..300).for_each(|n| drop(execute(memory, &format!("HSET h field{n} a-small-value"))));
        let Reply::Array(parts) = check(memory, "HSCAN h 0 COUNT 1000", 4) else { panic!("not an array") };
        let Reply::Bulk(cursor) = &parts[0] else { panic!("{:?}", parts[0]) };
        check(memory, &format!("HSCAN h {} COUNT 1000", cursor.escape_ascii()), 2);
    }

    #[test]
    fn large_list_items_are_popped_in_parts() {
        let memory = &mut MemoryView::default();
        execute(memory, "RPUSH q first # # # # # # # # # last");
        for (line, outermost) in [("LPOP q 100", "first"), ("RPOP q 100", "last")] {
            let Reply::Array(items) = check(memory, line, 4) else { panic!("{line}") };
            assert!(items[0] == Reply::bulk(outermost), "{line}");
        }
        assert_eq!(execute(memory, "LLEN q").0, Reply::Integer(1));
    }
}
