//! Reads passwords and tokens from stdin. Secrets are never passed as arguments, which other users of the
//! machine can read.
//!
//! Guarantees: terminal echo is off while a secret is typed, and the terminal settings are restored
//! afterwards. Secrets never appear in errors and are not stored.

use std::io::IsTerminal;

use encoding_rs::{Encoding, UTF_8};
use nodenomad_model::requests::text::{self, BOM};
use nodenomad_net::identity::password;
use rustix::termios::{LocalModes, Termios};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader, Stdin};

use crate::input::terminal_mode;
use crate::output::embedded;
use crate::output::failure::{Failure, OrFail};

/// The maximum length of a line that holds a secret, in bytes.
pub const LINE_MAX_BYTES: u64 = 1024;

/// Reads secrets from stdin. If stdin is a terminal, echo is off for the lifetime of this value.
pub struct SecretReader {
    input: BufReader<Stdin>,
    echo_guard: Option<EchoOffGuard>,
}

impl SecretReader {
    pub fn from_stdin() -> SecretReader {
        let echo_guard = std::io::stdin().is_terminal().then(EchoOffGuard::new);
        SecretReader { input: BufReader::new(tokio::io::stdin()), echo_guard }
    }

    /// Whether the input comes from a terminal.
    pub fn is_terminal(&self) -> bool {
        self.echo_guard.is_some()
    }

    /// Reads the next line without its terminator, after printing a prompt on a terminal. A UTF-8 BOM and
    /// spaces are kept, because they may be part of a password that an earlier release set.
    pub async fn line(&mut self, prompt: &str) -> Result<String, Failure> {
        if embedded::marker().is_some() {
            return Err(Failure::usage(format!("nomad top cannot prompt for the {prompt}"))
                .hint("run the command in nomad shell, or in your system's shell"));
        }
        if self.is_terminal() {
            eprint!("{prompt}: ");
        }
        let read = self.read().await;
        if self.is_terminal() {
            // The user's newline was not echoed either.
            eprintln!();
        }
        let bytes = read.or_fail(|| format!("cannot read the {prompt}"))?;
        if bytes.len() as u64 >= LINE_MAX_BYTES {
            return Err(Failure::usage(format!("the line is too long: at most {LINE_MAX_BYTES} bytes")));
        }
        let mut decoded = text::to_string(&bytes).map_err(|error| {
            Failure::usage(format!("cannot read the {prompt}"))
                .caused_by(&error.fault)
                .hint("save it as UTF-8")
        })?;
        if Encoding::for_bom(&bytes).is_some_and(|(encoding, _)| encoding == UTF_8) {
            decoded.insert(0, BOM);
        }
        match decoded.split('\n').next().unwrap_or_default() {
            "" => Err(Failure::usage(format!("cannot read the {prompt}"))
                .because("the first line of the input is empty")
                .hint("provide it as one line on standard input, or run the command on a terminal")),
            line => Ok(line.to_owned()),
        }
    }

    async fn read(&mut self) -> std::io::Result<Vec<u8>> {
        let (mut input, mut bytes) = ((&mut self.input).take(LINE_MAX_BYTES), Vec::new());
        input.read_until(b'\n', &mut bytes).await?;
        // In UTF-16, that byte is only half of a character.
        if Encoding::for_bom(&bytes).is_some_and(|(encoding, _)| encoding != UTF_8) {
            input.read_to_end(&mut bytes).await?;
        }
        Ok(bytes)
    }

    /// Reads the next line, normalized as new passwords are before hashing.
    pub async fn normalized_line(&mut self, prompt: &str) -> Result<String, Failure> {
        let line = self.line(prompt).await?;
        Ok(password::normalize(line.as_bytes()).unwrap_or(line))
    }
}

/// Turns terminal echo off until it is dropped.
struct EchoOffGuard(Option<Termios>);

impl EchoOffGuard {
    fn new() -> EchoOffGuard {
        let Some(original) = terminal_mode::get() else { return EchoOffGuard(None) };
        let mut no_echo = original.clone();
        no_echo.local_modes.remove(LocalModes::ECHO);
        terminal_mode::set(&no_echo);
        EchoOffGuard(Some(original))
    }
}

impl Drop for EchoOffGuard {
    fn drop(&mut self) {
        if let Some(original) = &self.0 {
            terminal_mode::set(original);
        }
    }
}
