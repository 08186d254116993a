//! A reproducible tar writer, with entries in insertion order, one timestamp and numeric owners.

use std::collections::BTreeSet;
use tar::{Builder, EntryType, Header};

/// A tar archive being built.
pub struct Tar {
    builder: Builder<Vec<u8>>,
    dirs: BTreeSet<String>,
    /// The modification time of all entries, in Unix seconds.
    time: u64,
}

impl Tar {
    pub fn new(time: u64) -> Tar {
        Tar { builder: Builder::new(Vec::new()), dirs: BTreeSet::new(), time }
    }

    /// Adds a directory and any missing parents, which are owned by root.
    pub fn dir(&mut self, path: &str, mode: u32, owner: u32) {
        if self.dirs.contains(path) {
            return;
        }
        self.add_parents(path);
        self.dirs.insert(path.to_owned());
        self.entry(&format!("{path}/"), mode, owner, EntryType::Directory, &[]);
    }

    /// Adds a root-owned file and any missing parent directories.
    pub fn file(&mut self, path: &str, mode: u32, text: &[u8]) {
        self.add_parents(path);
        self.entry(path, mode, 0, EntryType::Regular, text);
    }

    /// Returns the finished archive.
    pub fn finish(self) -> Vec<u8> {
        self.builder.into_inner().expect("writes to memory succeed")
    }

    fn add_parents(&mut self, path: &str) {
        if let Some((above, _)) = path.rsplit_once('/') {
            self.dir(above, 0o755, 0);
        }
    }

    fn entry(&mut self, path: &str, mode: u32, owner: u32, kind: EntryType, text: &[u8]) {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_uid(owner.into());
        header.set_gid(owner.into());
        header.set_size(text.len() as u64);
        header.set_mtime(self.time);

        // `set_path` would drop the `./` with which the names in a Debian package begin.
        let name = header.as_old_mut().name.get_mut(..path.len());
        name.expect("the name fits a tar header").copy_from_slice(path.as_bytes());
        header.set_cksum();

        self.builder.append(&header, text).expect("writes to memory succeed");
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
