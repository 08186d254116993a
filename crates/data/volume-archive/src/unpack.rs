//! Turns a catalog and its packs into a stream for an empty receiver. The stream follows the order of the
//! packs, so each is read once, and a file whose blocks lie apart is patched.

use crate::format::{Encoder, Record, damaged};
use crate::index::Inode;
use crate::packs::{Catalog, block_at};
use rustix::fs::FileType;
use std::collections::HashMap;
use std::io;

/// The length at which a piece of the stream is handed out.
const PIECE_BYTES: usize = 1 << 20;

/// A part of the stream that is about one file. The order of the values is that of the stream.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    /// Creates an entry without blocks at one of its paths. A parent's path is shorter than its child's.
    Create {
        path_bytes: usize,
        path: usize,
    },
    Write {
        pack: usize,
        start: usize,
        block: (u128, usize),
        offset: u64,
    },
    Link {
        path: usize,
    },
}

/// Produces the stream of a whole copy, piece by piece.
pub struct Unpacker {
    seed: u64,
    volumes: Vec<Vec<u8>>,
    /// Each file with the position of its volume, and whether the receiver has it.
    files: Vec<(Inode, usize, bool)>,
    steps: std::vec::IntoIter<(Step, usize)>,
    /// `None` after the end of the stream, or an error.
    encoder: Option<Encoder>,
    volume: Option<usize>,
    open_file: Option<usize>,
    pack: (Option<usize>, Vec<u8>),
}

/// Returns the pack at a position of the catalog.
type ReadPack<'a> = &'a mut dyn FnMut(usize) -> io::Result<Vec<u8>>;

impl Unpacker {
    pub fn new(Catalog { index, packs }: Catalog) -> io::Result<Unpacker> {
        let mut places = HashMap::new();
        for (pack, contents) in packs.into_iter().enumerate() {
            let mut start = 0;
            for (hash, length) in contents {
                places.insert(hash, (pack, start, length));
                start += length;
            }
        }
        let mut volumes = Vec::new();
        let mut files = Vec::new();
        let mut steps = Vec::new();
        for (name, tree) in index.trees {
            for inode in tree.inodes.into_values() {
                let mut add = |step| steps.push((step, files.len()));
                for (path, bytes) in inode.paths.iter().enumerate() {
                    if path > 0 && inode.kind() != FileType::Directory {
                        add(Step::Link { path });
                    } else if inode.blocks.is_empty() {
                        add(Step::Create { path_bytes: bytes.len(), path });
                    }
                }
                for &(offset, hash) in &inode.blocks {
                    let &(pack, start, length) =
                        places.get(&hash).ok_or_else(|| damaged("a block is missing"))?;
                    add(Step::Write { pack, start, block: (hash, length), offset });
                }
                files.push((inode, volumes.len(), false));
            }
            volumes.push(name);
        }
        steps.sort_unstable();
        Ok(Unpacker {
            seed: index.seed,
            volumes,
            files,
            steps: steps.into_iter(),
            encoder: Some(Encoder::default()),
            volume: None,
            open_file: None,
            pack: (None, Vec::new()),
        })
    }

    /// Returns the next piece of the stream, or `None` after its end.
    pub fn next_piece(&mut self, read_pack: ReadPack<'_>) -> io::Result<Option<Vec<u8>>> {
        let Some(mut encoder) = self.encoder.take() else { return Ok(None) };
        let mut piece = Vec::new();
        while piece.len() < PIECE_BYTES {
            let next = self.steps.next();
            let mut send = |record| encoder.write(&mut piece, &record);
            let goes_on =
                |open: usize| matches!(next, Some((Step::Write { .. }, at)) if at == open);
            if let Some(closed) = self.open_file.take_if(|open| !goes_on(*open)) {
                send(Record::Close(self.files[closed].0.length))?;
            }
            let Some(next) = next else {
                send(Record::End)?;
                return Ok(Some(piece));
            };
            self.run(next, read_pack, &mut send)?;
        }
        self.encoder = Some(encoder);
        Ok(Some(piece))
    }

    fn run(
        &mut self,
        (step, file): (Step, usize),
        read_pack: ReadPack<'_>,
        send: &mut dyn FnMut(Record) -> io::Result<()>,
    ) -> io::Result<()> {
        let (inode, volume, exists) = &mut self.files[file];
        if self.volume.replace(*volume) != Some(*volume) {
            send(Record::Volume(self.volumes[*volume].clone()))?;
        }
        let path_at = |position: usize| inode.paths[position].to_vec();
        match step {
            Step::Create { path, .. } => {
                self.open_file = (inode.kind() == FileType::RegularFile).then_some(file);
                send(Record::Entry(path_at(path), inode.attributes.clone()))
            }
            Step::Write { pack, start, block, offset } => {
                if self.open_file.replace(file).is_none() {
                    let open = if *exists { Record::Patch } else { Record::Entry };
                    send(open(path_at(0), inode.attributes.clone()))?;
                    *exists = true;
                }
                if self.pack.0 != Some(pack) {
                    self.pack = (Some(pack), read_pack(pack)?);
                }
                send(Record::Data(offset, block_at(&self.pack.1, start, block, self.seed)?.into()))
            }
            Step::Link { path } => send(Record::Link(path_at(path), path_at(0))),
        }
    }
}
