//! The subset of `hadoop fs` that scripts around streaming jobs use.

use super::resolve_path;
use crate::CliResult;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

const SUPPORTED: &str =
    "-ls [-R], -cat, -text, -put, -get, -mkdir [-p], -rm [-r] [-f], -test -e|-d|-f, -du [-s]";

/// A path as typed, and the local path it resolves to.
struct FsPath {
    typed: String,
    path: PathBuf,
}

/// Runs `hadoop fs` with the arguments after `fs`.
pub fn run(args: &[String]) -> CliResult {
    let (command, rest) = args.split_first().ok_or(SUPPORTED)?;
    let is_flag = |arg: &&String| arg.starts_with('-') && arg.len() > 1;
    let flags: Vec<&str> = rest.iter().take_while(is_flag).map(String::as_str).collect();
    let has_flag = |names: &[&str]| flags.iter().any(|flag| names.contains(flag));
    let to_fs_path = |typed: &String| match resolve_path(typed)? {
        path if path.starts_with("s3://") => Err(format!(
            "{typed}: hadoop fs does not support S3 paths; use an S3 client such as `aws s3`"
        )),
        path => Ok(FsPath { typed: typed.clone(), path: PathBuf::from(path) }),
    };
    let paths: Vec<FsPath> =
        rest[flags.len()..].iter().map(to_fs_path).collect::<CliResult<_>>()?;
    if paths.is_empty() {
        return Err(format!("hadoop fs {command}: missing path"));
    }
    match &**command {
        "-ls" | "-lsr" => {
            for_each_path(&paths, true, |p| list(p, has_flag(&["-R"]) || command == "-lsr"))
        }
        "-cat" | "-text" => for_each_path(&paths, true, cat),
        "-mkdir" if has_flag(&["-p"]) => {
            for_each_path(&paths, false, |p| fs::create_dir_all(&p.path))
        }
        "-mkdir" => for_each_path(&paths, false, |p| fs::create_dir(&p.path)),
        "-rm" | "-rmr" => {
            let recursive = has_flag(&["-r", "-R"]) || command == "-rmr";
            match for_each_path(&paths, true, |p| remove(&p.path, recursive)) {
                Err(_) if has_flag(&["-f"]) && paths.iter().all(|p| !p.path.exists()) => Ok(()),
                done => done,
            }
        }
        "-put" | "-copyFromLocal" | "-get" | "-copyToLocal" => {
            let (to, from) = paths.split_last().ok_or("expected a source and a destination")?;
            if has_flag(&["-f"]) || !to.path.is_file() {
                return for_each_path(from, true, |to_fs_path| copy(&to_fs_path.path, &to.path));
            }
            Err(format!("{}: File exists", to.typed))
        }
        "-test" => {
            let path = &paths[0].path;
            let passes = (has_flag(&["-e"]) && path.exists())
                || (has_flag(&["-d"]) && path.is_dir())
                || (has_flag(&["-f"]) && path.is_file());
            if passes { Ok(()) } else { std::process::exit(1) }
        }
        "-du" => for_each_path(&paths, true, |to_fs_path| {
            let size = size(&to_fs_path.path)?;
            writeln!(io::stdout(), "{size}  {size}  {}", to_fs_path.typed)
        }),
        _ => Err(format!("hadoop fs {command} is not supported; supported commands: {SUPPORTED}")),
    }
}

/// Calls `action` for each path, expanding globs if `expand_globs` is set.
fn for_each_path(
    fs_paths: &[FsPath],
    expand_globs: bool,
    action: impl Fn(&FsPath) -> io::Result<()>,
) -> CliResult {
    for place in fs_paths {
        let mut matches = Vec::new();
        if expand_globs && !place.path.exists() {
            let pattern = place.path.to_string_lossy();
            let paths = glob::glob(&pattern).map_err(|e| format!("{}: {e}", place.typed))?;
            matches.extend(paths.flatten());
        }
        if matches.is_empty() {
            matches.push(place.path.clone());
        }
        for path in matches {
            // Keep the typed scheme and host, so that the printed path is valid input.
            let root_len = place.path.to_string_lossy().len() - strip_authority(&place.typed).len();
            let path_text = path.to_string_lossy();
            let scheme = &place.typed[..place.typed.len() - strip_authority(&place.typed).len()];
            let display_path =
                format!("{scheme}{}", path_text.get(root_len..).unwrap_or(&path_text));
            let entry = FsPath { typed: display_path, path };
            action(&entry).map_err(|e| match e.kind() {
                io::ErrorKind::NotFound => format!("`{}': No such file or directory", entry.typed),
                _ => format!("{}: {e}", entry.typed),
            })?;
        }
    }
    Ok(())
}

/// Strips the scheme and host.
pub(super) fn strip_authority(typed: &str) -> &str {
    match typed.split_once("://") {
        Some((_, rest)) => rest.find('/').map_or("", |pos| &rest[pos..]),
        None => typed,
    }
}

fn list(path: &FsPath, recursive: bool) -> io::Result<()> {
    if !fs::metadata(&path.path)?.is_dir() {
        return print_entry(path);
    }
    let mut names: Vec<_> = fs::read_dir(&path.path)?.flatten().map(|e| e.file_name()).collect();
    names.sort();
    if !recursive {
        writeln!(io::stdout(), "Found {} items", names.len())?;
    }
    for name in names {
        let display_path =
            format!("{}/{}", path.typed.trim_end_matches('/'), name.to_string_lossy());
        let inner = FsPath { typed: display_path, path: path.path.join(name) };
        print_entry(&inner)?;
        if recursive && inner.path.is_dir() {
            list(&inner, recursive)?;
        }
    }
    Ok(())
}

/// Prints a line like `-rw-r--r--   1 user group       3276 2026-01-13 14:00 /foo/bar`.
fn print_entry(path: &FsPath) -> io::Result<()> {
    let metadata = fs::metadata(&path.path)?;
    let (mode, size) =
        if metadata.is_dir() { ("drwxr-xr-x   -", 0) } else { ("-rw-r--r--   1", metadata.len()) };
    let time =
        humantime::format_rfc3339_seconds(metadata.modified()?).to_string().replace('T', " ");
    let time = time.get(..16).unwrap_or_default();
    writeln!(io::stdout(), "{mode} synod synod {size:>10} {time} {}", path.typed)
}

fn cat(path: &FsPath) -> io::Result<()> {
    io::copy(&mut fs::File::open(&path.path)?, &mut io::stdout()).map(drop)
}

fn remove(path: &Path, recursive: bool) -> io::Result<()> {
    match (path.is_dir(), recursive) {
        (true, true) => fs::remove_dir_all(path),
        (true, false) => Err(io::Error::other("Is a directory")),
        _ => fs::remove_file(path),
    }
}

/// Copies a file or directory tree to `to`, or into `to` if that is a directory.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let name = from.file_name().filter(|_| to.is_dir());
    let to = name.map_or(to.to_owned(), |name| to.join(name));
    if !from.is_dir() {
        return fs::copy(from, to).map(drop);
    }
    fs::create_dir_all(&to)?;
    for entry in fs::read_dir(from)? {
        copy(&entry?.path(), &to)?;
    }
    Ok(())
}

fn size(path: &Path) -> io::Result<u64> {
    let metadata = fs::metadata(path)?;
    if !metadata.is_dir() {
        return Ok(metadata.len());
    }
    fs::read_dir(path)?.map(|entry| size(&entry?.path())).sum()
}
