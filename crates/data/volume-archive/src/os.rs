//! The calls that differ between Linux and macOS. A *handle* refers to a file, but may not allow reading.
//!
//! On macOS, handles are opened again by their paths, which another program could swap meanwhile. Only
//! the client runs there, on its user's own directories.

use rustix::fs::{self, FileType, Mode, OFlags, RawMode};
use rustix::io::Result;
use std::ffi::CString;
use std::fs::File;
use std::path::PathBuf;

#[cfg(target_os = "linux")]
pub use linux::*;
#[cfg(target_os = "macos")]
pub use macos::*;

/// Returns the type in a stream's mode, which is wider than that of macOS.
pub fn file_type(mode: u32) -> FileType {
    FileType::from_raw_mode(mode as RawMode)
}

pub fn permissions(mode: u32) -> Mode {
    Mode::from_raw_mode(mode as RawMode)
}

/// Returns a stream's mode.
#[allow(clippy::useless_conversion, reason = "modes have 16 bits on macOS")]
pub fn mode_of(kind: FileType, permissions: u32) -> u32 {
    u32::from(kind.as_raw_mode()) | permissions
}

/// Encodes a device's numbers as Linux does, because a stream is for Linux wherever it is made.
pub fn makedev(major: u32, minor: u32) -> u64 {
    let major = u64::from(major);
    let minor = u64::from(minor);
    (major & !0xfff) << 32 | (major & 0xfff) << 8 | (minor & !0xff) << 12 | minor & 0xff
}

pub fn major(device: u64) -> u32 {
    (device >> 32) as u32 & !0xfff | (device >> 8) as u32 & 0xfff
}

pub fn minor(device: u64) -> u32 {
    (device >> 12) as u32 & !0xff | device as u32 & 0xff
}

#[cfg(target_os = "linux")]
mod linux {
    use super::*;
    use std::os::fd::AsRawFd;

    /// Opening a device for reading could have effects.
    pub const HANDLE: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);
    pub const UNNAMED: Option<OFlags> = Some(OFlags::TMPFILE);
    pub const DESCRIPTORS: &str = "/proc/self/fd";

    /// Returns a handle of an entry, even of a link. On macOS, a socket has none.
    pub fn open_entry(dir: &File, name: &[u8]) -> Result<Option<File>> {
        Ok(Some(fs::openat(dir, name, HANDLE | OFlags::NOFOLLOW, Mode::empty())?.into()))
    }

    /// Returns a path to the file that a handle refers to, even if its name now leads elsewhere.
    pub fn path_of(handle: &File) -> Result<PathBuf> {
        Ok(format!("{DESCRIPTORS}/{}", handle.as_raw_fd()).into())
    }

    /// Opens a handle's file for reading. `descriptors` is the directory [`DESCRIPTORS`].
    pub fn reopen(descriptors: &File, handle: &File) -> Result<File> {
        let number = handle.as_raw_fd().to_string();
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        Ok(fs::openat(descriptors, number, flags, Mode::empty())?.into())
    }

    pub fn link_target(handle: &File) -> Result<CString> {
        fs::readlinkat(handle, "", Vec::new())
    }

    /// Creates a FIFO or a device.
    pub fn create_node(
        dir: &File,
        name: &[u8],
        kind: FileType,
        device: u64,
    ) -> std::io::Result<()> {
        Ok(fs::mknodat(dir, name, kind, Mode::empty(), device)?)
    }

    pub fn sync_file_system(dir: &File) -> Result<()> {
        fs::syncfs(dir)
    }
}

#[cfg(target_os = "macos")]
mod macos {
    use super::*;
    use std::ffi::OsString;
    use std::os::unix::ffi::OsStringExt;

    /// Opening a FIFO must not wait for a writer.
    pub const HANDLE: OFlags = OFlags::NONBLOCK.union(OFlags::NOCTTY).union(OFlags::CLOEXEC);
    pub const UNNAMED: Option<OFlags> = None;
    pub const DESCRIPTORS: &str = "/dev/fd";
    /// `O_SYMLINK`, which opens a link instead of its target.
    const SYMLINK: OFlags = OFlags::from_bits_retain(0x20_0000);

    pub fn open_entry(dir: &File, name: &[u8]) -> Result<Option<File>> {
        let mode = fs::statat(dir, name, fs::AtFlags::SYMLINK_NOFOLLOW)?.st_mode;
        if FileType::from_raw_mode(mode) == FileType::Socket {
            return Ok(None);
        }
        Ok(Some(fs::openat(dir, name, HANDLE | SYMLINK, Mode::empty())?.into()))
    }

    pub fn path_of(handle: &File) -> Result<PathBuf> {
        Ok(OsString::from_vec(fs::getpath(handle)?.into_bytes()).into())
    }

    pub fn reopen(_descriptors: &File, handle: &File) -> Result<File> {
        Ok(fs::open(path_of(handle)?, OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?.into())
    }

    pub fn link_target(handle: &File) -> Result<CString> {
        fs::readlink(path_of(handle)?, Vec::new())
    }

    pub fn create_node(_: &File, _: &[u8], _: FileType, _: u64) -> std::io::Result<()> {
        Err(std::io::Error::other("it is a FIFO or a device, which only Linux can extract"))
    }

    pub fn sync_file_system(dir: &File) -> Result<()> {
        fs::sync();
        fs::fcntl_fullfsync(dir).or_else(|_| fs::fsync(dir))
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn device_numbers_are_those_of_linux() {
        for (high, low) in [(1, 3), (0x1234_5678, 0x9abc_def0)] {
            let device = fs::makedev(high, low);
            assert_eq!((makedev(high, low), major(device), minor(device)), (device, high, low));
        }
    }
}
