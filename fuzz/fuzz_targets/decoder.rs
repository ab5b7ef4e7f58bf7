//! The source of the fuzz targets in `DECODERS`. Each target runs the decoder that has the target's name.

#![no_main]

use libfuzzer_sys::fuzz_target;
use nodenomad_cmd::decoders::DECODERS;

fuzz_target!(|bytes: &[u8]| {
    let decoder = DECODERS.iter().find(|decoder| decoder.name == env!("CARGO_BIN_NAME"));
    (decoder.expect("every target is named after a decoder").run)(bytes);
});
