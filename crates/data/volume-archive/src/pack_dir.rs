//! Keeps a copy as packs in a local directory. A later copy shares packs through hard links, so each
//! directory is whole by itself, and any can be deleted.

use crate::{Catalog, Index, PackStore, Unpacker, os};
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

const CATALOG_FILE: &str = "catalog";
const BUFFER_BYTES: usize = 256 << 10;

/// Sends the stream since an index, and returns the new index.
type Export<'a> = &'a mut dyn FnMut(Index, &mut dyn Write) -> io::Result<Index>;
/// Fails unless this many further bytes may be written.
type CheckRoom<'a> = &'a (dyn Fn(u64) -> io::Result<()> + Sync);

/// The directory of one copy.
#[derive(Clone, Copy)]
pub struct PackDir<'a>(pub &'a Path);

struct Packs<'a> {
    dir: PackDir<'a>,
    check_room: CheckRoom<'a>,
    count: usize,
    added_bytes: u64,
}

impl PackStore for Packs<'_> {
    fn add(&mut self, pack: Vec<u8>) -> io::Result<()> {
        (self.check_room)(pack.len() as u64)?;
        File::create_new(self.dir.pack(self.count))?.write_all(&pack)?;
        self.count += 1;
        self.added_bytes += pack.len() as u64;
        Ok(())
    }

    fn get(&mut self, position: usize) -> io::Result<Vec<u8>> {
        fs::read(self.dir.pack(position))
    }
}

/// Returns the result of a pipe's reader. The failure of one end makes the other fail too.
fn first_error<T>(written: io::Result<()>, read: io::Result<T>) -> io::Result<T> {
    match written {
        Err(e) if e.kind() != io::ErrorKind::BrokenPipe => Err(e),
        _ => read,
    }
}

fn join<T>(thread: std::thread::ScopedJoinHandle<'_, io::Result<T>>) -> io::Result<T> {
    thread.join().unwrap_or_else(|_| Err(io::Error::other("the copy has panicked")))
}

impl PackDir<'_> {
    fn pack(self, position: usize) -> PathBuf {
        self.0.join(position.to_string())
    }

    fn catalog(self) -> io::Result<Catalog> {
        Catalog::read(&mut BufReader::new(File::open(self.0.join(CATALOG_FILE))?))
    }

    /// Fills this empty directory, durably. Returns the bytes that it does not share with `earlier`.
    pub fn store(
        self,
        earlier: Option<PackDir<'_>>,
        export: Export<'_>,
        check_room: CheckRoom<'_>,
    ) -> io::Result<u64> {
        let mut catalog = Catalog::empty();
        if let Some(earlier) = earlier {
            catalog = earlier.catalog()?;
            for position in 0..catalog.packs.len() {
                fs::hard_link(earlier.pack(position), self.pack(position))?;
            }
        }

        let index =
            Index { seed: catalog.index.seed, trees: std::mem::take(&mut catalog.index.trees) };
        let mut packs = Packs { dir: self, check_room, count: catalog.packs.len(), added_bytes: 0 };
        let (input, output) = io::pipe()?;
        let (catalog, kept) = std::thread::scope(|scope| {
            let packs = &mut packs;
            let packer = scope.spawn(move || {
                catalog.update(
                    &mut BufReader::with_capacity(BUFFER_BYTES, input),
                    packs,
                    |_| Ok(()),
                )
            });

            let mut output = BufWriter::with_capacity(BUFFER_BYTES, output);
            let sent = export(index, &mut output).and_then(|index| index.write(&mut output));
            let sent = sent.and_then(|()| output.flush());
            drop(output);
            first_error(sent, join(packer))
        })?;

        // The positions only fall, so each new name is free by its turn.
        for position in 0..packs.count {
            match kept.binary_search(&position) {
                Ok(new) => fs::rename(self.pack(position), self.pack(new))?,
                Err(_) => fs::remove_file(self.pack(position))?,
            }
        }

        let mut file = BufWriter::new(File::create_new(self.0.join(CATALOG_FILE))?);
        catalog.write(&mut file)?;
        file.flush()?;
        os::sync_file_system(&File::open(self.0)?)?;
        Ok(packs.added_bytes)
    }

    /// Gives the whole copy's stream to `receive`. Each block is checked against its hash.
    pub fn load(self, receive: &mut dyn FnMut(&mut dyn Read) -> io::Result<()>) -> io::Result<()> {
        let (input, mut output) = io::pipe()?;
        std::thread::scope(|scope| {
            let sender = scope.spawn(move || -> io::Result<()> {
                let mut unpacker = Unpacker::new(self.catalog()?)?;
                while let Some(piece) =
                    unpacker.next_piece(&mut |position| fs::read(self.pack(position)))?
                {
                    output.write_all(&piece)?;
                }
                Ok(())
            });

            let received = receive(&mut BufReader::with_capacity(BUFFER_BYTES, input));
            first_error(join(sender), received)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Exporter, Pass, extract};

    fn store(source: &Path, dir: &Path, earlier: Option<&Path>, has_room: bool) -> io::Result<u64> {
        let mut export = |index: Index, output: &mut dyn Write| -> io::Result<Index> {
            let mut exporter = Exporter::since(index, [("v".to_owned(), source.to_owned())]);
            exporter.pass(output, &Pass { is_last: true, ..Pass::default() })?;
            exporter.finish(output)
        };
        let check_room = |_: u64| -> io::Result<()> {
            if has_room { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
        };
        PackDir(dir).store(earlier.map(PackDir), &mut export, &check_room)
    }

    fn load(dir: &Path) -> io::Result<Vec<u8>> {
        let target = tempfile::tempdir()?;
        let dirs = [("v".to_owned(), target.path().to_owned())].into();
        PackDir(dir).load(&mut |input| extract(input, &dirs, &mut || Ok(())))?;
        fs::read(target.path().join("rows"))
    }

    #[test]
    fn later_copy_adds_only_changes_and_each_copy_stands_alone() {
        let dirs = [(); 4].map(|()| tempfile::tempdir().unwrap());
        let [source, first, second, full] = dirs.each_ref().map(|dir| dir.path());
        let old = Vec::from_iter((0..500_000_u32).flat_map(u32::to_le_bytes));
        fs::write(source.join("rows"), &old).unwrap();
        let whole = store(source, first, None, true).unwrap();

        let mut new = old.clone();
        new[7] ^= 1;
        fs::write(source.join("rows"), &new).unwrap();
        assert!(store(source, second, Some(first), true).unwrap() < whole / 3);
        assert_eq!(
            store(source, full, None, false).unwrap_err().kind(),
            io::ErrorKind::StorageFull
        );

        assert!(load(first).unwrap() == old);
        fs::remove_dir_all(first).unwrap();
        assert!(load(second).unwrap() == new);

        fs::write(second.join("1"), "damage").unwrap();
        assert!(load(second).is_err());
    }
}
