//! A copy of some volumes that one stream after another brings up to date.
//!
//! **Invariants**
//! - A stream changes an existing copy only after it is complete and durable. From then on, whoever opens
//!   the copy finishes applying it, so all volumes are always found as of the same stream's end.
//! - The index changes together with the files, so a stream that began with it fits them.
//! - A *sealed* copy takes no more streams.
//! - A copy that is flagged as damaged can be salvaged, but not sealed, until a stream has repaired it.

use super::delta::{self, Trees};
use super::scrub::{Scrub, Step, is_damage};
use super::{Place, Tree};
use crate::format::{at_path, damaged};
use crate::index::Inode;
use crate::{Index, os};
use rustix::fs::{AtFlags, FileType, statat};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Has a directory for each volume, numbered in the order of their names.
const TREES: &str = "trees";
/// The copy's time and index.
const STATE: &str = "state";
/// The state after the staged stream. Its existence commits that stream.
const NEXT_STATE: &str = "next";
const SEALED: &str = "sealed";
/// It is empty, so that it needs no block on a full disk.
const DAMAGED: &str = "damaged";
/// The progress of the verification.
const SCRUB: &str = "scrub";
/// The draft of a state that replaces an unreadable one.
const BLANK_STATE: &str = "blank";
/// Has the staged stream, its pins, and its state until that is committed.
const STAGE: &str = "stage";
const STREAM: &str = "stream";

/// The directory of such a copy, locked against other users.
pub struct StandbyDir {
    dir: PathBuf,
    lock: File,
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn create_dir(dir: &Path) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    File::open(dir)
}

fn write_state(path: &Path, time: u64, index: &Index) -> io::Result<()> {
    let mut out = BufWriter::new(File::create(path)?);
    out.write_all(&time.to_le_bytes())?;
    index.write(&mut out)?;
    out.flush()
}

impl StandbyDir {
    fn acquire(dir: &Path) -> io::Result<StandbyDir> {
        let lock = create_dir(dir)?;
        lock.lock()?;
        Ok(StandbyDir { dir: dir.into(), lock })
    }

    /// Opens or creates the directory. Waits for its current user, and finishes what the last one has left.
    pub fn open(dir: &Path) -> io::Result<StandbyDir> {
        let standby = StandbyDir::acquire(dir)?;
        standby.settle()?;
        Ok(standby)
    }

    /// Like [`StandbyDir::open`], for a damaged copy of these volumes. If its index or its committed stream
    /// is unreadable, it gets an index without files, and the time 0. The files stay until a whole stream
    /// replaces them.
    pub fn open_for_repair(dir: &Path, volumes: &BTreeSet<String>) -> io::Result<StandbyDir> {
        let standby = StandbyDir::acquire(dir)?;
        match standby.settle().and_then(|()| standby.state()) {
            Ok(_) => return Ok(standby),
            Err(e) if !is_damage(&e) || standby.is_sealed()? => return Err(e),
            Err(_) => standby.flag_damage()?,
        }

        let mut blank = Index::empty();
        for name in volumes {
            let tree = blank.trees.entry(name.as_bytes().to_vec()).or_default();
            tree.attach(b"", (0, 0), 0).attributes.mode = os::mode_of(FileType::Directory, 0o700);
        }

        let draft = dir.join(BLANK_STATE);
        write_state(&draft, 0, &blank)?;
        if_found(fs::remove_file(dir.join(NEXT_STATE)))?;
        standby.publish(&draft, STATE)?;

        standby.settle()?;
        Ok(standby)
    }

    /// Deletes the directory. If that is interrupted, the rest does not pass for a copy.
    pub fn delete(dir: &Path) -> io::Result<()> {
        let standby = StandbyDir::acquire(dir)?;
        // A sealed copy has left this empty. Without a state, it would look like damage.
        let _ = fs::remove_dir(dir.join(TREES));
        for name in [STATE, NEXT_STATE] {
            if_found(fs::remove_file(dir.join(name)))?;
            standby.lock.sync_all()?;
        }
        fs::remove_dir_all(dir)
    }

    /// Returns the copy's time and index, or `None` until the first stream is committed.
    pub fn state(&self) -> io::Result<Option<(u64, Index)>> {
        self.read_state(STATE)
    }

    /// Returns the copy's time, without reading its index.
    pub fn time(&self) -> io::Result<Option<u64>> {
        let Some(mut file) = if_found(File::open(self.dir.join(STATE)))? else { return Ok(None) };
        let mut time = [0; 8];
        file.read_exact(&mut time).map(|()| Some(u64::from_le_bytes(time)))
    }

    fn read_state(&self, name: &str) -> io::Result<Option<(u64, Index)>> {
        let Some(file) = if_found(File::open(self.dir.join(name)))? else { return Ok(None) };
        let mut input = BufReader::new(file);
        let mut time = [0; 8];
        input.read_exact(&mut time)?;
        Ok(Some((u64::from_le_bytes(time), Index::read(&mut input)?)))
    }

    /// Marks the entries of the copy's index that are missing or have another type or length, so that a
    /// stream that begins with it replaces them. Returns whether there are any.
    pub fn mark_damage(&self, index: &mut Index) -> io::Result<bool> {
        if self.is_sealed()? {
            return Ok(false);
        }
        let mut is_damaged = false;
        for (number, expected) in index.trees.values_mut().enumerate() {
            // A stream can replace anything but the volume's own directory.
            create_dir(&self.tree_dir(number))?;

            let tree = self.tree(number)?;
            for inode in expected.inodes.values_mut() {
                match tree.compare(inode) {
                    Err(e) if is_damage(&e) => {
                        inode.condemn();
                        is_damaged = true;
                    }
                    compared => compared?,
                }
            }
        }
        Ok(is_damaged)
    }

    /// Like [`StandbyDir::mark_damage`], but also reads every file. `check` can end that.
    pub fn verify(
        &self,
        index: &mut Index,
        check: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<bool> {
        let mut is_damaged = self.mark_damage(index)?;
        for (number, expected) in index.trees.values_mut().enumerate() {
            is_damaged |= self.tree(number)?.verify(expected, index.seed, &mut *check)? > 0;
        }
        Ok(is_damaged)
    }

    /// Returns the stored progress of the verification. A copy without any, or whose progress a crash has
    /// torn, has not been verified.
    pub fn last_scrub(&self) -> io::Result<Scrub> {
        match File::open(self.dir.join(SCRUB)).and_then(Scrub::read) {
            Err(e) if is_damage(&e) => Ok(Scrub::default()),
            read => read,
        }
    }

    /// Continues a round of the verification, or begins the next. `may_go_on` learns the size of each read.
    /// Damage is an error for which [`is_damage`] holds, and is flagged.
    pub fn scrub(
        &self,
        scrub: &mut Scrub,
        now_ms: u64,
        may_go_on: &mut dyn FnMut(u64) -> bool,
    ) -> io::Result<()> {
        if self.is_sealed()? {
            return Ok(());
        }

        if scrub.ended_ms.is_some() {
            *scrub = Scrub { verified_ms: scrub.verified_ms, ..Scrub::default() };
        }

        if self.flag_if_damaged(self.scrub_step(scrub, may_go_on))? {
            scrub.ended_ms = Some(now_ms);
            if !scrub.has_gaps {
                scrub.verified_ms = Some(now_ms);
            }
        }

        // The verification goes on with a full disk. Lost progress only repeats work after a restart.
        let _ = File::create(self.dir.join(SCRUB)).and_then(|mut file| scrub.write(&mut file));
        Ok(())
    }

    /// Returns whether the round is complete.
    fn scrub_step(
        &self,
        scrub: &mut Scrub,
        may_go_on: &mut dyn FnMut(u64) -> bool,
    ) -> io::Result<bool> {
        let (_, index) = self.state()?.ok_or_else(|| damaged("its index is missing"))?;
        let mut step = Step { scrub, seed: index.seed, may_go_on };

        while let Some(expected) = index.trees.values().nth(step.scrub.volume) {
            let tree = self.tree(step.scrub.volume)?;
            if !step.check_tree(&tree, expected)? {
                return Ok(false);
            }
        }

        Ok(true)
    }

    pub fn is_flagged(&self) -> io::Result<bool> {
        self.dir.join(DAMAGED).try_exists()
    }

    /// Records durably that the copy is damaged.
    pub fn flag_damage(&self) -> io::Result<()> {
        // If the flag cannot be written, this still makes the next process verify the copy at once.
        if_found(fs::remove_file(self.dir.join(SCRUB)))?;

        File::create(self.dir.join(DAMAGED))?;
        self.lock.sync_all()
    }

    fn flag_if_damaged<T>(&self, result: io::Result<T>) -> io::Result<T> {
        if result.as_ref().is_err_and(is_damage) {
            // The caller must learn of the damage, even if the disk takes no more writes.
            let _ = self.flag_damage();
        }

        result
    }

    /// Removes the flag. A stream that began with a [verified](StandbyDir::verify) index must have been
    /// committed or confirmed.
    pub fn clear_flag(&self) -> io::Result<()> {
        if_found(fs::remove_file(self.dir.join(DAMAGED)))?;
        self.lock.sync_all()
    }

    /// Checks the files on which a stream builds. A patch would give a truncated one its length back, and
    /// so hide the damage for good.
    fn check_pinned(&self, pinned: &[(Vec<u8>, Vec<u8>)]) -> io::Result<()> {
        if pinned.is_empty() {
            return Ok(());
        }
        let (_, index) = self.state()?.ok_or_else(|| damaged("its index is missing"))?;
        for (number, (name, expected)) in index.trees.iter().enumerate() {
            let tree = self.tree(number)?;
            let own = pinned.iter().filter(|pin| pin.0 == *name);
            own.filter_map(|pin| expected.at(&pin.1)).try_for_each(|inode| tree.compare(inode))?;
        }
        Ok(())
    }

    pub fn is_sealed(&self) -> io::Result<bool> {
        self.dir.join(SEALED).try_exists()
    }

    fn tree_dir(&self, number: usize) -> PathBuf {
        self.dir.join(TREES).join(number.to_string())
    }

    fn tree(&self, number: usize) -> io::Result<Tree> {
        Ok(Tree { root: File::open(self.tree_dir(number))?, dirs: BTreeMap::new(), file: None })
    }

    fn trees(&self, names: impl Iterator<Item = Vec<u8>>) -> io::Result<Trees> {
        names.enumerate().map(|(number, name)| Ok((name, self.tree(number)?))).collect()
    }

    /// Reads a stream of these volumes that began with the copy's index, and the index that follows it.
    /// Returns that index, and the most bytes of data that [`StandbyDir::commit`] will add.
    pub fn stage(
        &self,
        input: &mut dyn Read,
        volumes: &BTreeSet<String>,
    ) -> io::Result<(Index, u64)> {
        let (index, bytes) = self.stage_if_changed(input, volumes)?;
        Ok((index.ok_or_else(|| damaged("its index is empty"))?, bytes))
    }

    /// Like [`StandbyDir::stage`], but an empty index says that the stream changes nothing. That is returned
    /// as `None`, and calls for [`StandbyDir::confirm`].
    pub fn stage_if_changed(
        &self,
        input: &mut dyn Read,
        volumes: &BTreeSet<String>,
    ) -> io::Result<(Option<Index>, u64)> {
        if self.is_sealed()? {
            return Err(io::Error::other("a recovery has taken this copy"));
        }
        let stage = self.dir.join(STAGE);
        let names = || volumes.iter().map(|name| name.as_bytes().to_vec());
        let pins = create_dir(&stage)?;
        let stream = File::create_new(stage.join(STREAM))?;
        let pinned = if self.dir.join(STATE).try_exists()? {
            delta::stage(&mut *input, &self.trees(names())?, &pins, &mut BufWriter::new(&stream))?
        } else {
            // There is no copy to protect, and staging would take the volumes' space twice.
            for number in 0..volumes.len() {
                create_dir(&self.tree_dir(number))?;
            }
            delta::apply(&mut *input, &mut self.trees(names())?, &pins, &mut || Ok(()))?;
            Vec::new()
        };
        let index = Index::read(input)?;
        if index.trees.is_empty() && self.dir.join(STATE).try_exists()? {
            return Ok((None, 0));
        }
        if !index.trees.keys().cloned().eq(names()) {
            return Err(damaged("its index is of other volumes"));
        }
        self.check_pinned(&pinned)?;
        Ok((Some(index), stream.metadata()?.len()))
    }

    /// Records durably that the copy also shows this later time, and discards the staged stream.
    pub fn confirm(&self, time: u64) -> io::Result<()> {
        // The time lies within one sector, so a crash leaves the old one or the new one.
        let mut state = File::options().write(true).open(self.dir.join(STATE))?;
        state.write_all(&time.to_le_bytes())?;
        state.sync_data()?;
        fs::remove_dir_all(self.dir.join(STAGE))
    }

    /// Makes the staged stream a part of the copy, durably. `check` can interrupt its application.
    pub fn commit(
        &self,
        time: u64,
        index: &Index,
        check: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        let draft = self.dir.join(STAGE).join(STATE);
        write_state(&draft, time, index)?;
        let name = if self.dir.join(STATE).try_exists()? { NEXT_STATE } else { STATE };
        self.publish(&draft, name)?;
        if name == NEXT_STATE {
            self.apply(index, check)?;
        }
        fs::remove_dir_all(self.dir.join(STAGE))
    }

    /// Applies the committed stream, which ends with this index.
    fn apply(&self, index: &Index, check: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
        let stage = self.dir.join(STAGE);
        let mut trees = self.trees(index.trees.keys().cloned())?;
        let stream = BufReader::new(File::open(stage.join(STREAM))?);
        delta::apply(stream, &mut trees, &File::open(&stage)?, check)?;
        self.publish(&self.dir.join(NEXT_STATE), STATE)
    }

    /// Renames a state once everything that it describes is durable.
    fn publish(&self, state: &Path, name: &str) -> io::Result<()> {
        os::sync_file_system(&self.lock)?;
        fs::rename(state, self.dir.join(name))?;
        self.lock.sync_all()
    }

    /// Applies a committed stream, and discards any other.
    fn settle(&self) -> io::Result<()> {
        let stage = self.dir.join(STAGE);
        // A process may have died between a rename and its sync.
        self.lock.sync_all()?;
        if let Some((_, index)) = self.read_state(NEXT_STATE)? {
            self.apply(&index, &mut || Ok(()))?;
        }
        // Files with neither a state nor a stage are no first attempt's, and may be somebody's last data.
        if !self.dir.join(STATE).try_exists()? && self.dir.join(TREES).try_exists()? {
            if !stage.try_exists()? {
                return Err(damaged("its index is missing"));
            }
            fs::remove_dir_all(self.dir.join(TREES))?;
        }
        if_found(fs::remove_dir_all(stage)).map(drop)
    }

    /// Seals the copy, and moves each volume to the new directory that `target` gives for its name. It can
    /// be repeated. Returns the copy's time, or `None` if there is no copy.
    pub fn seal(&self, target: &dyn Fn(&str) -> io::Result<PathBuf>) -> io::Result<Option<u64>> {
        if self.is_flagged()? {
            return Err(damaged("it has not been repaired yet"));
        }

        let Some((time, index)) = self.state()? else { return Ok(None) };
        if !self.is_sealed()? {
            for (number, expected) in index.trees.values().enumerate() {
                let tree = self.tree(number)?;
                self.flag_if_damaged(
                    expected.inodes.values().try_for_each(|inode| tree.compare(inode)),
                )?;
            }
        }

        self.move_out(&index, target).map(|()| Some(time))
    }

    /// Like [`StandbyDir::seal`], but takes a damaged copy as it is. Only a person may choose to use that.
    pub fn salvage(&self, target: &dyn Fn(&str) -> io::Result<PathBuf>) -> io::Result<()> {
        self.state()?.map_or(Ok(()), |(_, index)| self.move_out(&index, target))
    }

    fn move_out(
        &self,
        index: &Index,
        target: &dyn Fn(&str) -> io::Result<PathBuf>,
    ) -> io::Result<()> {
        File::create(self.dir.join(SEALED))?;
        self.lock.sync_all()?;

        for (number, (name, expected)) in index.trees.iter().enumerate() {
            let Some(mut tree) = if_found(self.tree(number))? else { continue };

            // Until now, the directories had to stay writable.
            for dir in expected.inodes.values().filter(|inode| inode.kind() == FileType::Directory)
            {
                // A salvaged copy may lack some.
                if tree.compare(dir).is_err_and(|e| is_damage(&e)) {
                    continue;
                }

                tree.dirs
                    .extend(dir.paths.iter().map(|path| (path.to_vec(), dir.attributes.clone())));
            }
            tree.finish()?;
            let target = target(&String::from_utf8_lossy(name))?;
            target.parent().map(create_dir).transpose()?;
            os::sync_file_system(&self.lock)?;
            fs::rename(self.tree_dir(number), target)?;
        }
        os::sync_file_system(&self.lock)?;
        Ok(())
    }
}

impl Tree {
    /// Checks that a file of an index exists at each of its paths, with its type and length.
    pub(super) fn compare(&self, inode: &Inode) -> io::Result<()> {
        for path in inode.paths.iter().filter(|path| !path.is_empty()) {
            let Place { dir, name } = self.place(path).map_err(|e| at_path(path, e))?;
            let found = statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW)
                .map_err(|e| at_path(path, e.into()))?;
            let kind = FileType::from_raw_mode(found.st_mode);
            if kind != inode.kind()
                || kind == FileType::RegularFile && found.st_size as u64 != inode.length
            {
                return Err(at_path(path, damaged("it differs from its index")));
            }
        }
        Ok(())
    }
}
