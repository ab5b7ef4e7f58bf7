//! Disk space: monitoring, admission of writes, and returning unused space to the file system.

pub mod disk_space;
pub mod file_space;
pub mod space_reclaimer;
