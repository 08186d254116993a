//! The time from which the log has the samples. That is the end of the latest block, unless the clock
//! was set back to before it. A file then holds the time.

use super::BlockSet;
use std::fs::{self, File};
use std::io::{self, Write};

const FILE: &str = "floor";

impl BlockSet {
    /// Returns the time before which a replay skips samples, or `None` if there are no blocks.
    pub fn floor(&self) -> Option<i64> {
        let stored = fs::read_to_string(self.dir.join(FILE));
        match stored {
            Err(e) if e.kind() == io::ErrorKind::NotFound => self.end(),
            // Replaying too much only repeats samples.
            stored => stored.ok()?.parse().ok(),
        }
    }

    /// Stores the time for [`BlockSet::floor`].
    pub fn set_floor(&self, floor: i64) -> io::Result<()> {
        let file = self.dir.join(FILE);
        if self.end() <= Some(floor) {
            return if file.exists() { fs::remove_file(file) } else { Ok(()) };
        }

        let draft = file.with_extension("new");
        let mut output = File::create(&draft)?;
        output.write_all(floor.to_string().as_bytes())?;
        output.sync_all()?;
        fs::rename(draft, file)?;
        File::open(&self.dir)?.sync_all()
    }
}
