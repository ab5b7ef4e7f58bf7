//! A short, deterministic fuzz test of every decoder, using random bytes and mutations of valid inputs. The
//! targets in `fuzz/` run the same decoders for as long as you like.

use std::panic::{AssertUnwindSafe, catch_unwind};

use data_encoding::HEXLOWER;
use nodenomad_cmd::decoders::{DECODERS, Decoder};
use nodenomad_features::memory::{CountingAllocator, PeakMemory};
use nodenomad_net::rng::Rng;
use nodenomad_runs::fuzzing as runs;

/// Number of random inputs per decoder.
const RANDOM: u64 = 600;
/// Number of mutated inputs per sample.
const MUTATED: u64 = 600;
/// Memory that decoding may use in addition to a multiple of the input size. Length prefixes can declare up
/// to 4 GiB.
const BASE_ALLOWANCE_BYTES: usize = 4 << 20;
/// Memory allowed per input byte. It is high because messages contain many small fields.
const ALLOWANCE_PER_INPUT_BYTE: usize = 256;
/// Not in `DECODERS`, because the executable does not depend on this crate.
const RUN_FILE: Decoder = Decoder { name: "run_file", run: runs::run, samples: runs::samples };

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// Scripts and compressed blocks may expand a short input, up to a limit of their own.
fn fixed_bytes(decoder: &Decoder) -> usize {
    if ["lua", "backup"].contains(&decoder.name) { 128 << 20 } else { BASE_ALLOWANCE_BYTES }
}

/// Runs a decoder on one input. Panics with the input if the decoder panics or uses too much memory.
fn feed(decoder: &Decoder, input: &[u8]) {
    let memory = PeakMemory::start();
    let ended = catch_unwind(AssertUnwindSafe(|| (decoder.run)(input)));
    let taken = memory.bytes();
    let bound = fixed_bytes(decoder) + ALLOWANCE_PER_INPUT_BYTE * input.len();
    if ended.is_err() || taken > bound {
        let hex = HEXLOWER.encode(input);
        panic!("{}: {} bytes took {taken} bytes of memory; the input: {hex}", decoder.name, input.len());
    }
}

fn below(rng: &Rng, limit: usize) -> usize {
    rng.between(0, limit.max(1) as u64) as usize
}

fn random(rng: &Rng) -> Vec<u8> {
    // Short inputs reach more branches; long inputs reach the limits.
    let most = [4, 32, 256, 4096][below(rng, 4)];
    (0..below(rng, most)).map(|_| rng.between(0, 256) as u8).collect()
}

/// Applies a few mutations of the kinds that tend to break lengths and numbers.
fn mutate(rng: &Rng, input: &mut Vec<u8>) {
    for _ in 0..=below(rng, 4) {
        let at = below(rng, input.len());
        match below(rng, 8) {
            0 => input.truncate(at),
            1 => input.insert(at, rng.between(0, 256) as u8),
            2 => input.extend(random(rng)),
            3 => {
                let piece: Vec<u8> = input[at..].iter().take(16).copied().collect();
                input.splice(at..at, piece);
            }
            4 => {
                // Write a boundary value of a random width.
                let edge = [0, 1, 0x7f, 0x80, 0xff][below(rng, 5)];
                let width = [1, 2, 4, 8][below(rng, 4)];
                input.iter_mut().skip(at).take(width).for_each(|byte| *byte = edge);
            }
            5 if !input.is_empty() => drop(input.remove(at)),
            _ if !input.is_empty() => input[at] ^= 1 << below(rng, 8),
            _ => {}
        }
    }
}

fn fuzz(decoder: &Decoder, seed: u64) {
    let rng = Rng::from_seed(seed);
    for sample in (decoder.samples)() {
        feed(decoder, &sample);
        // Truncate the sample at up to a few hundred evenly spaced positions.
        for cut in (0..sample.len()).step_by(sample.len().div_ceil(400).max(1)) {
            feed(decoder, &sample[..cut]);
        }
        for _ in 0..MUTATED {
            let mut input = sample.clone();
            mutate(&rng, &mut input);
            feed(decoder, &input);
        }
    }
    for _ in 0..RANDOM {
        feed(decoder, &random(&rng));
    }
}

#[test]
fn no_decoder_panics_hangs_or_allocates_for_a_declared_length() {
    for (seed, decoder) in DECODERS.iter().chain([&RUN_FILE]).enumerate() {
        fuzz(decoder, seed as u64);
    }
}

#[test]
fn decoder_that_trusts_a_length_prefix_is_caught() {
    let trusting = Decoder {
        name: "believer",
        run: |bytes| {
            let length = bytes.first_chunk().map_or(0, |length| u32::from_le_bytes(*length) >> 4);
            drop(Vec::<u8>::with_capacity(length as usize));
        },
        samples: Vec::new,
    };
    assert!(catch_unwind(|| feed(&trusting, &[0xff; 8])).is_err());
}

#[test]
fn the_fuzzer_has_a_target_for_each_decoder() {
    let manifest = include_str!("../fuzz/Cargo.toml");
    let targets: Vec<&str> = manifest.lines().filter_map(|line| line.strip_prefix("name = ")).collect();
    let expected: Vec<String> = ["nodenomad-fuzz"]
        .into_iter()
        .chain(DECODERS.iter().chain([&RUN_FILE]).map(|decoder| decoder.name))
        .map(|name| format!("\"{name}\""))
        .collect();
    assert_eq!(targets, expected);
}
