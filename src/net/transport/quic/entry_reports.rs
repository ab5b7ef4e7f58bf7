//! Heartbeats from a tunnel's entry node, which carry the node's verdict on its own progress.
//!
//! The client opens a stream for [`REPORTS_ID`]. The entry node writes one byte to it per [`REPORT_INTERVAL`]: 1 if the
//! node is cut off from its peers, and otherwise 0. An entry node of release 0.5.0 resets the stream.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::connection::QuicConnection;
use super::{Connection, EntryNode, Pipe};
use nodenomad_model::id::NodeId;

/// No member has this ID.
pub(super) const REPORTS_ID: NodeId = NodeId(0);
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// An entry node is silent after this many intervals without a datagram. A pause of the client counts as only one.
const SILENT_INTERVALS: u32 = 3;

/// Reports until the stream fails.
pub(super) async fn send_reports(
    entry: &dyn EntryNode,
    mut writer: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    loop {
        writer.write_u8(entry.is_cut_off().into()).await?;
        sleep(REPORT_INTERVAL).await;
    }
}

/// The client's end of the reports. Its methods fail once the tunnel is closed or unused.
pub(super) struct EntryReports {
    pub(super) tunnel: Weak<QuicConnection>,
    pipe: Pipe,
}

impl EntryReports {
    pub(super) async fn open(tunnel: &Arc<QuicConnection>) -> io::Result<EntryReports> {
        let mut pipe = tunnel.open().await?;
        pipe.writer.write_u64(REPORTS_ID.0).await?;
        Ok(EntryReports { tunnel: Arc::downgrade(tunnel), pipe })
    }

    /// Waits for the next report, and returns false if the entry node is cut off or silent.
    pub(super) async fn is_healthy(&mut self) -> io::Result<bool> {
        let mut received = self.received_datagrams()?;
        let mut silent_intervals = 0;
        while silent_intervals < SILENT_INTERVALS {
            if let Ok(report) = timeout(REPORT_INTERVAL, self.pipe.reader.read_u8()).await {
                return Ok(report? == 0);
            }
            // On a slow link, a report waits behind other data.
            let before = std::mem::replace(&mut received, self.received_datagrams()?);
            silent_intervals = if received == before { silent_intervals + 1 } else { 0 };
        }
        Ok(false)
    }

    pub(super) async fn wait_for_health(&mut self, wanted: bool) -> io::Result<()> {
        while self.is_healthy().await? != wanted {}
        Ok(())
    }

    fn received_datagrams(&self) -> io::Result<u64> {
        let tunnel = self.tunnel.upgrade().ok_or(io::ErrorKind::NotConnected)?;
        Ok(tunnel.connection.stats().udp_rx.datagrams)
    }
}
