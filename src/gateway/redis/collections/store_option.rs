//! Finds the key in the `STORE` option of `SORT` and the `GEORADIUS` commands, which has no fixed position.

use bytes::Bytes;

use crate::command_table::Command;

/// Whether the command writes only if it has a `STORE` option.
pub fn is_accepted(command: Command) -> bool {
    matches!(command, Command::Sort | Command::Georadius | Command::Georadiusbymember)
}

/// The key that the command stores its result in. The last option counts, and the value of another option is never
/// mistaken for the keyword.
pub fn destination(command: Command, args: &[Bytes]) -> Option<&Bytes> {
    let first_option = match command {
        Command::Sort => 2,
        Command::Georadiusbymember => 5,
        Command::Georadius => 6,
        _ => return None,
    };
    let (mut options, mut destination) = (args.iter().skip(first_option), None);
    while let Some(option) = options.next() {
        match &option.to_ascii_uppercase()[..] {
            b"STORE" | b"STOREDIST" => destination = options.next(),
            b"BY" | b"GET" => _ = options.next(),
            _ => {}
        }
    }
    destination
}
