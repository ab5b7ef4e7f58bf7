//! Terminal output and prompts. All use of stdout, stderr, color and confirmations goes through this module.
//!
//! Guarantees: results go to stdout and everything else to stderr. If the reader closes the pipe, the command
//! ends quietly. By default, color is used only on a terminal that supports it. The callers decide what is
//! printed.

use std::io::{self, BufRead, IsTerminal, Write};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::Serialize;

use crate::output::embedded::{self, Message};
use crate::output::exit::Exit;
use crate::output::failure::Failure;
use crate::output::{json_text, stdio, table, wrap};

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Human-readable; may change between releases
    Table,
    /// One JSON document, with stable field names
    Json,
    /// One JSON object per line
    Jsonl,
    /// Only the data: a value's exact bytes, IDs or a token
    Raw,
    /// The rows of a query for a spreadsheet, which cannot run their text as a formula
    Csv,
    /// The rows of a query for a database, with their exact text
    CsvRaw,
}

/// When to use color.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum ColorChoice {
    /// On a terminal, unless NO_COLOR is set
    #[default]
    Auto,
    Always,
    Never,
}

/// The maximum length of a reply to a prompt, in bytes.
const REPLY_MAX_BYTES: u64 = 64;

/// Names the cluster that this process has last connected to, or whose directories it changes.
static CLUSTER: Mutex<Option<String>> = Mutex::new(None);

/// Makes the following confirmations name this cluster.
pub fn set_cluster(description: String) {
    *CLUSTER.lock() = Some(description);
}

/// Returns the text that names this cluster at the start of a prompt.
pub fn cluster_label() -> String {
    CLUSTER.lock().as_ref().map(|cluster| format!("[{cluster}] ")).unwrap_or_default()
}

/// Prints a command's results, notes and prompts.
#[derive(Clone, Debug)]
pub struct Ui {
    format: Option<Format>,
    colored: bool,
    quiet: bool,
    yes: bool,
    stdout_terminal: bool,
    stderr_terminal: bool,
    /// The width of the pane, if `top` shows the output.
    pane_columns: Option<u16>,
    /// If set, output is captured here instead of written to stdout.
    capture: Option<CaptureBuffer>,
    /// The command has changed data, so an output error must not claim that nothing changed.
    has_written: bool,
}

/// Captured output, which the caller displays itself.
type CaptureBuffer = Arc<Mutex<Vec<u8>>>;

impl Ui {
    pub fn new(format: Option<Format>, color: ColorChoice, quiet: bool, yes: bool) -> Ui {
        let (stdout_terminal, stderr_terminal) = (io::stdout().is_terminal(), io::stderr().is_terminal());
        let set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        let dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
        let colored = match color {
            ColorChoice::Always => true,
            ColorChoice::Never => false,
            ColorChoice::Auto => stderr_terminal && !dumb && !set("NO_COLOR"),
        };
        Ui {
            format,
            colored,
            quiet,
            yes,
            stdout_terminal,
            stderr_terminal,
            pane_columns: embedded::marker().map(|_| table::terminal_columns()),
            capture: None,
            has_written: false,
        }
    }

    /// Returns a copy that captures its stdout output in memory.
    pub fn capturing(&self) -> Ui {
        Ui { capture: Some(CaptureBuffer::default()), ..self.clone() }
    }

    /// Returns a copy that captures all output, including notes, for a pane of `top`.
    pub fn for_pane(&self, columns: u16) -> Ui {
        let capture = Some(self.capture.clone().unwrap_or_default());
        Ui { capture, pane_columns: Some(columns), stderr_terminal: false, ..self.clone() }
    }

    /// Whether `top` shows the output, which therefore cannot move the cursor.
    pub fn is_in_pane(&self) -> bool {
        self.pane_columns.is_some()
    }

    /// For the output of a command whose write has been applied.
    pub fn after_write(&self) -> Ui {
        Ui { has_written: true, ..self.clone() }
    }

    /// Takes the output that has been captured so far.
    pub fn take_captured(&self) -> String {
        let captured = self.capture.as_ref().map(|captured| std::mem::take(&mut *captured.lock()));
        String::from_utf8_lossy(&captured.unwrap_or_default()).into_owned()
    }

    /// The format requested with `-o`, if any.
    pub fn format(&self) -> Option<Format> {
        self.format
    }

    /// The format for rows that are printed as they arrive. The default is a table on a terminal, and otherwise JSON lines.
    pub fn stream_format(&self) -> Format {
        self.format.unwrap_or(if self.stdout_is_terminal() { Format::Table } else { Format::Jsonl })
    }

    /// Whether the format is `json` or `jsonl`.
    pub fn is_json(&self) -> bool {
        matches!(self.format, Some(Format::Json | Format::Jsonl))
    }

    /// Whether the format is `csv` or `csv-raw`, which only queries print.
    pub fn is_csv(&self) -> bool {
        matches!(self.format, Some(Format::Csv | Format::CsvRaw))
    }

    pub fn is_quiet(&self) -> bool {
        self.quiet
    }

    pub fn stdout_is_terminal(&self) -> bool {
        self.stdout_terminal || self.is_in_pane()
    }

    pub fn stderr_is_terminal(&self) -> bool {
        self.stderr_terminal
    }

    /// Whether output to stderr may use color.
    pub fn is_colored(&self) -> bool {
        self.colored
    }

    /// The width of stdout, if it is a terminal.
    pub fn columns(&self) -> Option<u16> {
        self.pane_columns.or_else(|| self.stdout_terminal.then(table::terminal_columns))
    }

    /// Writes bytes to stdout unchanged, and flushes.
    pub fn bytes(&self, bytes: &[u8]) -> Result<(), Failure> {
        let mut out = self.out();
        out.write(bytes)?;
        out.flush()
    }

    /// Writes a line to stdout.
    pub fn line(&self, text: &str) -> Result<(), Failure> {
        self.bytes(format!("{}\n", text.trim_end_matches('\n')).as_bytes())
    }

    /// Returns a buffered writer for output in many parts.
    pub fn out(&self) -> StdoutWriter {
        let sink = match &self.capture {
            Some(buffer) => Sink::Captured(buffer.clone()),
            None => Sink::Stdout(io::stdout().lock()),
        };
        StdoutWriter { writer: io::BufWriter::new(sink), has_written: self.has_written }
    }

    /// Prints one result: as JSON if requested, otherwise the text from `table` or `raw`.
    pub fn show(
        &self,
        value: &impl Serialize,
        table: impl FnOnce() -> String,
        raw: impl FnOnce() -> String,
    ) -> Result<(), Failure> {
        match self.format {
            Some(Format::Json) => self.line(&json(value, true)),
            Some(Format::Jsonl) => self.line(&json(value, false)),
            Some(Format::Raw) => self.line(&raw()),
            _ => self.line(&table()),
        }
    }

    /// Prints one result if JSON is requested, and otherwise nothing.
    pub fn show_json(&self, value: &impl Serialize) -> Result<(), Failure> {
        if self.is_json() { self.line(&json(value, self.format == Some(Format::Json))) } else { Ok(()) }
    }

    /// Prints a list: as JSON if requested, otherwise as a table or as one line from `raw` per item.
    pub fn list<T: Serialize>(
        &self,
        items: &[T],
        header: &[&str],
        row: impl Fn(&T) -> Vec<String>,
        raw: impl Fn(&T) -> String,
    ) -> Result<(), Failure> {
        match self.format {
            Some(Format::Json) => self.line(&json(&items, true)),
            Some(Format::Jsonl) => {
                items.iter().try_for_each(|item| self.bytes((json(item, false) + "\n").as_bytes()))
            }
            Some(Format::Raw) => items.iter().try_for_each(|item| self.bytes((raw(item) + "\n").as_bytes())),
            _ => {
                let rows = items.iter().map(row).collect();
                self.bytes(table::render(self.columns(), header, rows).as_bytes())
            }
        }
    }

    /// Prints an informational message to stderr, unless `--quiet` is set.
    pub fn note(&self, text: &str) {
        if !self.quiet {
            self.print_stderr(text);
        }
    }

    /// Prints a warning to stderr, even with `--quiet`.
    pub fn warn(&self, text: &str) {
        self.print_wrapped(&format!("{} {text}", self.paint("warning:", "33")));
    }

    /// Prints a failure to stderr.
    pub fn failure(&self, failure: &Failure) {
        if failure.is_silent() || self.send_to_top(&Message::Error(failure.render(str::to_owned))) {
            return;
        }
        match self.is_json() {
            true => self.print_stderr(&json(failure, false)),
            false => {
                let paint = |label: &str| match label {
                    "error:" => self.paint(label, "1;31"),
                    "try:" => self.paint(label, "36"),
                    _ => label.to_owned(),
                };
                self.print_wrapped(failure.render(paint).trim_end());
            }
        }
    }

    /// Asks for confirmation before an irreversible action. Without a terminal, fails unless `--yes` is set.
    pub fn confirm(&self, question: &str) -> Result<bool, Failure> {
        if self.yes {
            return Ok(true);
        }
        let cluster = cluster_label();
        if !self.is_interactive() {
            return Err(Failure::usage(format!("confirmation required: {cluster}{question}"))
                .because("cannot prompt without a terminal")
                .hint("rerun with --yes"));
        }
        // The header of `top` names the cluster.
        if !self.send_to_top(&Message::Question(question.to_owned())) {
            eprint!("{cluster}{question} [y/N] ");
        }
        let mut reply = String::new();
        let read = stdio::interruptible(|| {
            io::Read::take(io::stdin().lock(), REPLY_MAX_BYTES).read_line(&mut reply)
        });
        Ok(read.is_ok() && matches!(reply.trim(), "y" | "Y" | "yes"))
    }

    /// Like [`Ui::confirm`], but scripts proceed without `--yes`.
    pub fn confirm_on_terminal(&self, question: &str) -> Result<bool, Failure> {
        if self.is_interactive() { self.confirm(question) } else { Ok(true) }
    }

    fn is_interactive(&self) -> bool {
        embedded::marker().is_some() || (io::stdin().is_terminal() && self.stderr_terminal)
    }

    /// Returns false unless `top` started this process.
    fn send_to_top(&self, message: &Message) -> bool {
        let Some(marker) = embedded::marker() else { return false };
        self.print_stderr(&format!("{marker}{}", json(message, false)));
        true
    }

    fn paint(&self, text: &str, code: &str) -> String {
        if self.colored { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_owned() }
    }

    /// Writes an error or a warning to stderr, with word wrapping if that is a terminal.
    fn print_wrapped(&self, text: &str) {
        if !self.stderr_terminal {
            return self.print_stderr(text);
        }
        // A terminal that does not know its size reports 0.
        let known = crossterm::terminal::window_size().ok().filter(|size| size.columns > 0);
        let columns = known.map_or_else(table::terminal_columns, |size| size.columns);
        self.print_stderr(&wrap::labeled_lines(text, columns.into()));
    }

    /// Writes a line to stderr, and ignores errors.
    fn print_stderr(&self, text: &str) {
        let _ = match &self.capture {
            Some(buffer) if self.is_in_pane() => writeln!(buffer.lock(), "{text}"),
            _ => writeln!(io::stderr().lock(), "{text}"),
        };
    }
}

/// Buffered stdout. Output is not guaranteed to be written until [`StdoutWriter::flush`].
pub struct StdoutWriter {
    writer: io::BufWriter<Sink>,
    has_written: bool,
}

enum Sink {
    Stdout(io::StdoutLock<'static>),
    Captured(CaptureBuffer),
}

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Sink::Stdout(stdout) => stdout.write(bytes),
            Sink::Captured(buffer) => buffer.lock().write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Sink::Stdout(stdout) => stdout.flush(),
            Sink::Captured(_) => Ok(()),
        }
    }
}

impl StdoutWriter {
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.writer.write_all(bytes).map_err(|error| write_failed(&error, self.has_written))
    }

    pub fn flush(&mut self) -> Result<(), Failure> {
        self.writer.flush().map_err(|error| write_failed(&error, self.has_written))
    }
}

/// Serializes a value as JSON, either pretty-printed or on one line.
pub fn json(value: &impl Serialize, pretty: bool) -> String {
    let text = serde_json::to_string(value).expect("output types have string keys and always serialize");
    if pretty { json_text::indented(&text) } else { text }
}

fn write_failed(error: &io::Error, has_written: bool) -> Failure {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::broken_pipe(),
        _ if has_written => {
            Failure::new(Exit::Unknown, "the write was applied, but its result cannot be printed")
                .caused_by(error)
                .hint("read the result back; do not repeat the command")
        }
        _ => Failure::usage("cannot write the output")
            .caused_by(error)
            .hint("redirect stdout to another destination"),
    }
}
