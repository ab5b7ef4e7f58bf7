//! AES-256-XTS (IEEE 1619) for 512-byte sectors, with the sector's number as the tweak.
//!
//! XTS masks each 16-byte block with a value that depends on its position, encrypts it, and masks it again.
//! This module masks a run of sectors first, so that one call to AES can process many blocks in parallel. All
//! data units are whole sectors, so there is no ciphertext stealing.

use aes::cipher::{BlockCipherDecrypt, BlockCipherEncrypt, KeyInit};
use aes::{Aes256, Aes256Enc, Block};

/// The size of a data unit, in bytes.
pub const SECTOR_BYTES: usize = 512;
/// The size of a key, in bytes: an AES-256 key for the data, and then one for the tweak.
pub const KEY_BYTES: usize = 64;

/// Sectors per call to AES. Their 960 blocks fit into the L1 cache, and divide evenly into the batches of
/// 8, 30 or 64 blocks that AES-NI and VAES process at once.
const RUN_SECTORS: usize = 30;
/// The low terms of the polynomial that defines GF(2^128): x^7 + x^2 + x + 1.
const POLYNOMIAL: u128 = 0x87;

/// The expanded keys, which are erased on drop.
pub struct Xts {
    data: Aes256,
    tweak: Aes256Enc,
}

impl Xts {
    pub fn new(key: &[u8; KEY_BYTES]) -> Xts {
        let (data, tweak) = key.split_at(KEY_BYTES / 2);
        Xts {
            data: Aes256::new_from_slice(data).expect("half of the key has 256 bits"),
            tweak: Aes256Enc::new_from_slice(tweak).expect("half of the key has 256 bits"),
        }
    }

    /// Encrypts consecutive sectors in place. `first` is the number of the first one.
    pub fn encrypt(&self, first: u64, sectors: &mut [u8]) {
        self.transform(first, sectors, |blocks| self.data.encrypt_blocks(blocks));
    }

    /// Decrypts consecutive sectors in place. `first` is the number of the first one.
    pub fn decrypt(&self, first: u64, sectors: &mut [u8]) {
        self.transform(first, sectors, |blocks| self.data.decrypt_blocks(blocks));
    }

    fn transform(&self, first: u64, sectors: &mut [u8], cipher: impl Fn(&mut [Block])) {
        assert!(sectors.len().is_multiple_of(SECTOR_BYTES), "only whole sectors are encrypted");
        let mut number = u128::from(first);
        let mut tweaks = [Block::default(); RUN_SECTORS];
        for run in sectors.chunks_mut(RUN_SECTORS * SECTOR_BYTES) {
            let tweaks = &mut tweaks[..run.len() / SECTOR_BYTES];
            for tweak in tweaks.iter_mut() {
                tweak.0 = number.to_le_bytes();
                number += 1;
            }
            self.tweak.encrypt_blocks(tweaks);
            mask(run, tweaks);
            cipher(Block::slice_as_chunks_mut(run).0);
            mask(run, tweaks);
        }
    }
}

/// XORs block `j` of each sector with the sector's encrypted tweak times x^j, in constant time.
fn mask(sectors: &mut [u8], tweaks: &[Block]) {
    for (sector, tweak) in sectors.as_chunks_mut::<SECTOR_BYTES>().0.iter_mut().zip(tweaks) {
        let mut mask = u128::from_le_bytes(tweak.0);
        for block in sector.as_chunks_mut::<16>().0 {
            *block = (u128::from_le_bytes(*block) ^ mask).to_le_bytes();
            let overflow = (mask.cast_signed() >> 127).cast_unsigned();
            mask = (mask << 1) ^ (overflow & POLYNOMIAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;
    use ring::digest::{SHA256, digest};

    use super::*;

    /// The keys of the XTS-AES-256 vectors in IEEE 1619-2007, annex B.
    const KEY: &str = "2718281828459045235360287471352662497757247093699959574966967627\
                       3141592653589793238462643383279502884197169399375105820974944592";

    fn cipher() -> Xts {
        Xts::new(&HEXLOWER.decode(KEY.as_bytes()).unwrap().try_into().unwrap())
    }

    fn plaintext(sectors: usize) -> Vec<u8> {
        (0..sectors * SECTOR_BYTES).map(|n| n as u8).collect()
    }

    /// Vectors 10 to 14: the sector number, and the first and last block of the ciphertext.
    #[test]
    fn matches_the_ieee_1619_vectors() {
        for (number, first, last) in [
            (0xff, "1c3b3a102f770386e4836c99e370cf9b", "c4f36ffda9fcea70b9c6e693e148c151"),
            (0xffff, "77a31251618a15e6b92d1d66dffe7b50", "a4f9e27b42af8100cb9d59cef9645803"),
            (0xff_ffff, "e387aaa58ba483afa7e8eb469778317e", "2263a1eef52dd6888c309f5a7d712826"),
            (0xffff_ffff, "bf53d2dade78e822a4d949a9bc6766b0", "4c82f335abb152c4a93411373aaa8220"),
            (0xff_ffff_ffff, "64497e5a831e4a932c09be3e5393376d", "d609d273ad5b0d59631c531f6a0a57b9"),
        ] {
            let mut sector = plaintext(1);
            cipher().encrypt(number, &mut sector);
            assert_eq!(HEXLOWER.encode(&sector[..16]), first);
            assert_eq!(HEXLOWER.encode(&sector[SECTOR_BYTES - 16..]), last);
            cipher().decrypt(number, &mut sector);
            assert_eq!(sector, plaintext(1));
        }
    }

    /// The digest is that of OpenSSL's output for the same sectors, encrypted one at a time.
    #[test]
    fn several_runs_match_openssl() {
        let mut sectors = plaintext(67);
        cipher().encrypt(0xffff_fff0, &mut sectors);
        assert_eq!(
            HEXLOWER.encode(digest(&SHA256, &sectors).as_ref()),
            "595a6903c31e7d44a0ecba398a8fa4ad2c9acf83ed54ddb0172cb8e801a72b06"
        );
        cipher().decrypt(0xffff_fff0, &mut sectors);
        assert_eq!(sectors, plaintext(67));
    }
}
