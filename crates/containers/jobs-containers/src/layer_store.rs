//! The unpacked layers that a node's images share.
//!
//! A layer is unpacked through an overlay on the layers below it, so the kernel writes its whiteouts,
//! and its paths resolve as in the whole image. The result depends on those layers, so it is stored
//! under a hash of their digests and its own, which unpacking has verified.
//!
//! **Invariants**
//! - A layer's directory is complete or absent, even after a power loss.
//! - A layer is deleted only if no image links to it. A pull writes its links first.

use crate::rootfs::{LAYERS, Stack, UPPER, WORK};
use crate::unpack::{self, BYTES_MAX, Target};
use ring::digest::{SHA256, digest};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use synod_oci::{Descriptor, Digest};

/// The prefix of directories that are being unpacked or deleted.
pub(crate) const PARTIAL_PREFIX: &str = "partial-";
/// The file in a layer's directory with the number of bytes in it and in the layers below it.
const SIZE_FILE: &str = "size";

/// The layers of the images in a directory.
pub(crate) struct LayerStore {
    images: PathBuf,
    /// Held to change or to read the images' links.
    links: Mutex<()>,
    /// A lock for each layer that a pull is unpacking or waiting for.
    unpacking: Mutex<BTreeMap<String, Weak<Mutex<()>>>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Removes what an interrupted process left in a directory.
pub(crate) fn remove_partial(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(PARTIAL_PREFIX) {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

/// Creates an image's root directory. The image's programs may run as any user.
pub(crate) fn create_root(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    fs::set_permissions(dir, Permissions::from_mode(0o755))
}

fn chain_ids(layers: &[Descriptor]) -> Vec<String> {
    let next = |chain: &mut String, layer: &Descriptor| {
        let hash = digest(&SHA256, format!("{chain} {}", layer.digest).as_bytes());
        *chain = Digest::from_sha256(hash.as_ref()).hex().to_owned();
        Some(chain.clone())
    };
    layers.iter().scan(String::new(), next).collect()
}

impl LayerStore {
    /// Opens the store, and removes incomplete and unused layers.
    pub fn open(images: &Path) -> io::Result<LayerStore> {
        let (links, unpacking) = Default::default();
        let store = LayerStore { images: images.to_owned(), links, unpacking };
        fs::create_dir_all(store.dir(""))?;
        remove_partial(&store.dir(""))?;
        store.remove_unused()?;
        Ok(store)
    }

    fn dir(&self, name: &str) -> PathBuf {
        self.images.join(LAYERS).join(name)
    }

    /// Returns whether the directory supports overlays, without which layers cannot be shared.
    pub fn supports_overlays(&self) -> bool {
        let name = format!("{PARTIAL_PREFIX}probe");
        let image = self.images.join(&name);
        let layer = self.dir(&name);
        let probe = || {
            create_root(&image.join(LAYERS).join("0"))?;
            fs::create_dir_all(&layer)?;
            let stack = Stack::of_lowest(&image, 1);
            stack.create_upper(&layer)?;
            let merged = stack.open(Some(&layer))?;
            // Opaque directories need extended attributes, which some file systems lack.
            let name = "trusted.synod";
            let flags = rustix::fs::XattrFlags::empty();
            io::Result::Ok(rustix::fs::fsetxattr(&merged.0, name, b"", flags)?)
        };
        let result = probe();
        let _ = (fs::remove_dir_all(image), fs::remove_dir_all(layer));
        if let Err(e) = &result {
            tracing::info!(error = %e, "overlayfs does not work here, so images will not share layers");
        }
        result.is_ok()
    }

    /// Links the layers into an image's directory, and unpacks those that the store lacks.
    pub fn add<R: Read>(
        &self,
        image: &Path,
        layers: &[Descriptor],
        open: impl Fn(&Descriptor) -> R,
    ) -> io::Result<()> {
        let ids = chain_ids(layers);
        fs::create_dir_all(image.join(LAYERS))?;
        for (index, id) in ids.iter().enumerate() {
            let _links = lock(&self.links);
            symlink(
                format!("../../{LAYERS}/{id}/{UPPER}"),
                image.join(LAYERS).join(index.to_string()),
            )?;
        }
        let mut size_below = 0;
        for (index, (id, layer)) in ids.iter().zip(layers).enumerate() {
            let unpacking = self.unpacking_lock(id);
            let _unpacking = lock(&unpacking);
            if !self.dir(id).try_exists()? {
                let partial = format!("{PARTIAL_PREFIX}{id}");
                let below = (index > 0).then(|| Stack::of_lowest(image, index));
                let unpacked = self.unpack(&partial, below, size_below, layer, open(layer));
                if unpacked.is_err() {
                    let _ = fs::remove_dir_all(self.dir(&partial));
                }
                unpacked?;
                fs::rename(self.dir(&partial), self.dir(id))?;
            }
            let size = fs::read_to_string(self.dir(id).join(SIZE_FILE))?;
            size_below = size.parse().map_err(io::Error::other)?;
        }
        Ok(())
    }

    fn unpacking_lock(&self, id: &str) -> Arc<Mutex<()>> {
        let mut locks = lock(&self.unpacking);
        locks.retain(|_, lock| lock.strong_count() > 0);
        let shared = locks.get(id).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(id.to_owned(), Arc::downgrade(&shared));
        shared
    }

    fn unpack(
        &self,
        name: &str,
        below: Option<Stack>,
        size_below: u64,
        layer: &Descriptor,
        source: impl Read,
    ) -> io::Result<()> {
        let dir = self.dir(name);
        fs::create_dir(&dir)?;
        let mut remaining = BYTES_MAX.saturating_sub(size_below);
        if let Some(below) = below {
            below.create_upper(&dir)?;
            let merged = below.open(Some(&dir))?;
            let target = Target { root: &merged.path(), disk: &dir };
            unpack::apply_layer(target, layer, source, &mut remaining)?;
            drop(merged);
            fs::remove_dir_all(dir.join(WORK))?;
        } else {
            create_root(&dir.join(UPPER))?;
            unpack::apply_layer(Target::dir(&dir.join(UPPER)), layer, source, &mut remaining)?;
        }
        fs::write(dir.join(SIZE_FILE), (BYTES_MAX - remaining).to_string())?;
        Ok(rustix::fs::syncfs(File::open(dir)?)?)
    }

    /// Renames an image's directory. A listing could otherwise miss it under both names.
    pub fn rename_image(&self, from: &Path, to: &Path) -> io::Result<()> {
        let _links = lock(&self.links);
        fs::rename(from, to)
    }

    /// Deletes the layers that no image links to.
    pub fn remove_unused(&self) -> io::Result<()> {
        let trash = {
            let _links = lock(&self.links);
            let used = self.linked_layers()?;
            let mut trash = Vec::new();
            for layer in fs::read_dir(self.dir(""))?.collect::<io::Result<Vec<_>>>()? {
                let name = layer.file_name();
                if !used.contains(&name) && !name.to_string_lossy().starts_with(PARTIAL_PREFIX) {
                    // Not the name for unpacking, which the next pull may need at once.
                    let unique = crate::NetworkSpec::random_key()?;
                    let dir = self.dir(&format!("{PARTIAL_PREFIX}{unique}"));
                    fs::rename(layer.path(), &dir)?;
                    trash.push(dir);
                }
            }
            trash
        };
        trash.into_iter().try_for_each(fs::remove_dir_all)
    }

    /// Returns the names of the layers of all images, complete or not.
    fn linked_layers(&self) -> io::Result<BTreeSet<OsString>> {
        // An image may have no links, or be deleted meanwhile.
        fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
            let is_gone =
                |e: &io::Error| [ErrorKind::NotFound, ErrorKind::NotADirectory].contains(&e.kind());
            result.map(Some).or_else(|e| if is_gone(&e) { Ok(None) } else { Err(e) })
        }
        let mut names = BTreeSet::new();
        for image in fs::read_dir(&self.images)? {
            for link in unless_gone(fs::read_dir(image?.path().join(LAYERS)))?.into_iter().flatten()
            {
                let target = unless_gone(link.and_then(|link| fs::read_link(link.path())))?;
                names.extend(target.and_then(|path| Some(path.parent()?.file_name()?.to_owned())));
            }
        }
        Ok(names)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::unpack::tests::{archive_of, descriptor};
    use std::cell::Cell;
    use tar::EntryType::{Directory, Link, Regular, Symlink};

    fn store(dir: &Path) -> LayerStore {
        synod_testkit::require_root("mount overlays");
        let store = LayerStore::open(dir).unwrap();
        if !store.supports_overlays() {
            synod_testkit::skip("the temporary directory does not support overlayfs");
        }
        store
    }

    /// Adds an image, and returns the number of layers that were fetched.
    fn add(store: &LayerStore, name: &str, archives: &[&[u8]]) -> io::Result<usize> {
        let layers: Vec<Descriptor> = archives.iter().map(|archive| descriptor(archive)).collect();
        let fetched = Cell::new(0);
        store.add(&store.images.join(name), &layers, |wanted| {
            fetched.set(fetched.get() + 1);
            archives[layers.iter().position(|layer| layer.digest == wanted.digest).unwrap()]
        })?;
        Ok(fetched.get())
    }

    fn read(store: &LayerStore, image: &str, path: &str) -> Option<String> {
        let merged = Stack::of_image(&store.images.join(image)).unwrap().open(None).unwrap();
        fs::read_to_string(merged.path().join(path)).ok()
    }

    #[test]
    fn upper_layer_changes_its_image_alone() {
        let dir = tempfile::Builder::new().prefix("a,b:c").tempdir().unwrap();
        let store = store(dir.path());
        let base = archive_of(&[
            ("usr/lib/a", Regular, "a"),
            ("usr/lib/b", Regular, "b"),
            ("lib", Symlink, "usr/lib"),
            ("all/x/y", Regular, "y"),
            ("again/old", Regular, "old"),
        ]);
        let upper = archive_of(&[
            ("lib/c", Regular, "c"),
            ("usr/lib/.wh.b", Regular, ""),
            ("hard", Link, "usr/lib/a"),
            ("all/x/new", Regular, "new"),
            ("all/.wh..wh..opq", Regular, ""),
            (".wh.again", Regular, ""),
            ("again", Directory, ""),
        ]);
        assert_eq!(add(&store, "old", &[&base]).unwrap(), 1);
        assert_eq!(add(&store, "new", &[&base, &upper]).unwrap(), 1);
        let paths = ["usr/lib/b", "usr/lib/c", "hard", "all/x/y", "all/x/new", "again/old"];
        let tree = |image| paths.map(|path| read(&store, image, path).unwrap_or("-".into()));
        assert_eq!(tree("old"), ["b", "-", "-", "y", "-", "old"]);
        assert_eq!(tree("new"), ["-", "c", "a", "-", "new", "-"]);
    }

    #[test]
    fn layer_is_kept_until_its_last_image_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path());
        let [base, one, two] = ["base", "1", "2"].map(|name| archive_of(&[(name, Regular, name)]));
        let count =
            || store.remove_unused().and_then(|()| fs::read_dir(store.dir(""))).unwrap().count();
        add(&store, "one", &[&base, &one]).unwrap();
        add(&store, "two", &[&base, &two]).unwrap();
        assert!(add(&store, "partial-broken", &[&base, &two[..100]]).is_err());
        assert_eq!(count(), 3);
        fs::remove_dir_all(dir.path().join("one")).unwrap();
        assert_eq!((count(), read(&store, "two", "base").as_deref()), (2, Some("base")));
        fs::remove_dir_all(dir.path().join("two")).unwrap();
        assert_eq!(count(), 1, "a pull in progress holds its layers");
        remove_partial(dir.path()).unwrap();
        assert_eq!(count(), 0);
    }

    #[test]
    fn the_most_layers_that_an_image_may_have_can_be_mounted() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path());
        let links = dir.path().join("deep").join(LAYERS);
        for number in (0..synod_jobs_images::LAYERS_MAX).map(|number| number.to_string()) {
            create_root(&links.join(&number)).unwrap();
            fs::write(links.join(&number).join("top"), &number).unwrap();
        }
        assert_eq!(read(&store, "deep", "top").as_deref(), Some("499"));
    }
}
