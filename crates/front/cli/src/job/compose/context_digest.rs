//! Identifies the files that a build reads from a directory.
//!
//! **Invariant**: the directory's place, times, owners and write permissions for others do not count, so
//! all clones of a commit have one digest.

use super::load::read_text;
use crate::CliResult;
use ring::digest::{Context, SHA256};
use std::fs;
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use synod_compose::PathPatterns;
use synod_oci::Digest;

/// The sources that select a whole directory.
pub(super) const EVERYTHING: &[&str] = &["."];
const IGNORE_FILES: [&str; 2] = [".dockerignore", ".containerignore"];
/// The permissions that the usual umasks agree on.
const MODE_MASK: u32 = 0o755;

struct Walk {
    sources: PathPatterns,
    /// Engines prefer different files, so a path is ignored only if all of them say so.
    ignores: Vec<PathPatterns>,
    sum: Context,
    has_link: bool,
}

pub(super) fn of_text(text: &str) -> Digest {
    Digest::from_sha256(ring::digest::digest(&SHA256, text.as_bytes()).as_ref())
}

/// Returns the digest of the paths that match `sources`, and that are not ignored.
pub(super) fn of_directory(
    root: &Path,
    dockerfile: Option<&Path>,
    sources: &[&str],
) -> CliResult<Digest> {
    let mut files = IGNORE_FILES.map(|name| root.join(name)).to_vec();
    if let Some(dockerfile) = dockerfile {
        files.extend(
            IGNORE_FILES.map(|ending| PathBuf::from(format!("{}{ending}", dockerfile.display()))),
        );
    }

    let mut ignores = Vec::new();
    for file in files {
        let text = read_text(&file).map_err(|e| format!("{}: {e}", file.display()))?;
        ignores.extend(text.as_deref().map(PathPatterns::from_ignore_file));
    }

    let mut walk = Walk {
        sources: PathPatterns::from_sources(sources),
        ignores,
        sum: Context::new(&SHA256),
        has_link: false,
    };
    walk.add_children(root, "")?;

    // The engine follows a source that is a link to any place in the context.
    if walk.has_link && !sources.contains(&".") {
        return of_directory(root, dockerfile, EVERYTHING);
    }
    Ok(Digest::from_sha256(walk.sum.finish().as_ref()))
}

/// Returns the commit and the tags of a `.git` directory, from which builds derive their version. Its
/// other files differ between clones.
fn describe_repository(git: &Path) -> Option<String> {
    let commit = checked_out(git)?;
    let packed = fs::read_to_string(git.join("packed-refs")).unwrap_or_default();
    let packed = Vec::from_iter(packed.lines().filter(|line| line.contains(" refs/tags/")));
    let loose = of_directory(&git.join("refs/tags"), None, EVERYTHING).ok();
    Some(serde_json::json!([commit, packed, loose]).to_string())
}

fn checked_out(git: &Path) -> Option<String> {
    let read = |name: &str| Some(fs::read_to_string(git.join(name)).ok()?.trim().to_owned());
    let head = read("HEAD")?;
    let Some(branch) = head.strip_prefix("ref: ") else { return Some(head) };

    read(branch).or_else(|| {
        let packed = read("packed-refs")?;
        packed
            .lines()
            .find_map(|line| line.strip_suffix(branch)?.strip_suffix(' '))
            .map(str::to_owned)
    })
}

impl Walk {
    fn is_ignored(&self, name: &str, rule: fn(&PathPatterns, &str) -> bool) -> bool {
        !self.ignores.is_empty() && self.ignores.iter().all(|patterns| rule(patterns, name))
    }

    fn add_children(&mut self, directory: &Path, prefix: &str) -> CliResult {
        let failed = |e: io::Error| format!("{}: {e}", directory.display());
        let entries = fs::read_dir(directory).map_err(failed)?.map(|entry| Ok(entry?.file_name()));
        let mut children = entries.collect::<io::Result<Vec<_>>>().map_err(failed)?;
        children.sort_unstable();

        for child in children {
            let name = format!("{prefix}{}", child.to_string_lossy());
            if !self.sources.may_match_below(&name)
                || self.is_ignored(&name, PathPatterns::matches_all_below)
            {
                continue;
            }

            let path = directory.join(child);
            if self.add(&path, &name).map_err(|e| format!("{}: {e}", path.display()))? {
                self.add_children(&path, &format!("{name}/"))?;
            }
        }
        Ok(())
    }

    /// Adds one entry if the build reads it. Returns whether its children have to be visited.
    fn add(&mut self, path: &Path, name: &str) -> io::Result<bool> {
        let metadata = fs::symlink_metadata(path)?;
        self.has_link |= metadata.is_symlink();
        if !self.sources.matches(name) || self.is_ignored(name, PathPatterns::matches) {
            return Ok(metadata.is_dir());
        }

        let mode = metadata.permissions().mode() & MODE_MASK;
        let commit = if path.ends_with(".git") { describe_repository(path) } else { None };
        let summary = match &commit {
            Some(commit) => format!("commit {commit}"),
            None if metadata.is_symlink() => format!("link {}", fs::read_link(path)?.display()),
            None if metadata.is_file() => format!("file {mode:o} {}", metadata.len()),
            None => format!("entry {mode:o}"),
        };
        self.sum.update(format!("{name}\0{summary}\0").as_bytes());

        if metadata.is_file() {
            let mut file = BufReader::new(fs::File::open(path)?);
            while !file.fill_buf()?.is_empty() {
                let length = file.buffer().len();
                self.sum.update(file.buffer());
                file.consume(length);
            }
        }
        Ok(metadata.is_dir() && commit.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the digest of a new checkout in which one file has other contents.
    fn digest_with(changed: &str, sources: &[&str]) -> Digest {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in [
            (".dockerignore", "logs\n!logs/keep"),
            (".git/HEAD", "ref: refs/heads/main"),
            (".git/refs/heads/main", "1"),
            ("src/main.c", "1"),
            (changed, "2"),
        ] {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        std::os::unix::fs::symlink("src", root.path().join("current")).unwrap();
        of_directory(root.path(), None, sources).unwrap()
    }

    #[test]
    fn only_what_the_build_reads_counts() {
        for (source, changed, counts) in [
            (".", "src/main.c", true),
            (".", "README", true),
            (".", "logs/today", false),
            (".", "logs/keep", true),
            (".", ".git/index", false),
            (".", ".git/refs/heads/main", true),
            (".", ".git/refs/tags/v2", true),
            ("./src/", "README", false),
            ("src/*.c", "src/new.c", true),
            ("src/*.c", "src/new.h", false),
            ("current/main.c", "src/main.c", true),
        ] {
            let before = digest_with("logs/old", &[source]);
            assert_eq!(digest_with(changed, &[source]) != before, counts, "{source}: {changed}");
        }
    }
}
