//! B+ tree rebalancing: splits and merges pages, once per batch of changes.
//!
//! Guarantees: no page is empty. No page exceeds the page size, unless it holds a single long key. No page is
//! smaller than a quarter of the page size, unless it has no sibling or is next to such an oversized page.
//! Pages far from a change are neither read nor written.

use bytes::Bytes;

use super::CollectionError;
use super::entry::{Entry, TreeLayout};
use super::page::{Branch, Node};
use super::pager::Pager;

/// The minimum number of children of an inner page, regardless of key length. This bounds the height of the
/// tree.
const CHILDREN_MIN: usize = 4;

/// Rebalances `siblings` and their loaded descendants. Any number of siblings may remain, including none.
pub(super) fn balance(
    siblings: &mut Vec<Branch>,
    level: u8,
    shape: TreeLayout,
    pager: &mut Pager,
) -> Result<(), CollectionError> {
    for branch in siblings.iter_mut().filter(|branch| branch.is_changed) {
        if branch.partial.is_some() && !is_balanced_path(branch, shape, pager.sizes.page_bytes) {
            branch.decode_fully(level, shape);
        }
        if let Some(Node::Inner(children)) = &mut branch.node {
            balance(children, level - 1, shape, pager)?;
        }
    }
    siblings.retain(|branch| {
        let is_empty = branch.node.as_ref().is_some_and(Node::is_empty);
        if is_empty {
            pager.drop_page(branch.page);
        }
        !is_empty
    });
    merge_undersized(siblings, level, shape, pager)?;
    split_oversized(siblings, shape, pager.sizes.page_bytes);
    Ok(())
}

/// Whether the modified pages of a subtree form one path, on which every page is within the size limits.
fn is_balanced_path(branch: &Branch, shape: TreeLayout, page_bytes: usize) -> bool {
    let fits = |bytes| (page_bytes / 4..=page_bytes).contains(&bytes);
    match (&branch.partial, &branch.node) {
        _ if !branch.is_changed => true,
        (Some(partial), _) => {
            fits(partial.stored_bytes(shape)) && is_balanced_path(&partial.child, shape, page_bytes)
        }
        (_, Some(leaf @ Node::Leaf(entries))) => !entries.is_empty() && fits(leaf.stored_bytes(shape)),
        _ => false,
    }
}

/// Merges each undersized page with a neighbour. A result that is too large is split again afterwards.
fn merge_undersized(
    siblings: &mut Vec<Branch>,
    level: u8,
    shape: TreeLayout,
    pager: &mut Pager,
) -> Result<(), CollectionError> {
    let page_bytes = pager.sizes.page_bytes;
    let mut at = 0;
    while at < siblings.len() && siblings.len() > 1 {
        let size = changed_bytes(&siblings[at], shape);
        let neighbour = if at == 0 { 1 } else { at - 1 };
        let is_small = size.is_some_and(|bytes| bytes < page_bytes / 4);
        // A split would only separate a single long key again.
        let is_long_key = |node: &Node| {
            matches!(node, Node::Leaf(entries) if entries.len() == 1) && node.stored_bytes(shape) > page_bytes
        };
        let merges =
            is_small && siblings[neighbour].open(level, shape, pager)?.is_some_and(|node| !is_long_key(node));
        if !merges {
            at += 1;
            continue;
        }
        // The merged page may still be undersized.
        at = at.min(neighbour);
        let right = siblings.remove(at + 1);
        pager.drop_page(right.page);
        merge(&mut siblings[at], right, shape);
    }
    Ok(())
}

/// Returns the encoded size of a modified page. Only modified pages can need rebalancing.
fn changed_bytes(branch: &Branch, shape: TreeLayout) -> Option<usize> {
    branch.node.as_ref().filter(|_| branch.is_changed).map(|node| node.stored_bytes(shape))
}

fn merge(left: &mut Branch, right: Branch, shape: TreeLayout) {
    match (&mut left.node, right.node) {
        (Some(Node::Leaf(entries)), Some(Node::Leaf(more))) => entries.extend(more),
        (Some(Node::Inner(children)), Some(Node::Inner(mut more))) => {
            // This child is no longer a first child, so it needs an explicit lower bound.
            more[0].first = right.first;
            children.extend(more);
        }
        _ => unreachable!("siblings are on the same level and are loaded"),
    }
    left.mark_changed(shape);
}

/// Splits each oversized sibling into several pages.
pub(super) fn split_oversized(siblings: &mut Vec<Branch>, shape: TreeLayout, page_bytes: usize) {
    let is_large = |branch: &Branch| changed_bytes(branch, shape).is_some_and(|bytes| bytes > page_bytes);
    if siblings.iter().any(is_large) {
        let all = std::mem::take(siblings);
        for branch in all {
            if is_large(&branch) {
                siblings.extend(split(branch, shape, page_bytes))
            } else {
                siblings.push(branch)
            }
        }
    }
}

/// Splits a page. The first part keeps the page number.
fn split(mut branch: Branch, shape: TreeLayout, page_bytes: usize) -> Vec<Branch> {
    let parts: Vec<Branch> = match branch.node.take() {
        Some(Node::Leaf(entries)) => {
            let weights: Vec<usize> = entries.iter().map(|entry| entry.stored_bytes(shape)).collect();
            let parts = divide(entries, &weights, page_bytes, 1);
            let last_keys = parts.iter().map(|part| part.last().map(|entry| entry.key.clone()));
            let before: Vec<Bytes> = last_keys.map(Option::unwrap_or_default).collect();
            let first = |n: usize, part: &[Entry]| match n {
                0 => branch.first.clone(),
                _ => separator_key(&before[n - 1], &part[0].key),
            };
            let parts = parts.into_iter().enumerate();
            parts.map(|(n, part)| Branch::new(first(n, &part), Node::Leaf(part))).collect()
        }
        Some(Node::Inner(children)) => {
            let weights: Vec<usize> = children.iter().map(|child| child.stored_bytes(shape)).collect();
            let parts = divide(children, &weights, page_bytes, CHILDREN_MIN).into_iter().enumerate();
            let first = |n: usize, part: &[Branch]| match n {
                0 => branch.first.clone(),
                _ => part[0].first.clone(),
            };
            parts.map(|(n, part)| Branch::new(first(n, &part), Node::Inner(part))).collect()
        }
        None => Vec::new(),
    };
    let mut parts = parts;
    if let Some(first) = parts.first_mut() {
        first.keep_page_of(&branch);
    }
    parts
}

/// Returns the shortest separator key that is greater than `below` and not greater than `key`.
pub(super) fn separator_key(below: &[u8], key: &Bytes) -> Bytes {
    let shared = below.iter().zip(key).take_while(|(a, b)| a == b).count();
    key.slice(..key.len().min(shared + 1))
}

/// Divides `items` into parts of roughly equal weight that each fit in a page and have at least `items_min`
/// items.
fn divide<T>(mut items: Vec<T>, weights: &[usize], page_bytes: usize, items_min: usize) -> Vec<Vec<T>> {
    let mut left: usize = weights.iter().sum();
    // Leave some free space in each page, so that the next change does not cause another split.
    let share = |left: usize| left / left.div_ceil(page_bytes * 3 / 4).max(1);
    let (mut starts, mut start, mut part) = (vec![0], 0, 0);
    for (at, weight) in weights.iter().enumerate() {
        let is_full = part + weight > page_bytes || part + weight / 2 > share(left);
        if is_full && at - start >= items_min && weights.len() - at >= items_min {
            left -= part;
            (start, part) = (at, 0);
            starts.push(at);
        }
        part += weight;
    }
    let mut parts: Vec<Vec<T>> = starts.iter().rev().map(|start| items.split_off(*start)).collect();
    parts.reverse();
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn parts_are_balanced_and_fit_a_page(weights in prop::collection::vec(1_usize..=25, 1..300)) {
            let parts = divide(weights.clone(), &weights, 100, 1);
            prop_assert_eq!(parts.concat(), weights.clone());
            let sizes: Vec<usize> = parts.iter().map(|part| part.iter().sum()).collect();
            if weights.iter().sum::<usize>() > 100 {
                prop_assert!(sizes.iter().all(|size| (25..=100).contains(size)), "{:?}", sizes);
            }
        }

        #[test]
        fn parts_have_the_minimum_item_count_regardless_of_weight(weights in prop::collection::vec(1_usize..500, 1..50)) {
            let parts = divide(weights.clone(), &weights, 100, CHILDREN_MIN);
            prop_assert!(parts.iter().all(|part| part.len() >= CHILDREN_MIN.min(weights.len())));
            prop_assert_eq!(parts.concat(), weights);
        }

        #[test]
        fn separator_key_is_between_its_bounds(below in "[ab]{0,5}", key in "[ab]{0,5}") {
            if below < key {
                let separator_key = separator_key(below.as_bytes(), &Bytes::from(key.clone()));
                prop_assert!(below.as_bytes() < &separator_key[..] && separator_key[..] <= *key.as_bytes());
            }
        }
    }
}
