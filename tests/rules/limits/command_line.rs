//! Limits on the input of the command line.

use nodenomad_client::{TRIES_MAX, TRIES_WITHIN, private_file};
use nodenomad_cmd::cluster::context_file;
use nodenomad_cmd::input::{cells, detect, lines, secret_input, unlock_keys};
use nodenomad_cmd::{backup, bench, console, txn, up};
use nodenomad_model::requests::script;

use super::{NO_TEST, Row, bytes, duration};

pub fn rows() -> Vec<Row> {
    const AMBIGUOUS: &str = "cmd::kv::batch::ambiguous_input_is_refused_with_its_line_and_cause";
    vec![
        (
            "lines above the header of a CSV file; cells per row",
            format!("{}; {}", detect::TITLE_LINES_MAX, cells::CELLS_MAX),
            "rejected",
            AMBIGUOUS,
        ),
        (
            "length of an input line of `nomad kv batch` and `nomad kv import`",
            bytes(lines::LINE_MAX_BYTES),
            "rejected; the error gives the line number",
            "cmd::input::lines::overlong_line_is_rejected_with_its_number",
        ),
        (
            "size of an encryption key file, or of a key command's output",
            bytes(unlock_keys::SOURCE_MAX_BYTES),
            "rejected",
            "cmd::input::unlock_keys::only_keys_are_accepted_and_errors_do_not_quote_them",
        ),
        (
            "duration of an encryption key command",
            duration(unlock_keys::COMMAND_TIMEOUT),
            "the command is killed, and the start or the rotation fails",
            "cmd::input::shell_command::duration_and_output_are_bounded",
        ),
        (
            "size of a context file",
            bytes(private_file::FILE_MAX_BYTES),
            "rejected",
            "client::private_file::oversized_file_is_rejected",
        ),
        (
            "endpoints in a context file",
            context_file::ENDPOINTS_MAX.to_string(),
            "rejected",
            "cmd::cluster::context_file::refresh_follows_membership_and_keeps_translated_addresses",
        ),
        (
            "size of a transaction script; nesting depth of `if`",
            format!("{}; {}", bytes(script::SCRIPT_MAX_BYTES), script::DEPTH_MAX),
            "rejected",
            "model::requests::script::depth_and_length_are_bounded",
        ),
        (
            "attempts of a transaction that keeps conflicting with others",
            format!("{}, within {}", TRIES_MAX, duration(TRIES_WITHIN)),
            "the transaction fails; the error names the contended key",
            "client::tests::txns::attempts_are_bounded_and_the_error_names_the_conflicting_key",
        ),
        (
            "keys and values read by a transaction script",
            bytes(txn::steps::RESULTS_MAX_BYTES),
            "rejected",
            NO_TEST,
        ),
        (
            "length of a context name",
            bytes(context_file::NAME_MAX_BYTES),
            "rejected",
            "cmd::cluster::context_file::names_cannot_leave_the_folder",
        ),
        (
            "length of an input line that holds a password or token",
            bytes(secret_input::LINE_MAX_BYTES),
            "rejected",
            NO_TEST,
        ),
        ("size of the key file of a backup", bytes(backup::args::KEY_MAX_BYTES), "rejected", NO_TEST),
        (
            "nodes of a local cluster (`nomad up`)",
            up::NODES_MAX.to_string(),
            "rejected",
            "process::cli::error_messages_include_hints",
        ),
        (
            "connections to `nomad console`",
            console::CONNECTIONS_MAX.to_string(),
            "the connection is closed",
            NO_TEST,
        ),
        (
            "operations recorded by `nomad bench --check`",
            bench::history::RECORDED_OPS_MAX.to_string(),
            "the run stops early, with a warning",
            NO_TEST,
        ),
    ]
}
