//! `MONITOR`: the connections that receive a line for each command that arrives at this node.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::connection::connections::Connection;
use crate::connection::mailbox::Mail;

/// The length from which a line is cut off, so that one large command does not overflow a monitor's mailbox.
pub const LINE_MAX_BYTES: usize = 1 << 20;

#[derive(Default)]
pub struct Monitors {
    connections: Mutex<BTreeMap<u64, Arc<Connection>>>,
    /// Lets commands skip the lock while there are no monitors.
    is_active: AtomicBool,
}

/// Keeps a connection among the monitors until it is dropped.
pub struct Monitor(Arc<Monitors>, u64);

impl Monitors {
    pub fn add(self: &Arc<Monitors>, connection: &Arc<Connection>) -> Monitor {
        let mut connections = self.connections.lock();
        connections.insert(connection.id, Arc::clone(connection));
        self.is_active.store(true, Ordering::Relaxed);
        Monitor(Arc::clone(self), connection.id)
    }

    pub fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Sends each monitor a line that consists of `origin` and the quoted arguments.
    pub fn show(&self, origin: String, args: &[Bytes]) {
        let line = quote(origin, args);
        for connection in self.connections.lock().values() {
            connection.mailbox.send(Mail::Monitored(line.clone()));
        }
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        let mut connections = self.0.connections.lock();
        connections.remove(&self.1);
        self.0.is_active.store(!connections.is_empty(), Ordering::Relaxed);
    }
}

fn quote(mut line: String, args: &[Bytes]) -> String {
    for arg in args {
        line.push_str(" \"");
        for byte in arg {
            match byte {
                _ if line.len() >= LINE_MAX_BYTES => break,
                b'"' | b'\\' | b'\n' | b'\r' | b'\t' => line.extend(byte.escape_ascii().map(char::from)),
                0x07 => line.push_str("\\a"),
                0x08 => line.push_str("\\b"),
                b' '..=b'~' => line.push(char::from(*byte)),
                _ => _ = write!(line, "\\x{byte:02x}"),
            }
        }
        if line.len() >= LINE_MAX_BYTES {
            return line + "... (truncated)\"";
        }
        line.push('"');
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_escaped_and_long_lines_are_cut_off() {
        let args = [&b"a 'b\""[..], b"\r\n\x07\xff\\", b""].map(Bytes::from_static);
        assert_eq!(quote("x".to_owned(), &args), r#"x "a 'b\"" "\r\n\a\xff\\" """#);
        for args in [vec![Bytes::from(vec![0; LINE_MAX_BYTES])], vec![Bytes::new(); LINE_MAX_BYTES]] {
            let line = quote(String::new(), &args);
            assert!(line.len() < LINE_MAX_BYTES + 32 && line.ends_with("(truncated)\""));
        }
    }
}
