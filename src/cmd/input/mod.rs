//! User input: shared command-line arguments, input files, secrets, key presses and signals.

pub mod effect;
pub mod path_arg;
pub mod time_arg;
pub mod bound_args;
pub mod key_args;
pub mod restore_args;
pub mod read_args;
pub mod watch_args;
pub mod source;
pub mod lines;
pub mod json_values;
pub mod numbers;
pub mod cells;
pub mod rows;
pub mod detect;
pub mod spool;
pub mod duplicates;
pub mod terminal_mode;
pub mod secret_file;
pub mod secret_input;
pub mod shell_command;
pub mod unlock_keys;
pub mod keypress;
pub mod signals;
