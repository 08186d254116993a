//! Reads the files of `/proc`. Any read fails once its process has exited.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::Path;
use synod_jobs_samples::php::Memory;

const SHORT_BYTES_MAX: usize = 512;
const LONG_BYTES_MAX: u64 = 8 << 20;

/// Reads the start of a file with one system call.
pub fn read_short(path: impl AsRef<Path>) -> Option<String> {
    let mut bytes = [0; SHORT_BYTES_MAX];
    let length = File::open(path).ok()?.read(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes[..length]).into_owned())
}

pub fn read(path: impl AsRef<Path>) -> Option<String> {
    let mut bytes = Vec::with_capacity(4 << 10);
    File::open(path).ok()?.take(LONG_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the entries of a directory whose names are numbers.
pub fn numbers_in(dir: String) -> impl Iterator<Item = i32> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Returns the words after `key` in a `status` file.
pub fn status_field<'a>(status: &'a str, key: &str) -> impl Iterator<Item = &'a str> {
    let value = status.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':'));
    value.unwrap_or_default().split_ascii_whitespace()
}

/// Returns a thread's ID in its own PID namespace.
pub fn inner_id(pid: i32, tid: i32) -> Option<i32> {
    status_field(&read(format!("/proc/{pid}/task/{tid}/status"))?, "NSpid").last()?.parse().ok()
}

/// A file that a process has mapped.
pub struct Mapping<'a> {
    pub start: u64,
    pub length: u64,
    pub is_executable: bool,
    pub path: &'a str,
}

impl<'a> Mapping<'a> {
    /// Parses a `maps` file.
    pub fn all(maps: &'a str) -> impl Iterator<Item = Mapping<'a>> {
        maps.lines().filter_map(|line| {
            let (range, rest) = line.split_once(' ')?;
            let (start, end) = range.split_once('-')?;
            let start = u64::from_str_radix(start, 16).ok()?;

            Some(Mapping {
                start,
                length: u64::from_str_radix(end, 16).ok()?.checked_sub(start)?,
                is_executable: rest.get(2..3) == Some("x"),
                path: &rest[rest.find('/')?..],
            })
        })
    }

    pub fn file_name(&self) -> &'a str {
        self.path.rsplit('/').next().unwrap_or_default()
    }
}

/// A process's memory, for reading only.
pub struct ProcessMemory(File);

impl ProcessMemory {
    pub fn open(pid: i32) -> Option<ProcessMemory> {
        File::open(format!("/proc/{pid}/mem")).ok().map(ProcessMemory)
    }
}

impl Memory for ProcessMemory {
    fn read(&self, address: u64, buffer: &mut [u8]) -> Option<()> {
        self.0.read_exact_at(buffer, address).ok()
    }
}
