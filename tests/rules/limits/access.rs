//! Limits on users, roles, credentials and the audit log.

use nodenomad_model::metadata::access;
use nodenomad_model::reports::client_table;
use nodenomad_net::identity;
use nodenomad_node::features::{audit, authentication};
use nodenomad_node::meta::controller::security::{credentials, logins};
use nodenomad_node::meta::token_use;

use super::{NO_TEST, Row, bytes, ms};

pub fn rows() -> Vec<Row> {
    const ACCESS: &str = "model::metadata::access::directory::user_role_and_credential_limits_are_enforced";
    const PASSWORDS: &str = "node::features::authentication::tests::concurrent_password_checks_are_bounded";
    vec![
        (
            "users; roles other than the built-in ones",
            format!("{}; {}", access::USERS_MAX, access::ROLES_MAX),
            "rejected",
            ACCESS,
        ),
        (
            "internal: expiring tokens that a node reports",
            token_use::REPORTED_MAX.to_string(),
            "those that expire first are reported",
            NO_TEST,
        ),
        (
            "credentials (certificates, tokens and passwords) per user",
            access::CREDENTIALS_MAX.to_string(),
            "rejected; expired credentials are removed to make space",
            ACCESS,
        ),
        (
            "rules per role",
            access::RULES_MAX.to_string(),
            "rejected",
            "model::metadata::access::check_role_validates_name_and_rules",
        ),
        (
            "clients that a node counts, for each processor",
            client_table::CLIENTS_MAX.to_string(),
            "a new client replaces one with little work",
            "model::reports::client_table::ten_thousand_clients_neither_grow_the_table_nor_displace_the_heaviest",
        ),
        ("roles per user", access::ROLES_OF_USER_MAX.to_string(), "rejected", NO_TEST),
        ("length of a user or role name", bytes(access::NAME_MAX_BYTES), "rejected", NO_TEST),
        (
            "concurrent password checks; queued password checks",
            format!("{}; {}", authentication::CHECKS_MAX, authentication::WAITING_MAX),
            "the client is asked to retry",
            PASSWORDS,
        ),
        (
            "password size",
            bytes(identity::password::PASSWORD_MAX_BYTES),
            "rejected",
            "node::features::authentication::tests::all_invalid_secrets_fail_with_the_same_error",
        ),
        (
            "valid certificates issued per password or token",
            logins::LOGINS_MAX.to_string(),
            "the oldest certificate is removed",
            "node::meta::controller::security::logins::oldest_login_certificates_are_evicted",
        ),
        (
            "lifetime of a user's token",
            ms(logins::USER_TOKEN_MAX_MS),
            "rejected",
            "process::cli_login::passwords_and_tokens_authenticate_and_never_leak",
        ),
        ("lifetime of a user's certificate", ms(credentials::CERTIFICATE_MAX_MS), "rejected", NO_TEST),
        (
            "audit log files",
            format!("{} of {} each", audit::files::FILES_MAX, bytes(audit::files::FILE_MAX_BYTES)),
            "the oldest file is deleted",
            "node::features::audit::files::rotation_deletes_the_oldest_file",
        ),
        (
            "audit log lines waiting to be written to disk",
            audit::QUEUE_MAX.to_string(),
            "further lines are dropped; a later line reports how many",
            "node::features::audit::tests::lost_lines_are_counted_and_reported",
        ),
        (
            "denied requests and logins logged per caller per minute; callers logged per minute",
            format!("{}; {}", audit::rate_limit::LISTED_MAX, audit::rate_limit::CALLERS_MAX),
            "further events are only counted",
            "node::features::audit::rate_limit::number_of_recorded_callers_is_bounded",
        ),
        (
            "audit log lines returned by one read",
            audit::READ_LINES_MAX.to_string(),
            "`nomad audit` rejects a larger number",
            NO_TEST,
        ),
    ]
}
