//! Compares single-machine MapReduce with `sort`, and generates the inputs of both MapReduce
//! benchmarks.

use super::servers::fresh_dir;
use super::{build, describe_machine, publish};
use std::fmt::Write;
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

/// Size of a sort record: ten random letters, a tab, and text.
const RECORD_BYTES: usize = 100;
const KEY_BYTES: usize = 10;
/// Vocabulary size. Lower-numbered words are more frequent.
const VOCABULARY_SIZE: u64 = 50_000;
/// Size of the repeated text block, in bytes.
const BLOCK_BYTES: usize = 16 << 20;
/// Sort buffer per side, in MiB. Synod uses a quarter of a task's memory and runs two tasks.
const SORT_MIB: u64 = 512;
const TASK_MEMORY: &str = "1GiB";

/// A deterministic xorshift generator.
struct Xorshift(u64);

impl Xorshift {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }
}

pub(super) fn io_error(path: &Path) -> impl Fn(std::io::Error) -> String {
    move |e| format!("{}: {e}", path.display())
}

/// Generates text with twelve words per line.
fn text(bytes: usize) -> Vec<u8> {
    let mut numbers = Xorshift(7);
    let mut text = String::new();
    while text.len() < bytes {
        for at in 0..12 {
            let number = numbers.next();
            // Shrink the vocabulary by a random power of two to get a skewed distribution.
            let word_range = VOCABULARY_SIZE >> (number % 16);
            let end = if at == 11 { '\n' } else { ' ' };
            let _ = write!(text, "w{}{end}", (number >> 8) % word_range.max(1));
        }
    }
    text.into_bytes()
}

/// Writes a file of about `bytes` bytes by repeating one text block.
pub(super) fn write_text(path: &Path, bytes: u64) -> Result<(), String> {
    let text = text(BLOCK_BYTES);
    let mut file = File::create(path).map_err(io_error(path))?;
    let mut left = bytes;
    while left > 0 {
        let part = usize::try_from(left).unwrap_or(BLOCK_BYTES).min(text.len());
        let end = text[..part].iter().rposition(|byte| *byte == b'\n').map_or(part, |at| at + 1);
        file.write_all(&text[..end]).map_err(io_error(path))?;
        left = if part < text.len() { 0 } else { left - part as u64 };
    }
    Ok(())
}

fn write_records(path: &Path, mib: u64) -> Result<(), String> {
    let text = text(1 << 20);
    let mut numbers = Xorshift(11);
    let text: Vec<u8> = text.iter().map(|b| if *b == b'\n' { b' ' } else { *b }).collect();
    let mut file = BufWriter::with_capacity(1 << 20, File::create(path).map_err(io_error(path))?);
    let mut record = [b'\n'; RECORD_BYTES];
    record[KEY_BYTES] = b'\t';
    for _ in 0..(mib << 20) / RECORD_BYTES as u64 {
        let mut key = numbers.next();
        let from = numbers.next() as usize % (text.len() - RECORD_BYTES);
        for byte in &mut record[..KEY_BYTES] {
            *byte = b'a' + (key % 26) as u8;
            key /= 26;
        }
        let value = RECORD_BYTES - KEY_BYTES - 2;
        record[KEY_BYTES + 1..RECORD_BYTES - 1].copy_from_slice(&text[from..from + value]);
        file.write_all(&record).map_err(io_error(path))?;
    }
    file.flush().map_err(io_error(path))
}

/// Runs a command and returns its duration in seconds.
fn time(command: &mut Command) -> Result<f64, String> {
    let started = Instant::now();
    let done = command.stdin(Stdio::null()).output().map_err(|e| format!("{command:?}: {e}"))?;
    let took = started.elapsed().as_secs_f64();
    eprintln!("{took:.1} s: {:?}", command.get_program());
    match done.status.success() {
        true => Ok(took),
        false => Err(format!("{command:?}: {}", String::from_utf8_lossy(&done.stderr))),
    }
}

/// `cargo xtask compare sort [MIB]`.
pub fn sort(root: &Path, args: &[&str]) -> Result<(), String> {
    let mib = match args {
        [] => 1_024,
        [mib] => mib.parse().map_err(|_| format!("{mib:?} is not a number of MiB"))?,
        _ => return Err("usage: compare sort [MIB]".into()),
    };
    let mut synod = Command::new(build(root)?);
    let dir = fresh_dir(root, "sort")?;
    let job = dir.join("job.toml");
    let settings = format!("input = \"records\"\noutput = \"out\"\nmemory = {TASK_MEMORY:?}\n");
    std::fs::write(&job, settings).map_err(io_error(&job))?;
    synod.args(["mapreduce", "run"]).arg(&job);
    let mut sort = Command::new("sort");
    sort.env("LC_ALL", "C").args(["--parallel=2", "-o", "sorted", "-T", ".", "records"]);
    sort.arg(format!("-S{SORT_MIB}M")).current_dir(&dir);
    write_records(&dir.join("records"), mib)?;
    let first = time(&mut synod)?;
    let [peer_first, peer_second] = [time(&mut sort)?, time(&mut sort)?];
    std::fs::remove_dir_all(dir.join("out")).map_err(io_error(&dir))?;
    let second = time(&mut synod)?;
    time(Command::new("cmp").args(["out/part-00000", "sorted"]).current_dir(&dir))?;
    std::fs::remove_dir_all(&dir).map_err(io_error(&dir))?;
    let text = format!(
        "Machine: {}.\n\n\
         - The input consists of {RECORD_BYTES}-byte lines with random keys. Synod runs a job without a \
         mapper or reducer, and the peer is `LC_ALL=C sort --parallel=2`.\n\
         - Both sort with a buffer of {SORT_MIB} MiB, and their outputs are identical. Each runs twice, in \
         the order A B B A.\n\n\
         | input, MiB | Synod's runs, s | sort's runs, s | ratio |\n\
         |---|---|---|---|\n\
         | {mib} | {first:.1}, {second:.1} | {peer_first:.1}, {peer_second:.1} | **{:.2}** |\n",
        describe_machine(),
        (first + second) / (peer_first + peer_second)
    );
    publish(root, "sort", &text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_inputs_have_the_expected_format() {
        let dir = tempfile::tempdir().unwrap();
        let records = dir.path().join("records");
        let words = dir.path().join("words");
        write_records(&records, 1).unwrap();
        let text = std::fs::read_to_string(records).unwrap();
        assert!(
            text.lines()
                .all(|line| line.len() == RECORD_BYTES - 1 && line.find('\t') == Some(KEY_BYTES))
        );
        assert_eq!(text.len(), (1 << 20) / RECORD_BYTES * RECORD_BYTES);
        write_text(&words, 17 << 20).unwrap();
        let text = std::fs::read_to_string(words).unwrap();
        assert!(text.ends_with('\n') && text.len() > 16 << 20 && text.len() <= 18 << 20);
    }
}
