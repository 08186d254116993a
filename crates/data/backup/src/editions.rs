//! Encrypted files whose content changes, in a target that may forbid overwriting.
//!
//! Unless such a file is overwritten, each new content is a numbered *edition* beside it:
//! `NAME~part~editions/ORIGINAL/PAGE/NUMBER`.
//!
//! **Invariant**: `ORIGINAL` is a hash of the stored file, which has a random nonce. Whoever replaces or
//! deletes that file thus ends its editions.

use crate::manifest::hex;
use crate::repository::read_file;
use crate::{BackupError, Repository, Result, Target};
use ring::digest::{SHA256, digest};

/// With this name, an archive hides editions from pgBackRest, and expires them with their directory.
pub(crate) const SUFFIX: &str = "~part~editions";
/// Exists if a file has editions. Stores charge much less for a look at it than for a listing.
const FLAG: &str = "begun";
/// The editions in one directory, which one request lists.
const PAGE_LENGTH: u64 = if cfg!(test) { 10 } else { 1_000 };
/// A reader may have listed the pages just before the last one began.
const PAGES_KEPT: usize = 2;

/// Returns whether this is the path of a [`FLAG`], whose content does not matter.
pub(crate) fn is_flag(path: &str) -> bool {
    split(path).is_some_and(|(_, rest)| rest == FLAG)
}

/// Splits a path into the directory of one stored file's editions, and the rest.
pub(crate) fn split(path: &str) -> Option<(&str, &str)> {
    let rest = path.split_once(SUFFIX)?.1.splitn(3, '/').nth(2)?;
    Some((path.strip_suffix(rest)?, rest))
}

/// Returns the directory of a stored file's editions.
fn dir_of(name: &str, original: &[u8]) -> String {
    format!("{name}{SUFFIX}/{}", hex(&digest(&SHA256, original).as_ref()[..16]))
}

/// The editions of one stored file.
struct Editions<'a> {
    target: &'a Target,
    dir: String,
}

impl<'a> Editions<'a> {
    fn of(target: &'a Target, name: &str, original: &[u8]) -> Editions<'a> {
        Editions { target, dir: dir_of(name, original) }
    }

    fn flag(&self) -> String {
        format!("{}/{FLAG}", self.dir)
    }

    fn have_begun(&self) -> Result<bool> {
        Ok(self.target.length(&self.flag()).map_err(BackupError::Target)?.is_some())
    }

    fn path(&self, number: u64) -> String {
        format!("{}/{}/{number}", self.dir, number / PAGE_LENGTH)
    }

    /// Lists the numbers in a directory, in ascending order.
    fn numbers(&self, dir: &str) -> Result<Vec<u64>> {
        let entries = self.target.entries(dir).map_err(BackupError::Target)?;
        let mut numbers = Vec::from_iter(entries.iter().filter_map(|(name, _)| name.parse().ok()));
        numbers.sort_unstable();
        Ok(numbers)
    }

    fn page(&self, page: u64) -> Result<Vec<u64>> {
        self.numbers(&format!("{}/{page}", self.dir))
    }

    fn latest(&self) -> Result<Option<u64>> {
        for page in self.numbers(&self.dir)?.into_iter().rev() {
            if let Some(number) = self.page(page)?.pop() {
                return Ok(Some(number));
            }
        }
        Ok(None)
    }

    /// Deletes all but the last pages, oldest first, until the target refuses.
    fn trim(&self, pages_kept: usize) -> Result<()> {
        let mut pages = self.numbers(&self.dir)?;
        pages.truncate(pages.len().saturating_sub(pages_kept));
        for page in pages {
            let files = Vec::from_iter(self.page(page)?.into_iter().map(|n| self.path(n)));
            if !self.target.try_delete_group(&files).map_err(BackupError::Target)? {
                return Ok(());
            }
        }

        if pages_kept == 0 {
            self.target.try_delete(&[self.flag()]).map_err(BackupError::Target)?;
        }
        Ok(())
    }
}

impl Repository {
    /// Reads the latest content of a file that changes.
    pub(crate) fn read_mutable(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let (target, key) = self.parts();
        let Some(original) = read_file(target, name)? else { return Ok(None) };

        let editions = Editions::of(target, name, &original);
        let latest = if editions.have_begun()? { editions.latest()? } else { None };
        let Some(path) = latest.map(|number| editions.path(number)) else {
            return key.open(name, original).map(Some);
        };

        let file = read_file(target, &path)?;
        let file = file.ok_or_else(|| BackupError::damaged(&path, "the file is missing"))?;
        key.open(&path, file).map(Some)
    }

    /// Returns the directory of a file's editions, and a path that sorts before the latest and the flag.
    pub(crate) fn latest_editions(&self, name: &str) -> Result<Option<(String, String)>> {
        let target = self.parts().0;
        let Some(original) = read_file(target, name)? else { return Ok(None) };

        let editions = Editions::of(target, name, &original);
        let mut start = editions.path(editions.latest()?.unwrap_or(0));
        start.pop();
        Ok(Some((editions.dir, start.trim_end_matches('/').to_owned())))
    }

    /// Creates or changes a file. Of two concurrent writers, one may fail.
    pub(crate) fn write_mutable(&self, name: &str, content: &[u8]) -> Result<()> {
        let (target, key) = self.parts();
        let refusal = match target.put(name, key.seal(name, content)?) {
            Err(e) if target.is_refusal(&e) => BackupError::Target(e),
            result => return result.map_err(BackupError::Target),
        };

        self.add_edition(name, &read_file(target, name)?.ok_or(refusal)?, content)
    }

    /// Like [`Repository::write_mutable`], but overwrites nothing in a bucket even if that would permit it.
    pub(crate) fn append_mutable(&self, name: &str, content: &[u8]) -> Result<()> {
        if matches!(self.parts().0, Target::Directory(_)) {
            return self.write_mutable(name, content);
        }

        match read_file(self.parts().0, name)? {
            Some(original) => self.add_edition(name, &original, content),
            None => self.write_once(name, content).map(drop),
        }
    }

    fn add_edition(&self, name: &str, original: &[u8], content: &[u8]) -> Result<()> {
        let target = self.parts().0;
        let editions = Editions::of(target, name, original);
        if !editions.have_begun()? {
            target.put_flag(&editions.flag(), Vec::new()).map_err(BackupError::Target)?;
        }

        let number = editions.latest()?.map_or(0, |latest| latest.saturating_add(1));
        self.write_once(&editions.path(number), content).map(drop)
    }

    /// Deletes superseded editions of a file, as far as the target permits.
    pub(crate) fn trim_editions(&self, name: &str) -> Result<()> {
        let (target, key) = self.parts();

        // The listing comes first, so that it has no editions of a later file than the one that is read.
        let listed = target.entries(&format!("{name}{SUFFIX}")).map_err(BackupError::Target)?;
        let Some(original) = read_file(target, name)? else { return Ok(()) };
        let current = Editions::of(target, name, &original).dir;

        // Only intact content supersedes anything.
        key.open(name, original)?;
        self.read_mutable(name)?;

        for (hash, _) in listed.iter().filter(|(_, length)| length.is_none()) {
            let dir = format!("{name}{SUFFIX}/{hash}");
            let pages_kept = if dir == current { PAGES_KEPT } else { 0 };
            Editions { target, dir }.trim(pages_kept)?;
        }
        Ok(())
    }
}
