# shellcheck shell=bash
# Runs the Rust tests together with the ignored ones. `cargo test -- --include-ignored` cannot do that, because some
# ignored tests need tools or an optimized executable.

# The tests that the steps `coverage` and `slow-tests` of `.ci/all` omit: the step that runs them instead, and a pattern for
# "PROGRAM TEST". `search` stands for `.ci/search`. A test belongs to `slow-manual` if it is slow and reads a page, or if a
# page decides which code it executes. A change to a page then cannot change the coverage.
special_tests='slow-manual ^rules
slow-manual ^process documentation::
slow-manual cli_txn::transaction_commands_work_across_shards
slow-manual tcp_tunnel::tutorial_runs_through_one_port
upgrades ^process upgrade::
conversion upgrade_power_cuts::
redis-8 redis_types::field_expiry::replies_match_redis_8
object-stores location::tests::real::
json-suite suite::each_case_is_right_or_clearly_refused
search outbox::random::many_random_runs
search indexes_equal_the_data_for_many_seeds
search the_undo_window_ends_at_the_bound_of_held_history
search idle_cost_grows_linearly_up_to_one_hundred_nodes
search twenty_nodes_scale_linearly
search one_hundred_nodes_scale_linearly
search a_hundred_nodes_lose_thirty_one_after_the_other
optimized-graph a_million_edges_are_read_extended_and_deleted
optimized-chaos history_is_linearizable_with_many_shards
optimized-partition no_write_is_lost_in_a_partition_of_two_against_one
optimized-idle three_hundred_idle_shards
optimized-soak requests_stay_fast_and_resources_level_off'

# Runs the tests in the programs of `cargo test` that `grep ARGUMENT...` selects, and fails if it selects none. With
# ONLY_IGNORED=1, it omits the tests that `cargo test` runs.
run_tests() {
    local programs folder program name listing names status=0 count=0
    programs=$(cargo test --locked --no-run --message-format json-render-diagnostics |
        sed -n 's|.*"manifest_path":"\([^"]*\)/Cargo.toml".*"executable":"\([^"]*/out/[^"/]*\)".*|\1\t\2|p')
    # The tests of a procedural macro link the standard library dynamically.
    LD_LIBRARY_PATH=$(rustc --print target-libdir)${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}
    export LD_LIBRARY_PATH
    while IFS=$'\t' read -r folder program; do
        name=$(basename "${program%-*}")
        [[ $name != @(sim|scenarios) ]] || continue
        listing=$("$program" --list ${ONLY_IGNORED:+--ignored})
        mapfile -t names < <(sed -n "s/\(.*\): test$/$name \1/p" <<<"$listing" | grep "$@" | cut -d ' ' -f 2-)
        ((${#names[@]})) || continue
        count=$((count + ${#names[@]}))
        echo "-- $name"
        env --chdir "$folder" CARGO_MANIFEST_DIR="$folder" CARGO_BIN_EXE_nomad="${program%/build/*}/nomad" \
            "$program" --include-ignored --exact "${names[@]}" </dev/null || status=1
    done <<<"$programs"
    if ((count == 0)); then
        echo "error: no test matches: $*" >&2
        return 1
    fi
    return "$status"
}

# Runs all tests but the special ones. A new ignored test therefore needs no entry.
run_ordinary_tests() {
    run_tests --invert-match "$(cut -d ' ' -f 2- <<<"$special_tests")"
}

# Runs the special tests of the step $1.
run_special_tests() {
    run_tests "$(sed -n "s/^$1 //p" <<<"$special_tests")"
}
