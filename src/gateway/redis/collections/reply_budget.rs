//! Size limits for replies that may hold fewer elements than were requested, because the next call returns the rest.
//!
//! A consumer that has fallen far behind must be able to catch up, although its backlog exceeds what one transaction can
//! read or hold in memory. But programs can take a short reply for the end of the data, so a reply is cut only if the whole
//! one would probably fail. Tree pages record the sizes of large values, so this is decided before those values are read.

use crate::collections::view::WriteBuffer;
use crate::memory_usage::{READ_MAX_BYTES, page_memory_bytes};

/// A reply that is cut ends with the element at which it reaches this size, or half of the memory budget. So one more
/// element of the largest size still fits.
pub const PARTIAL_REPLY_BYTES: u64 = 16 << 20;
/// What a whole reply leaves of each limit for heads and inner pages.
const MARGIN_BYTES: usize = 1 << 20;

/// Estimates what the elements of one reply cost.
#[derive(Clone, Copy)]
pub struct ReplyBudget {
    /// The stored bytes of each element besides its value.
    overhead_bytes: usize,
    memory_max_bytes: usize,
    read_bytes: usize,
    memory_bytes: usize,
}

impl ReplyBudget {
    pub fn for_list(keys: &WriteBuffer) -> ReplyBudget {
        ReplyBudget::new(8, keys.memory_budget_bytes())
    }

    /// An entry also has an ID, and may have a pending entry.
    pub fn for_streams(keys: &WriteBuffer) -> ReplyBudget {
        ReplyBudget::new(96, keys.memory_budget_bytes())
    }

    fn new(overhead_bytes: usize, memory_max_bytes: Option<usize>) -> ReplyBudget {
        let memory_max_bytes = memory_max_bytes.unwrap_or(usize::MAX);
        ReplyBudget { overhead_bytes, memory_max_bytes, read_bytes: 0, memory_bytes: 0 }
    }

    /// Counts an element with a value of this size.
    pub fn add(&mut self, value_bytes: u64) {
        let bytes = value_bytes.min(READ_MAX_BYTES as u64) as usize + self.overhead_bytes;
        self.read_bytes = self.read_bytes.saturating_add(bytes);
        // The reply and its encoding each hold a copy.
        self.memory_bytes = self.memory_bytes.saturating_add(page_memory_bytes(bytes) + 2 * bytes);
    }

    /// Whether a reply can hold all these elements, besides those counted so far.
    pub fn can_hold(mut self, sizes: impl IntoIterator<Item = u64>) -> bool {
        sizes.into_iter().all(|bytes| {
            self.add(bytes);
            self.read_bytes <= READ_MAX_BYTES - MARGIN_BYTES
                && self.memory_bytes <= self.memory_max_bytes.saturating_sub(MARGIN_BYTES)
        })
    }

    /// Whether a reply that is cut ends after the elements counted so far.
    pub fn is_part_full(&self) -> bool {
        self.read_bytes as u64 >= PARTIAL_REPLY_BYTES || self.memory_bytes >= self.memory_max_bytes / 2
    }

    /// How many elements to return from each key, given their sizes, or `None` if the reply need not be cut. Each key gets
    /// at least one, so that none starves or seems to be exhausted.
    pub fn shares(mut self, sizes: &[Vec<u64>]) -> Option<Vec<u64>> {
        if self.can_hold(sizes.iter().flatten().copied()) {
            return None;
        }
        let share = |of_key: &Vec<u64>| {
            let mut count = 0;
            for bytes in of_key {
                if count > 0 && self.is_part_full() {
                    break;
                }
                self.add(*bytes);
                count += 1;
            }
            count
        };
        Some(sizes.iter().map(share).collect())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use nodenomad_resp::reply::Reply;

    use super::*;
    use crate::collections::view::{AttemptError, KeyView, MemoryView};
    use crate::collections::{CommandContext, find, run};

    /// A part ends with the fourth value, and a whole reply holds 15.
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
            match run(find(&args[0]).unwrap(), &args, memory, CommandContext::new(1000, 1)) {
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
        (1..=17).for_each(|id| drop(execute(memory, &format!("XADD a {id} f #"))));
        (1..=2).for_each(|id| drop(execute(memory, &format!("XADD b {id} f #"))));
        // Small entries move the large ones from the head into a tree, whose pages must be read first.
        (18..300).for_each(|id| drop(execute(memory, &format!("XADD a {id} field a-small-value"))));
        check(memory, "XREAD STREAMS a 0", 4);
        check(memory, "XREAD STREAMS a 2", 15);
        check(memory, "XREAD COUNT 100 STREAMS a b 2 0", 4 + 1);
        check(memory, "XREAD STREAMS b a 0 0", 2 + 2);

        execute(memory, "XGROUP CREATE a g 0");
        check(memory, "XREADGROUP GROUP g c STREAMS a >", 4);
        check(memory, "XREADGROUP GROUP g c COUNT 13 STREAMS a >", 13);
        check(memory, "XREADGROUP GROUP g c STREAMS a 0", 4);
        let all = Vec::from_iter((1..=17).map(|id| id.to_string())).join(" ");
        check(memory, &format!("XCLAIM a g d 0 {all}"), 4);
        check(memory, "XREADGROUP GROUP g c STREAMS a 0", 13);
        check(memory, "XCLAIM a g d 0 1 2 3 4 5 6", 6);
        let Reply::Array(parts) = check(memory, "XAUTOCLAIM a g e 0 0", 4) else { panic!("not an array") };
        assert_eq!(parts[0], Reply::bulk("5-0"), "the cursor");
        check(memory, "XAUTOCLAIM a g e 0 5", 13);
        let claimed = check(memory, &format!("XCLAIM a g f 0 {all} JUSTID"), 0);
        assert!(matches!(&claimed, Reply::Array(ids) if ids.len() == 17), "{claimed:?}");
    }

    #[test]
    fn a_small_memory_budget_cuts_replies_earlier() {
        let backlog = [vec![100_000; 500]];
        assert_eq!(ReplyBudget::new(0, Some(1 << 30)).shares(&backlog), None);
        assert_eq!(ReplyBudget::new(0, Some(72 << 20)).shares(&backlog), Some(vec![114]));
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
        execute(memory, &format!("RPUSH q first {}last", "# ".repeat(21)));
        for (line, outermost) in [("LPOP q 100", "first"), ("RPOP q 100", "last")] {
            let Reply::Array(items) = check(memory, line, 4) else { panic!("{line}") };
            assert!(items[0] == Reply::bulk(outermost), "{line}");
        }
        check(memory, "LPOP q 100", 13);
    }
}
