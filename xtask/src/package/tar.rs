//! A reproducible tar writer, with entries in insertion order, one timestamp and numeric owners.

use std::collections::BTreeSet;

const BLOCK: usize = 512;
const DIRECTORY: u8 = b'5';
const FILE: u8 = b'0';

/// A tar archive being built.
pub struct Tar {
    bytes: Vec<u8>,
    dirs: BTreeSet<String>,
    /// The modification time of all entries, in Unix seconds.
    time: u64,
}

impl Tar {
    pub fn new(time: u64) -> Tar {
        Tar { bytes: Vec::new(), dirs: BTreeSet::new(), time }
    }

    /// Adds a directory and any missing parents, which are owned by root.
    pub fn dir(&mut self, path: &str, mode: u32, owner: u32) {
        if self.dirs.contains(path) {
            return;
        }
        self.add_parents(path);
        self.dirs.insert(path.to_owned());
        self.entry(&format!("{path}/"), mode, owner, DIRECTORY, &[]);
    }

    /// Adds a root-owned file and any missing parent directories.
    pub fn file(&mut self, path: &str, mode: u32, text: &[u8]) {
        self.add_parents(path);
        self.entry(path, mode, 0, FILE, text);
    }

    /// Returns the finished archive.
    pub fn finish(mut self) -> Vec<u8> {
        self.bytes.extend([0; 2 * BLOCK]);
        self.bytes
    }

    fn add_parents(&mut self, path: &str) {
        if let Some((above, _)) = path.rsplit_once('/') {
            self.dir(above, 0o755, 0);
        }
    }

    fn entry(&mut self, path: &str, mode: u32, owner: u32, kind: u8, text: &[u8]) {
        assert!(path.len() <= 100, "{path}: the name is too long for a tar archive");
        let mut head = [0_u8; BLOCK];
        let mut put = |at: usize, bytes: &[u8]| head[at..at + bytes.len()].copy_from_slice(bytes);
        put(0, path.as_bytes());
        put(100, format!("{mode:07o}").as_bytes());
        put(108, format!("{owner:07o}").as_bytes());
        put(116, format!("{owner:07o}").as_bytes());
        put(124, format!("{:011o}", text.len()).as_bytes());
        put(136, format!("{:011o}", self.time).as_bytes());
        put(156, &[kind]);
        put(257, b"ustar\x0000");
        // The checksum is computed with its own field set to spaces.
        put(148, b"        ");
        let sum: u32 = head.iter().map(|b| u32::from(*b)).sum();
        head[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
        self.bytes.extend(head);
        self.bytes.extend(text);
        self.bytes.resize(self.bytes.len().next_multiple_of(BLOCK), 0);
    }
}

#[cfg(test)]
mod tests {
    use super::Tar;
    use std::io::Write;
    use std::process::{Command, Stdio};

    #[test]
    fn system_tar_reads_the_archive() {
        let mut tar = Tar::new(1_700_000_000);
        tar.file("usr/bin/a", 0o755, b"program");
        tar.file("usr/bin/b", 0o644, &[b'x'; 513]);
        tar.dir("data", 0o700, 65_532);
        let mut list = Command::new("tar")
            .args(["--utc", "--numeric-owner", "-tvf", "-"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        list.stdin.take().unwrap().write_all(&tar.finish()).unwrap();
        let out = list.wait_with_output().unwrap();
        assert!(out.status.success());
        let lines = String::from_utf8(out.stdout).unwrap();
        let lines: Vec<String> =
            lines.lines().map(|l| l.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        assert_eq!(
            lines,
            [
                "drwxr-xr-x 0/0 0 2023-11-14 22:13 usr/",
                "drwxr-xr-x 0/0 0 2023-11-14 22:13 usr/bin/",
                "-rwxr-xr-x 0/0 7 2023-11-14 22:13 usr/bin/a",
                "-rw-r--r-- 0/0 513 2023-11-14 22:13 usr/bin/b",
                "drwx------ 65532/65532 0 2023-11-14 22:13 data/",
            ]
        );
    }
}
