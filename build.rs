//! Selects linker options that shrink the installed executable. `.cargo/config.toml` cannot set them, because
//! `cargo install --git` ignores that file.
//!
//! Support depends on the linker and on the version of glibc, so each option is first tried on an empty program.

use std::path::PathBuf;
use std::process::Command;
use std::{env, fs, io};

const OPTIONS: [&str; 3] = [
    // Stores the relocations as bitmaps. The executable then needs glibc 2.36.
    "-Wl,-z,pack-relative-relocs",
    // Keeps one copy of functions with identical machine code. A backtrace shows any one of their names.
    "-Wl,--icf=all",
    // Lets a string constant share the end of a longer one.
    "-Wl,-O2",
];

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_default()
}

/// Whether a program that is linked with `option` runs on this machine.
fn is_supported(option: &str) -> io::Result<bool> {
    let program = PathBuf::from(variable("OUT_DIR")).join("probe");
    let source = program.with_extension("rs");
    fs::write(&source, "//! An empty program.\nfn main() {}\n")?;
    let mut rustc = Command::new(variable("RUSTC"));
    rustc.args(variable("CARGO_ENCODED_RUSTFLAGS").split_terminator('\x1f'));
    rustc.args(env::var("RUSTC_LINKER").ok().map(|linker| format!("-Clinker={linker}")));
    rustc.arg(format!("-Clink-arg={option}")).arg(source).arg("-o").arg(&program);
    Ok(rustc.output()?.status.success() && Command::new(program).output()?.status.success())
}

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let target = variable("TARGET");
    let is_native = target == variable("HOST") && target.ends_with("-linux-gnu");
    // The `dist` profile has debug information, and its executables run on other machines.
    let is_installation = variable("PROFILE") == "release" && variable("DEBUG") == "false";
    if cfg!(feature = "server") && is_native && is_installation {
        for option in OPTIONS.into_iter().filter(|option| is_supported(option).unwrap_or(false)) {
            println!("cargo::rustc-link-arg-bins={option}");
        }
    }
}
