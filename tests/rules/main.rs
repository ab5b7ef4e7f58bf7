//! Checks that need no running cluster: the project's conventions, and the files that are generated from the
//! source and committed.

mod cli_reference;
mod commands_page;
mod guarantees;
mod house_rules;
mod limits;
mod links;
mod placement_scale;
mod redis_commands;
mod scenario_language;
mod workspace;
