//! `LCS`: the longest common subsequence of two strings, by dynamic programming.
//!
//! Only one row of lengths is kept, and one bit per cell for the way back. Among subsequences of equal length, the
//! result is the one that Redis chooses.

use bytes::Bytes;
use nodenomad_resp::reply::Reply;

use super::bitmaps;
use crate::collections::arguments::{integer_arg, syntax_error};
use crate::collections::view::{CommandError, WriteBuffer};

/// The maximum product of the two lengths. It bounds the time, and keeps the result's length within 16 bits.
pub const CELLS_MAX: u64 = 1 << 26;

/// `LCS key1 key2 [LEN] [IDX] [MINMATCHLEN length] [WITHMATCHLEN]`
pub(super) fn run(args: &[Bytes], keys: &WriteBuffer) -> Result<Reply, CommandError> {
    let read = |key| match keys.string(key) {
        Err(CommandError::Rejected(_)) => {
            Err(CommandError::reject("ERR The specified keys must contain string values"))
        }
        result => result.map(Option::unwrap_or_default),
    };
    let (a, b) = (read(&args[1])?, read(&args[2])?);
    let (mut wants_length, mut wants_indexes, mut with_lengths, mut min_length) = (false, false, false, 0);
    let mut options = args[3..].iter();
    while let Some(option) = options.next() {
        match &option.to_ascii_uppercase()[..] {
            b"LEN" => wants_length = true,
            b"IDX" => wants_indexes = true,
            b"WITHMATCHLEN" => with_lengths = true,
            b"MINMATCHLEN" => min_length = integer_arg(options.next().ok_or_else(syntax_error)?)?,
            _ => return Err(syntax_error()),
        }
    }
    if wants_length && wants_indexes {
        return Err(CommandError::reject(
            "ERR If you want both the length and indexes, please just use IDX.",
        ));
    }
    if a.len() as u64 * b.len() as u64 > CELLS_MAX {
        return Err(CommandError::reject(format!(
            "ERR the strings are too long for LCS: the product of their lengths exceeds {CELLS_MAX}"
        )));
    }
    let pairs = matching_positions(&a, &b);
    let length = Reply::Integer(pairs.len() as i64);
    if wants_length {
        return Ok(length);
    }
    if !wants_indexes {
        return Ok(Reply::Bulk(pairs.iter().rev().map(|(at, _)| a[*at]).collect()));
    }
    let runs = pairs.chunk_by(|later, earlier| *later == (earlier.0 + 1, earlier.1 + 1));
    let matches = runs.filter(|run| run.len() as i64 >= min_length).map(|run| {
        let range = |last: usize| {
            Reply::Array([last + 1 - run.len(), last].map(|at| Reply::Integer(at as i64)).to_vec())
        };
        let length = with_lengths.then_some(Reply::Integer(run.len() as i64));
        Reply::Array([range(run[0].0), range(run[0].1)].into_iter().chain(length).collect())
    });
    Ok(Reply::fields([("matches", Reply::Array(matches.collect())), ("len", length)]))
}

/// The positions of the subsequence's bytes in both strings, from the last to the first.
fn matching_positions(a: &[u8], b: &[u8]) -> Vec<(usize, usize)> {
    let cell = |i: usize, j: usize| (i * b.len() + j) as u64;
    // A set bit means that dropping the byte of `a` leaves a longer subsequence than dropping that of `b`.
    let mut drops_a = vec![0; (a.len() * b.len()).div_ceil(8)];
    let mut lengths = vec![0_u16; b.len()];
    for (i, byte) in a.iter().enumerate() {
        let (mut diagonal, mut left) = (0, 0);
        for (j, (length, other)) in lengths.iter_mut().zip(b).enumerate() {
            let above = *length;
            if above > left {
                bitmaps::set_bit(&mut drops_a, cell(i, j), true);
            }
            *length = if byte == other { diagonal + 1 } else { above.max(left) };
            (diagonal, left) = (above, *length);
        }
    }
    let (mut pairs, mut i, mut j) = (Vec::new(), a.len(), b.len());
    while i > 0 && j > 0 {
        if a[i - 1] == b[j - 1] {
            (i, j) = (i - 1, j - 1);
            pairs.push((i, j));
        } else if bitmaps::bit(&drops_a, cell(i - 1, j - 1)) {
            i -= 1;
        } else {
            j -= 1;
        }
    }
    pairs
}
