//! Runs the store's power-cut tests over the encrypted disk.

use std::cell::Cell;

use super::interruptions::{Work, crash};
use super::*;
use nodenomad_machine::disk::Disk;
use nodenomad_machine::disk::encrypted::{EncryptedDisk, Keyring, WrappingKey};
use nodenomad_net::identity::Secrets;
use nodenomad_net::rng::Rng;

thread_local! {
    /// Set by the tests in this file, each of which has its own thread.
    static IS_ENCRYPTED: Cell<bool> = const { Cell::new(false) };
}

/// The disk as the stores of the current test see it.
pub fn mount(disk: &RamDisk) -> Arc<dyn Disk> {
    let disk = Arc::new(disk.clone());
    let keyring = Keyring::new(vec![WrappingKey::generate(&Secrets::Simulated(Rng::from_seed(1)))]);
    if IS_ENCRYPTED.get() {
        Arc::new(EncryptedDisk::new(disk, Arc::new(keyring), Secrets::System))
    } else {
        disk
    }
}

fn with_encryption(test: fn()) {
    IS_ENCRYPTED.set(true);
    let (disk, mut magic) = (RamDisk::default(), [0; 7]);
    drop(open(&disk, "s"));
    disk.open(&Path::new("s").join(FILE_NAME), false).unwrap().read_at(0, &mut magic).unwrap();
    assert_eq!(&magic, b"NNCRYPT");
    test();
    IS_ENCRYPTED.set(false);
}

#[test]
fn power_cut_during_a_flush() {
    with_encryption(|| crash(Work::Flush));
}

#[test]
fn power_cut_during_a_compaction() {
    with_encryption(|| crash(Work::Compaction));
}

#[test]
fn power_cut_during_creation() {
    with_encryption(interruptions::interrupted_creation_leaves_a_valid_file_or_none);
}

#[test]
fn power_cut_during_installation() {
    with_encryption(|| crash(Work::Installation));
}

#[test]
fn power_cut_during_a_conversion() {
    with_encryption(conversion::interrupted_conversion_leaves_the_tree_or_the_runs);
}

#[test]
fn salvage_of_damaged_runs() {
    with_encryption(super::salvage::a_lost_tombstone_is_reported_and_its_key_is_not_revived);
    with_encryption(super::salvage::each_key_is_right_or_in_a_gap);
}

#[test]
fn key_rotation_during_a_merge() {
    with_encryption(links::linked_runs_survive_a_key_rotation);
}
