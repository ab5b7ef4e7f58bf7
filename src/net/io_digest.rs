//! A running checksum of simulated I/O, used to check determinism. Two runs with equal digests transferred
//! the same bytes in the same order.

use std::fmt;

/// The number of I/O operations, and an order-dependent checksum over all of them.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct IoDigest {
    /// The number of recorded operations.
    pub pieces: u64,
    /// The CRC-32C of the context and data of all recorded operations.
    pub checksum: u32,
}

impl IoDigest {
    /// Records one operation. `context` holds numbers such as its source, destination or time, and `bytes`
    /// holds its data.
    pub fn record(&mut self, context: &[u64], bytes: &[u8]) {
        self.pieces += 1;
        for number in context {
            self.checksum = crc32c::crc32c_append(self.checksum, &number.to_le_bytes());
        }
        self.checksum = crc32c::crc32c_append(self.checksum, bytes);
    }
}

impl fmt::Debug for IoDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{:08x}", self.pieces, self.checksum)
    }
}
