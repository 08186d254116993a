//! Finds the interpreter in a PHP process. A build with threads has no such symbol, and is skipped.

use crate::proc::{Mapping, ProcessMemory};
use crate::runtime::Stacks;
use std::fs::File;
use std::io::Read;
use std::path::PathBuf;
use synod_jobs_samples::Stack;
use synod_jobs_samples::php::Layout;

const GLOBALS_SYMBOL: &str = "executor_globals";
const BINARY_BYTES_MAX: u64 = 64 << 20;

pub struct Php {
    layout: Layout,
    globals: u64,
}

impl Php {
    pub fn attach(pid: i32, binary: &Mapping<'_>) -> Option<Php> {
        let path = PathBuf::from(format!("/proc/{pid}/root{}", binary.path));
        path.is_file().then_some(())?;

        let mut bytes = Vec::new();
        File::open(&path).ok()?.take(BINARY_BYTES_MAX).read_to_end(&mut bytes).ok()?;
        let layout = Layout::of_binary(&bytes)?;

        let parsed =
            py_spy::binary_parser::parse_binary(&path, binary.start, binary.length).ok()?;
        Some(Php { layout, globals: *parsed.symbols.get(GLOBALS_SYMBOL)? })
    }

    pub fn stacks(&self, pid: i32) -> Option<Stacks> {
        let frames = self.layout.stack(&ProcessMemory::open(pid)?, self.globals)?;
        Some([(pid, Stack { frames, ..Stack::default() })].into())
    }
}
