//! Limits on join tokens and joining nodes.

use nodenomad_cmd::serve::options::ZONE_MAX_BYTES;
use nodenomad_cmd::serve::peer_command;
use nodenomad_model::metadata::label::LABELS_MAX;
use nodenomad_model::metadata::map::WEIGHT_MAX;
use nodenomad_model::metadata::token;
use nodenomad_model::schedule::formation::decision::FOUNDERS_MAX;
use nodenomad_model::schedule::formation::secret::REVOKED_MAX;
use nodenomad_net::identity;
use nodenomad_node::meta::controller::members::tokens;
use nodenomad_node::meta::join;
use nodenomad_node::run::server::lan;

use super::{NO_TEST, Row, bytes, duration, ms};

pub fn rows() -> Vec<Row> {
    const TOKENS: &str = "cluster::access::tokens_are_bounded_in_number_uses_and_time";
    vec![
        ("join tokens", tokens::TOKENS_MAX.to_string(), "rejected", TOKENS),
        ("uses per join token", token::USES_MAX.to_string(), "rejected", TOKENS),
        ("lifetime of a join token", ms(tokens::TOKEN_MAX_MS), "rejected", TOKENS),
        (
            "size of each name in a join request; size of its certificate signing request",
            format!(
                "{}; {} to be accepted, {} to be signed",
                bytes(join::NAME_MAX_BYTES),
                bytes(join::CSR_MAX_BYTES),
                bytes(identity::authority::REQUEST_MAX_BYTES)
            ),
            "rejected",
            "cluster::access::impersonation_and_invalid_joins_are_rejected",
        ),
        (
            "names in `--peers`",
            FOUNDERS_MAX.to_string(),
            "the node refuses to start",
            "cmd::serve::options::list_of_founders_is_bounded",
        ),
        (
            "internal: addresses that one lookup of `--peers lan` returns",
            lan::ADDRESSES_MAX.to_string(),
            "further announcements are ignored",
            NO_TEST,
        ),
        (
            "addresses that the command of `--peers exec:` prints; size of its output; its duration",
            format!(
                "{}; {}; {}",
                peer_command::ADDRESSES_MAX,
                bytes(peer_command::OUTPUT_MAX_BYTES),
                duration(peer_command::COMMAND_TIMEOUT)
            ),
            "the output is rejected, and the command is repeated",
            "cmd::serve::peer_command::addresses_are_bounded",
        ),
        (
            "internal: revoked secrets that cannot be registered again",
            REVOKED_MAX.to_string(),
            "the oldest is forgotten",
            "model::schedule::formation::tests::revocation_ends_both_secrets",
        ),
        (
            "labels of a node; length of a label's key and of its value",
            format!("{LABELS_MAX}; {}", bytes(ZONE_MAX_BYTES)),
            "rejected",
            "model::metadata::label::labels_are_validated_and_bounded",
        ),
        (
            "weight of a node; length of its zone's name",
            format!("{WEIGHT_MAX}; {}", bytes(ZONE_MAX_BYTES)),
            "the node refuses to start",
            "cmd::serve::options::weight_and_zone_length_are_bounded",
        ),
    ]
}
