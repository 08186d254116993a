//! The limit of the pause in which a last pass runs, and the advice for a volume that nears it.

use crate::export::Effort;
use std::time::Duration;

/// The longest time for which a copy pauses a volume's writers, unless they permit more.
pub const PAUSE_MAX: Duration = Duration::from_secs(10);
/// A longer pause gets a warning, so a volume can still grow fivefold before its copy fails.
const PAUSE_WARNING: Duration = Duration::from_secs(2);
/// Visiting an entry takes about as long as reading this many bytes.
const BYTES_PER_ENTRY: u64 = 16 << 10;
/// Less work than reading this many bytes does not explain a long pause.
const NOTABLE_BYTES: u64 = 64 << 20;

impl Effort {
    /// Says why a last pass was slow, and what would shorten it.
    pub fn advice(&self) -> String {
        let Effort { entries, read_bytes, cloning, largest: (_, path) } = self;
        let cause = if *cloning > PAUSE_WARNING / 2 {
            "Its busy files were slow to clone, as fragmented files are. Move the volume to another node, \
             which writes them anew".into()
        } else if read_bytes + entries * BYTES_PER_ENTRY < NOTABLE_BYTES {
            "The node waited for its disk or for the programs to stop. Back up at a quieter time"
                .into()
        } else if *read_bytes > entries * BYTES_PER_ENTRY {
            format!(
                "The node read {} MiB of busy files, such as {path:?}. Move the volume to a node whose \
                 data directory is on XFS or btrfs, which can clone large files",
                read_bytes >> 20
            )
        } else {
            format!(
                "The node checked {entries} files for changes. Keep the volume on a worker that runs as \
                 root, on ext4 or XFS, where Linux reports the changes. If it is on one, back up at a \
                 quieter time"
            )
        };
        format!("{cause}, or give the service a dump command (SYNOD_BACKUP_DUMP)")
    }

    /// Returns a warning if the pause for this last pass was near the limit.
    pub fn warning(&self, pause: Duration, limit: Duration) -> Option<String> {
        // The part that a service has asked for is no news, until half of it is used.
        (pause > PAUSE_WARNING + limit.saturating_sub(PAUSE_MAX) / 2).then(|| {
            format!(
                "its programs were paused for {:.1} s, and its backup will fail at {} s. {}",
                pause.as_secs_f64(),
                limit.as_secs(),
                self.advice()
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_pause_gets_the_remedy_for_its_cause() {
        let warning = |entries, read_bytes, seconds| {
            let effort = Effort {
                entries,
                read_bytes,
                largest: (read_bytes, "db".into()),
                ..Effort::default()
            };
            effort.warning(Duration::from_secs(seconds), PAUSE_MAX).unwrap_or_default()
        };
        assert_eq!(warning(300_000, 1 << 30, 1), "");
        assert!(warning(9, 4 << 30, 3).contains("4096 MiB of busy files, such as \"db\""));
        assert!(warning(300_000, 1 << 20, 3).contains("checked 300000 files"));
        assert!(warning(9, 1 << 20, 3).contains("quieter time"));
        assert!(
            Effort { cloning: PAUSE_WARNING, ..Effort::default() }.advice().contains("fragmented")
        );
    }
}
