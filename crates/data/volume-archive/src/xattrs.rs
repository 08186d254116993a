//! Extended attributes, which include ACLs and capabilities. A file may have been opened with
//! `O_PATH`, but must not be a symbolic link.

use crate::extract::if_permitted;
use crate::format::{XATTRS_MAX, is_portable_xattr};
use crate::os::path_of;
use rustix::buffer::spare_capacity;
use rustix::fs::{self, XattrFlags};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::path::Path;

/// Linux's limit on a value, and on the list of names.
const BYTES_MAX: usize = 64 << 10;

fn names(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    // rustix caps the result at the buffer's length, so an empty buffer cannot ask for the size.
    let mut list = Vec::with_capacity(BYTES_MAX);
    match fs::listxattr(path, spare_capacity(&mut list)) {
        Ok(_) | Err(Errno::NOTSUP) => {}
        Err(e) => return Err(e.into()),
    }
    Ok(list
        .split(|byte| *byte == 0)
        .filter(|name| is_portable_xattr(name))
        .map(Vec::from)
        .collect())
}

pub(crate) fn read(file: &File) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let path = path_of(file)?;
    let mut found = Vec::new();
    let names = names(&path)?;
    if names.len() as u64 > XATTRS_MAX {
        return Err(io::Error::other(format!("it has more than {XATTRS_MAX} extended attributes")));
    }
    for name in names {
        let mut value = Vec::with_capacity(BYTES_MAX);
        match fs::getxattr(&path, &name[..], spare_capacity(&mut value)) {
            Ok(length) => found.push((name, value[..length].to_vec())),
            Err(Errno::NODATA) => {}
            Err(e) => return Err(e.into()),
        }
    }
    Ok(found)
}

/// Also removes those of an earlier pass, and an ACL that the file has inherited.
pub(crate) fn replace(file: &File, xattrs: &[(Vec<u8>, Vec<u8>)]) -> io::Result<()> {
    let path = path_of(file)?;
    names(&path)?.iter().try_for_each(|name| fs::removexattr(&path, &name[..]))?;
    let mut xattrs = Vec::from_iter(xattrs.iter().filter(|(name, _)| is_portable_xattr(name)));
    // An ACL can take away the permission to set the others.
    xattrs.sort_by_key(|(name, _)| name.starts_with(b"system."));
    for (name, value) in xattrs {
        if_permitted(fs::setxattr(&path, &name[..], value, XattrFlags::empty())).map_err(|e| {
            let name = String::from_utf8_lossy(name);
            let file = std::fs::read_link(&path).unwrap_or_default();
            io::Error::new(
                e.kind(),
                format!("cannot set the extended attribute {name:?} of {file:?}: {e}"),
            )
        })?;
    }
    Ok(())
}
