//! Stacks an image's layers with overlayfs: to run a task, to read the image, or to unpack a layer.
//!
//! An image's directory has either `layers`, with links named `0`, `1` and so on from the bottom up,
//! or the whole tree in `root`. The links' short names let 500 layers fit into the mount options.
//!
//! **Invariant**: every mount lives in a private mount namespace, so none needs cleanup.

use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A whole tree, or an overlay's mount point.
pub(crate) const ROOT: &str = "root";
/// The upper directory and work directory of an overlay.
pub(crate) const UPPER: &str = "upper";
pub(crate) const WORK: &str = "work";
/// The directory of an image's links to its layers.
pub(crate) const LAYERS: &str = "layers";
const NOT_RUNNABLE: i32 = 126;

/// An open directory, which may be in a mount that nothing else keeps alive.
pub(crate) struct OpenDir(pub File);

impl OpenDir {
    /// Returns a path that also works in child processes, until this is dropped.
    pub fn path(&self) -> PathBuf {
        format!("/proc/{}/fd/{}/.", std::process::id(), self.0.as_raw_fd()).into()
    }
}

/// The read-only trees of an image, from the bottom up.
pub(crate) struct Stack {
    image: PathBuf,
    /// The directory that `names` are relative to.
    base: PathBuf,
    names: Vec<String>,
}

impl Stack {
    /// Lists the trees of the image in this directory.
    pub fn of_image(image: &Path) -> io::Result<Stack> {
        match fs::read_dir(image.join(LAYERS)) {
            Ok(links) => Ok(Stack::of_lowest(image, links.count())),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                Ok(Stack { image: image.into(), base: image.into(), names: vec![ROOT.into()] })
            }
            Err(e) => Err(e),
        }
    }

    /// Selects an image's first `count` layers.
    pub fn of_lowest(image: &Path, count: usize) -> Stack {
        let names = (0..count).map(|number| number.to_string()).collect();
        Stack { image: image.into(), base: image.join(LAYERS), names }
    }

    fn top(&self) -> PathBuf {
        self.base.join(self.names.last().map_or("", String::as_str))
    }

    /// Creates an overlay's directories in `dir`.
    pub fn create_upper(&self, dir: &Path) -> io::Result<()> {
        let top = fs::metadata(self.top())?;
        let upper = dir.join(UPPER);
        fs::create_dir(dir.join(WORK))?;
        fs::create_dir(&upper)?;
        // The overlay's root directory takes its owner and mode from the upper directory.
        chown(&upper, Some(top.uid()), Some(top.gid()))?;
        fs::set_permissions(&upper, top.permissions())
    }

    /// Opens the merged tree. With `writable`, changes go to the upper directory there.
    pub fn open(&self, writable: Option<&Path>) -> io::Result<OpenDir> {
        if self.names.len() == 1 && writable.is_none() {
            return File::open(self.top()).map(OpenDir);
        }
        // The thread takes its namespace with it, and the descriptor keeps the mount alive.
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, || {
                let target = std::path::absolute(&self.base)?;
                self.mount(writable, &target)?;
                File::open(target).map(OpenDir)
            });
            thread?
                .join()
                .map_err(|_| io::Error::other("the thread that mounts layers panicked"))?
        })
    }

    /// Mounts the overlay in a new mount namespace of this thread, and changes its working directory.
    #[allow(unsafe_code)]
    fn mount(&self, writable: Option<&Path>, target: &Path) -> io::Result<()> {
        // SAFETY: this thread unshares only its mount namespace and working directory, and keeps its
        // file descriptor table.
        unsafe { unshare_unsafe(UnshareFlags::NEWNS | UnshareFlags::FS)? };
        mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
        // Mount options cannot hold every path, such as one with a comma.
        let writable = writable.map(File::open).transpose()?.map(OpenDir);
        std::env::set_current_dir(&self.base)?;
        let lower: Vec<&str> = self.names.iter().rev().map(String::as_str).collect();
        // With an index, the kernel would refuse a layer whose own overlay is still being unmounted.
        let mut options = format!("index=off,lowerdir={}", lower.join(":"));
        if let Some(dir) = writable.as_ref().map(OpenDir::path) {
            let dir = dir.display();
            options += &format!(",upperdir={dir}/{UPPER},workdir={dir}/{WORK}");
        }
        // The source names the image, so that the cache can see that it is in use.
        let source = self.image.file_name().unwrap_or_default();
        Ok(mount(source, target, "overlay", MountFlags::NODEV, Some(&*CString::new(options)?))?)
    }

    /// Copies the merged tree, as a fallback where a task cannot have an overlay.
    fn copy_to(&self, root: &Path) -> io::Result<()> {
        let merged = self.open(None)?;
        let mut command = Command::new("cp");
        command.args(["--archive", "--reflink=auto"]).arg(merged.path()).arg(root);
        if command.status()?.success() {
            Ok(())
        } else {
            Err(io::Error::other("cannot copy the image's files"))
        }
    }
}

/// Mounts the image with an overlay at the bundle's `root` directory, and executes the command.
/// Returns only on failure, with an exit code and a message.
pub fn exec_in_rootfs(image: &Path, bundle: &Path, command: &[String]) -> (i32, String) {
    let root = bundle.join(ROOT);
    let prepared = Stack::of_image(image)
        .and_then(|stack| stack.mount(Some(bundle), &root).or_else(|_| stack.copy_to(&root)));
    if let Err(e) = prepared {
        return (NOT_RUNNABLE, format!("cannot mount the image's files: {e}"));
    }
    let attached = crate::file_mounts::attach(bundle);
    if let Err(e) = attached.and_then(|()| crate::database_links::attach(bundle, &root)) {
        return (NOT_RUNNABLE, format!("cannot mount a file of a volume: {e}"));
    }
    // Many programs look for this file to learn that they run in a container.
    let _ = File::create_new(root.join(".dockerenv"));
    let Some((program, arguments)) = command.split_first() else {
        return (NOT_RUNNABLE, "no command specified".into());
    };
    let e = Command::new(program).args(arguments).current_dir(bundle).exec();
    (NOT_RUNNABLE, format!("cannot run {program}: {e}"))
}

/// Returns whether the container in `bundle` has written a file at or below an absolute path.
pub fn has_written(bundle: &Path, path: &str) -> bool {
    let Ok(started) = bundle.join("config.json").metadata().and_then(|file| file.modified()) else {
        return false;
    };
    let layers = [UPPER, ROOT].map(|layer| bundle.join(layer));
    layers.into_iter().any(|mut dir| {
        let is_copy = dir.ends_with(ROOT);
        // The container may have replaced any part of the path with a link to the machine's files.
        for part in Path::new(path).iter().skip(1) {
            dir.push(part);
            if !dir.symlink_metadata().is_ok_and(|entry| entry.is_dir()) {
                return false;
            }
        }
        let mut dirs = vec![dir];
        while let Some(dir) = dirs.pop() {
            let entries = std::fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
            let Ok(entries) = entries else { return true };
            for entry in entries {
                match entry.metadata() {
                    Ok(file) if file.is_dir() => dirs.push(entry.path()),
                    // A copy of the image also has the files that the container did not touch.
                    Ok(file) if is_copy && file.modified().is_ok_and(|time| time < started) => {}
                    _ => return true,
                }
            }
        }
        false
    })
}
