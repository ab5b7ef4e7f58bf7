//! Every bulk and admin operation, on a cluster that holds every kind of state, compared with a model.
//!
//! The cases come from two tables: the kinds of state ([`kinds::KINDS`]), and the operations (`OPERATIONS` in [`keys`],
//! [`definitions`], [`classes`], [`backups`], [`jobs`] and [`shards`]). An operation is aimed at each kind in these ways:
//!
//! | case | requirement |
//! |---|---|
//! | normal, with only the permissions that the table lists | The state equals the model's. If the model refuses, the operation fails and changes nothing. |
//! | without one permission, or with it on only some keys | The operation fails and changes nothing. |
//! | interrupted after its first write, and again after later ones | Each key is old or new, indexes and views equal the keys, and a repeated run reaches the model's state. |
//!
//! Each comparison covers the whole state ([`state::State`]), not only the target. Whenever a reply says that nothing was
//! changed, by its type or in its text, the state must equal the state before. Pages have four rows.
//!
//! No operation may remove a feed or copy it to another cluster, and the changes that a feed holds must lead to its keys.
//!
//! ## Adding to the test
//!
//! - **A kind of state** is one entry of [`kinds::KINDS`], with the steps that create it under an unused prefix. All
//!   operations then run on it. The models decide by the definitions that cover a key, not by the name of a kind. A new
//!   type of definition also needs a [`kinds::Step`] and a field of [`state::State`].
//! - **An operation** is one entry of an `OPERATIONS` table: its permissions, how to run it, and its model.
//! - **A known fault** is one entry of [`pending::PENDING`]. The test fails as soon as that case passes.
//!
//! `NOMAD_CASE='schema rm / a graph' cargo test --test cluster combinations -- --include-ignored` runs the cases whose
//! name contains that text.

mod kinds;
mod state;
mod reply;
mod cluster;
mod operation;
mod cases;
mod keys;
mod definitions;
mod classes;
mod backups;
mod jobs;
mod shards;
mod pending;
mod export;
mod mishaps;

use nodenomad_net::planted_bug::{Bug, plant};

use cases::{Case, Outcome, Variant};
use operation::Operation;
use pending::PENDING;

const CASE_VARIABLE: &str = "NOMAD_CASE";

/// Runs the cases whose name contains `filter`, and describes those that do not have the expected outcome.
fn problems(operations: &'static [Operation], filter: &str) -> Vec<String> {
    let mut problems = Vec::new();
    for group in operations.chunk_by(|one, next| one.prepare.is_none() && next.prepare.is_none()) {
        let is_selected = |case: &Case| case.to_string().contains(filter) && !is_blocked(case);
        let outcomes = cases::run(group.iter().flat_map(cases::of).filter(is_selected).collect());
        for operation in group.iter().filter(|it| filter.is_empty() && is_never_resumed(it, &outcomes)) {
            problems.push(format!("{}: no interruption came after a change", operation.name));
        }
        for (case, outcome) in outcomes {
            match (outcome, pending::find(&case)) {
                (Outcome::Failed(problem), Some(pending)) if pending.explains(&problem) => {}
                (Outcome::Failed(problem), _) => problems.push(format!("{case}: {problem}")),
                (_, Some(pending)) => {
                    problems.push(format!(
                        "{case} passes; remove it from the pending cases ({})",
                        pending.reason
                    ));
                }
                (_, None) => {}
            }
        }
    }
    problems
}

/// Whether the interrupted cases of an operation test nothing, for example because all its keys fit into one page.
fn is_never_resumed(operation: &Operation, outcomes: &[(Case, Outcome)]) -> bool {
    let is_own = |case: &Case| case.operation.name == operation.name && case.variant == Variant::Interrupted;
    let own = || outcomes.iter().filter(|(case, _)| is_own(case)).map(|(_, outcome)| outcome);
    own().any(|it| matches!(it, Outcome::Passed)) && !own().any(|it| matches!(it, Outcome::Resumed))
}

/// An operation cannot be resumed to a result that it does not even reach without an interruption.
fn is_blocked(case: &Case) -> bool {
    case.variant == Variant::Interrupted
        && pending::find(&Case { variant: Variant::Normal, ..*case }).is_some()
}

fn check(operations: &'static [Operation]) {
    let problems = problems(operations, &std::env::var(CASE_VARIABLE).unwrap_or_default());
    assert!(
        problems.is_empty(),
        "{}\nTo run one case, set {CASE_VARIABLE} to its name.",
        problems.join("\n")
    );
}

#[test]
fn flushes_and_batches_match_the_model() {
    check(keys::OPERATIONS);
}

#[test]
#[ignore = "slow"]
fn schemas_graphs_and_views_match_the_model() {
    check(definitions::OPERATIONS);
}

#[test]
#[ignore = "slow"]
fn class_changes_match_the_model() {
    check(classes::OPERATIONS);
}

#[test]
#[ignore = "slow"]
fn backups_and_restores_match_the_model() {
    check(backups::OPERATIONS);
}

#[test]
#[ignore = "slow"]
fn jobs_and_their_reversals_match_the_model() {
    check(jobs::OPERATIONS);
}

#[test]
fn shard_changes_keep_the_state() {
    check(shards::OPERATIONS);
}

#[test]
#[ignore = "slow"]
fn automatic_balancing_keeps_the_state() {
    check(shards::BALANCING);
}

#[test]
fn planted_bugs_are_found() {
    let bugs = [
        (Bug::EffectsForgotten, keys::OPERATIONS, "FLUSHALL / everything / interrupted"),
        (Bug::PermissionsNotPlanned, definitions::OPERATIONS, "graph drop / a graph / without config"),
    ];
    for (bug, operations, case) in bugs {
        plant(Some(bug));
        let found = problems(operations, case);
        plant(None);
        assert!(found.len() == 1 && found[0].contains(" changes"), "{bug:?}: {found:?}");
    }
}

#[test]
fn every_pending_case_exists() {
    let tables = [
        keys::OPERATIONS,
        definitions::OPERATIONS,
        classes::OPERATIONS,
        backups::OPERATIONS,
        jobs::OPERATIONS,
        shards::OPERATIONS,
        shards::BALANCING,
    ];
    let names: Vec<String> =
        tables.into_iter().flatten().flat_map(cases::of).map(|case| case.to_string()).collect();
    for name in PENDING.iter().flat_map(|pending| pending.cases) {
        assert!(names.iter().any(|known| known == name), "there is no case `{name}`");
    }
}
