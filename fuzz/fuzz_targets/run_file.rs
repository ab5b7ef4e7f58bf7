//! The fuzz target for run files. Seed its corpus with `src/node/runs/tests/*.run`.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| nodenomad_runs::fuzzing::run(bytes));
