//! Runs the log's power-cut tests over the encrypted disk.

use std::cell::Cell;

use super::*;
use nodenomad_machine::disk::encrypted::{EncryptedDisk, Keyring, WrappingKey};
use nodenomad_net::identity::Secrets;

thread_local! {
    /// Set by the tests in this file, each of which has its own thread.
    static IS_ENCRYPTED: Cell<bool> = const { Cell::new(false) };
}

/// The disk as the log of the current test sees it.
pub fn mount(disk: &SimDisk) -> Arc<dyn Disk> {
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
    test();
    IS_ENCRYPTED.set(false);
}

#[test]
fn entries_are_not_stored_as_plaintext() {
    fn stores_plaintext() -> bool {
        let disk = SimDisk::new();
        write_single_entry_batches(&disk, 1);
        let mut stored = vec![0; SEGMENT as usize];
        let file = disk.open(&segment_path(), false).unwrap();
        stored.truncate(file.len().unwrap() as usize);
        file.read_at(0, &mut stored).unwrap();
        stored.windows(300).any(|window| window == record(1, 0, 300).bytes)
    }
    assert!(stores_plaintext());
    with_encryption(|| assert!(!stores_plaintext()));
}

#[test]
fn power_cut_while_writing() {
    with_encryption(acknowledged_writes_survive_a_power_cut);
}

#[test]
fn power_cut_after_recovery() {
    with_encryption(recovered_data_survives_the_next_power_cut);
}

#[test]
fn power_cut_during_truncation() {
    with_encryption(interrupted_truncation_is_not_damage);
}

#[test]
fn power_cut_while_recycling() {
    with_encryption(rolling::purge_frees_no_segment_until_it_is_durable);
}

#[test]
fn power_cut_on_a_full_disk() {
    with_encryption(ballast::log_survives_a_power_cut_while_ballast_is_created_or_used);
}

#[test]
fn reference_model() {
    with_encryption(log_matches_a_reference_model);
}
