//! Secrets that people or programs say: never as an argument, which everybody on a machine can read.
//!
//! Promises: what is typed is not shown, and the terminal is given back as it was; nothing said here is in any error.
//! Does not: keep them.

use std::io::IsTerminal;
use std::mem::MaybeUninit;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader, Stdin};

use crate::fail::{Failure, OrFail};

/// Longest line that holds one, in bytes.
const LINE_MAX_BYTES: u64 = 1024;

/// Where secrets come from: a terminal, which shows nothing of what is typed as long as this lives, or standard input
/// as it is.
pub struct Said {
    input: BufReader<Stdin>,
    hidden: Option<Hidden>,
}

impl Said {
    pub fn listen() -> Said {
        let hidden = std::io::stdin().is_terminal().then(Hidden::begin);
        Said { input: BufReader::new(tokio::io::stdin()), hidden }
    }

    /// True if somebody types.
    pub fn is_typed(&self) -> bool {
        self.hidden.is_some()
    }

    /// The next line without its end. Who types is asked for it.
    pub async fn line(&mut self, question: &str) -> Result<String, Failure> {
        if self.is_typed() {
            eprint!("{question}: ");
        }
        let mut line = Vec::new();
        let read = (&mut self.input).take(LINE_MAX_BYTES).read_until(b'\n', &mut line).await;
        if self.is_typed() {
            // The return was not shown either.
            eprintln!();
        }
        read.or_fail(|| format!("cannot read: {question}"))?;
        let ended = line.strip_suffix(b"\n").unwrap_or(&line);
        let ended = ended.strip_suffix(b"\r").unwrap_or(ended);
        match std::str::from_utf8(ended) {
            Ok("") => Err(Failure::usage(format!("nothing was said where this was asked for: {question}"))
                .cure("the same with a line on standard input, or on a terminal")),
            Ok(_) if line.len() as u64 == LINE_MAX_BYTES => {
                Err(Failure::usage(format!("the line is too long: at most {LINE_MAX_BYTES} bytes")))
            }
            Ok(said) => Ok(said.to_owned()),
            Err(_) => Err(Failure::usage("that is not text in UTF-8")),
        }
    }
}

/// As long as it lives, the terminal does not show what is typed.
struct Hidden(Option<libc::termios>);

impl Hidden {
    fn begin() -> Hidden {
        let mut before = MaybeUninit::<libc::termios>::uninit();
        // SAFETY: the call fills `before` in if it returns 0.
        let before = unsafe {
            match libc::tcgetattr(libc::STDIN_FILENO, before.as_mut_ptr()) {
                0 => before.assume_init(),
                _ => return Hidden(None),
            }
        };
        let mut hidden = before;
        hidden.c_lflag &= !libc::ECHO;
        set(&hidden);
        Hidden(Some(before))
    }
}

impl Drop for Hidden {
    fn drop(&mut self) {
        self.0.iter().for_each(set);
    }
}

fn set(terminal: &libc::termios) {
    // SAFETY: it reads the settings and changes the terminal's.
    unsafe { libc::tcsetattr(libc::STDIN_FILENO, libc::TCSANOW, terminal) };
}
