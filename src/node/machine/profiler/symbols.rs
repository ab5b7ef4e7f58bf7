//! Resolves code addresses to function names, from the symbol table of this process's ELF executable.
//!
//! Only the table and its names are read. The debug information, which would name inlined functions, takes too much
//! memory to load into a running node.

use std::ffi::CStr;
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;

/// Sizes and constants of 64-bit ELF.
const HEADER_BYTES: usize = 64;
const SECTION_BYTES: usize = 64;
const SYMBOL_BYTES: usize = 24;
const SHT_SYMTAB: usize = 2;
const STT_FUNC: u8 = 2;

pub struct Symbols {
    /// Each function's addresses in this process and the offset of its name, sorted by address. Never empty.
    functions: Vec<(Range<usize>, usize)>,
    names: Vec<u8>,
}

impl Symbols {
    /// Reads the symbols of the running executable from its file.
    pub fn read(mut file: impl Read + Seek) -> io::Result<Symbols> {
        let mut read = |offset: usize, bytes: usize| {
            let mut content = vec![0; bytes];
            file.seek(SeekFrom::Start(offset as u64))?;
            file.read_exact(&mut content).map(|()| content)
        };
        let stripped = || io::Error::other("its executable has been stripped of the symbol table");
        let header = read(0, HEADER_BYTES)?;
        let (entry, sections_at, count) =
            (field(&header, 24..32), field(&header, 40..48), field(&header, 60..62));
        let sections = read(sections_at, count * SECTION_BYTES)?;
        let (sections, _) = sections.as_chunks::<SECTION_BYTES>();
        let table =
            sections.iter().find(|section| field(*section, 4..8) == SHT_SYMTAB).ok_or_else(stripped)?;
        let strings = sections.get(field(table, 40..44)).ok_or_else(stripped)?;
        let mut content = |section: &[u8]| read(field(section, 24..32), field(section, 32..40));
        let (table, names) = (content(table)?, content(strings)?);
        // SAFETY: the call takes and returns only integers.
        let load_bias = (unsafe { libc::getauxval(libc::AT_ENTRY) } as usize).wrapping_sub(entry);
        let is_function =
            |symbol: &&[u8; SYMBOL_BYTES]| symbol[4] & 0xf == STT_FUNC && field(*symbol, 8..16) != 0;
        let function = |symbol: &[u8; SYMBOL_BYTES]| {
            let start = field(symbol, 8..16).wrapping_add(load_bias);
            (start..start + field(symbol, 16..24), field(symbol, 0..4))
        };
        let mut functions: Vec<_> = table.as_chunks().0.iter().filter(is_function).map(function).collect();
        functions.sort_unstable_by_key(|(addresses, _)| addresses.start);
        // Functions in assembly, such as musl's `memcpy`, can have no size. They end where the next one starts.
        for next in 1..functions.len() {
            if functions[next - 1].0.is_empty() {
                functions[next - 1].0.end = functions[next].0.start;
            }
        }
        if functions.is_empty() { Err(stripped()) } else { Ok(Symbols { functions, names }) }
    }

    /// The addresses of the executable's code.
    pub fn code(&self) -> Range<usize> {
        self.functions[0].0.start..self.functions[self.functions.len() - 1].0.end
    }

    /// The name of the function that contains `address`.
    pub fn name(&self, address: usize) -> String {
        let name = self.own_name(address).map(|name| format!("{:#}", rustc_demangle::demangle(name)));
        name.or_else(|| library_name(address)).unwrap_or_else(|| "[unknown]".to_owned())
    }

    fn own_name(&self, address: usize) -> Option<&str> {
        let after = self.functions.partition_point(|(addresses, _)| addresses.start <= address);
        let (_, name) =
            self.functions[..after].last().filter(|(addresses, _)| addresses.contains(&address))?;
        CStr::from_bytes_until_nul(self.names.get(*name..)?).ok()?.to_str().ok()
    }
}

/// Reads a little-endian number.
fn field(record: &[u8], bytes: Range<usize>) -> usize {
    record[bytes].iter().rev().fold(0, |number, byte| (number << 8) | usize::from(*byte))
}

/// The exported function of a shared library that contains `address`, or else the library's name in brackets.
fn library_name(address: usize) -> Option<String> {
    // SAFETY: `Dl_info` consists of pointers, for which zero is valid. `dladdr` does not dereference the address, and
    // sets each name to null or to a string that lives as long as its library. This program unloads no library.
    unsafe {
        let mut info: libc::Dl_info = std::mem::zeroed();
        if libc::dladdr(address as *const libc::c_void, &raw mut info) == 0 {
            return None;
        }
        let text =
            |name: *const libc::c_char| (!name.is_null()).then(|| CStr::from_ptr(name).to_string_lossy());
        let library = || Some(format!("[{}]", text(info.dli_fname)?.rsplit('/').next()?));
        text(info.dli_sname).map(String::from).or_else(library)
    }
}
