//! Segment files, which are prefilled with zeros, written, and then recycled.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use nodenomad_machine::disk::{Disk, DiskFile, is_out_of_space, newer_format_error};
use nodenomad_model::version::ClusterVersion;

use super::ballast::Ballast;
use super::frame::{SECTOR, SegmentHeader};
use super::spares::SpareFile;

/// Bytes read per call.
const CHUNK: usize = 1 << 20;

/// An open segment.
#[derive(Clone)]
pub struct Segment {
    pub header: SegmentHeader,
    pub file: Arc<dyn DiskFile>,
    pub bytes: u64,
}

/// Returns the path of segment `number`.
pub fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("wal-{number:016}.seg"))
}

/// Parses the segment number from a file name.
pub fn parse(name: &str) -> Option<u64> {
    name.strip_prefix("wal-")?.strip_suffix(".seg")?.parse().ok()
}

/// Turns a spare or an old segment's file into the segment described by `header`.
///
/// The header is written first, under the old name, and then the file is renamed. A file whose name and
/// header disagree counts as a spare. Batches are written only after both steps are durable.
pub fn begin(
    disk: &dyn Disk,
    dir: &Path,
    from: &Path,
    header: SegmentHeader,
    ballast: &Ballast,
) -> io::Result<Segment> {
    let file = disk.open_direct(from, false)?;
    let bytes = file.len()?;
    file.write_at(0, &header.encode())?;
    file.sync_data()?;
    let to = path(dir, header.number);
    match disk.rename(from, &to) {
        // XFS can need a free block for the new directory entry.
        Err(error) if is_out_of_space(&error) && ballast.remove_piece()? => disk.rename(from, &to)?,
        renamed => renamed?,
    }
    disk.sync_dir(dir)?;
    Ok(Segment { header, file, bytes })
}

/// The result of opening a file that is named like a segment.
pub enum OpenedSegment {
    Segment(Segment),
    /// The header is corrupt. The segment carries a reconstructed header, which lacks the end offset of the
    /// previous segment.
    CorruptHeader(Segment),
    /// A file whose recycling was interrupted. Its contents are not needed.
    Spare(SpareFile),
}

/// Opens the file of segment `number`. Fails if it was written with a cluster version above `highest`.
pub fn open(disk: &dyn Disk, dir: &Path, number: u64, highest: ClusterVersion) -> io::Result<OpenedSegment> {
    let file = disk.open(&path(dir, number), false)?;
    let bytes = file.len()?;
    Ok(match SegmentHeader::decode(&read_head(&*file)?) {
        Some(header) if header.version > highest => return Err(newer_format_error()),
        Some(header) if header.number == number => OpenedSegment::Segment(Segment { header, file, bytes }),
        Some(_) => OpenedSegment::Spare(SpareFile { path: path(dir, number), bytes }),
        None => {
            let header = SegmentHeader::new(number, 0, ClusterVersion::FIRST);
            OpenedSegment::CorruptHeader(Segment { header, file, bytes })
        }
    })
}

/// Whether `spare`, which is not the name of a valid segment, is a second name of one. A power cut during the
/// rename in [`begin`] can keep both names.
pub fn is_second_name(disk: &dyn Disk, dir: &Path, spare: &Path) -> io::Result<bool> {
    let head = read_head(&*disk.open(spare, false)?)?;
    let Some(header) = SegmentHeader::decode(&head) else { return Ok(false) };
    let segment = path(dir, header.number);
    Ok(disk.exists(&segment)? && read_head(&*disk.open(&segment, false)?)? == head)
}

fn read_head(file: &dyn DiskFile) -> io::Result<Vec<u8>> {
    let mut head = vec![0; SECTOR.min(file.len()?) as usize];
    read_or_zero_fill(file, 0, &mut head).map(|()| head)
}

impl Segment {
    /// Reads the whole segment. Sectors that the device cannot read are returned as zeros.
    pub fn content(&self) -> io::Result<Bytes> {
        let mut content = vec![0; self.bytes as usize];
        for (n, chunk) in content.chunks_mut(CHUNK).enumerate() {
            read_or_zero_fill(&*self.file, (n * CHUNK) as u64, chunk)?;
        }
        Ok(content.into())
    }
}

/// Reads bytes, substituting zeros for sectors that fail with `EIO`. Checksum verification later detects
/// those sectors as damage.
fn read_or_zero_fill(file: &dyn DiskFile, offset: u64, to: &mut [u8]) -> io::Result<()> {
    match file.read_at(offset, to) {
        Err(error) if error.raw_os_error() == Some(libc::EIO) => {}
        read => return read,
    }
    for (n, sector) in to.chunks_mut(SECTOR as usize).enumerate() {
        match file.read_at(offset + n as u64 * SECTOR, sector) {
            Err(error) if error.raw_os_error() == Some(libc::EIO) => sector.fill(0),
            read => read?,
        }
    }
    Ok(())
}
