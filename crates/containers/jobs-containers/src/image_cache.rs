//! A node's cache of unpacked images.

use crate::layer_store::{LayerStore, PARTIAL_PREFIX, create_root, remove_partial};
use crate::rootfs::ROOT;
use crate::unpack::{self, BYTES_MAX, Target};
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex as Lock, PoisonError};
use std::time::SystemTime;
use synod_disk::{CacheEntry, EvictableCache};
use synod_jobs_images::Registry;
use synod_oci::{Digest, ImageConfig};
use tokio::sync::{Mutex, OwnedMutexGuard};

/// The number of unused images kept so that later tasks start immediately.
const UNUSED_MAX: usize = 10;
/// The image's configuration, in its directory.
const CONFIG_FILE: &str = "config.json";

/// An unpacked image, which is not evicted while a reference exists.
#[derive(Debug)]
pub struct Image {
    /// Its directory in the cache.
    pub dir: PathBuf,
    /// The image configuration.
    pub config: ImageConfig,
}

/// A cache slot. The lock is held while the image is unpacked.
type Slot = Arc<Mutex<Option<Arc<Image>>>>;

/// A cache of unpacked images.
pub struct ImageCache {
    dir: PathBuf,
    unpacked: Arc<UnpackedImages>,
    /// Whether images share layers. Otherwise each image is one tree.
    shares_layers: bool,
}

/// The images in a directory. Unused ones are evicted when the disk is nearly full.
struct UnpackedImages {
    dir: PathBuf,
    slots: Lock<BTreeMap<Digest, Slot>>,
    layers: LayerStore,
}

impl ImageCache {
    /// Opens the cache directory, and removes incomplete images.
    pub fn open(dir: &Path) -> io::Result<ImageCache> {
        // Mode 0700 keeps other host users away from the images' setuid programs.
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        remove_partial(dir)?;
        let slots = Lock::default();
        let layers = LayerStore::open(dir)?;
        let shares_layers = layers.supports_overlays();
        let unpacked = Arc::new(UnpackedImages { dir: dir.to_owned(), slots, layers });
        synod_disk::register(&unpacked);
        Ok(ImageCache { dir: dir.to_owned(), unpacked, shares_layers })
    }

    /// Returns an image, pulling it if it is not cached. Concurrent callers share one pull.
    pub async fn get(
        self: &Arc<Self>,
        digest: &Digest,
        registry: impl Future<Output = Result<Registry, String>> + Send + 'static,
    ) -> Result<Arc<Image>, String> {
        let images = self.clone();
        let digest = digest.clone();
        // The pull continues if the caller is cancelled, so the next task finds the image.
        let pulled = synod_task::spawn(async move {
            let mut slot = images.unpacked.slot(&digest).lock_owned().await;
            if let Some(image) = &*slot {
                return Ok(image.clone());
            }
            let registry = match images.load(&digest) {
                Ok(image) => return Ok(slot.insert(Arc::new(image)).clone()),
                Err(_) => registry.await?,
            };
            let pulling = synod_task::spawn_blocking(move || {
                let image = Arc::new(images.pull(&registry, &digest).map_err(|e| e.to_string())?);
                *slot = Some(image.clone());
                drop(slot);
                images.evict_unused();
                Ok(image)
            });
            pulling.await.map_err(|e| e.to_string())?
        });
        pulled.await.map_err(|e| e.to_string())?
    }

    fn load(&self, digest: &Digest) -> io::Result<Image> {
        let dir = self.dir.join(digest.hex());
        let config =
            ImageConfig::parse(&fs::read(dir.join(CONFIG_FILE))?).map_err(io::Error::other)?;
        // The modification time records the last use.
        fs::File::open(&dir)?.set_modified(SystemTime::now())?;
        Ok(Image { dir, config })
    }

    fn pull(&self, registry: &Registry, digest: &Digest) -> io::Result<Image> {
        let partial = self.dir.join(format!("{PARTIAL_PREFIX}{}", digest.hex()));
        let pulled = self.unpack(registry, digest, &partial);
        if pulled.is_err() {
            let _ = fs::remove_dir_all(&partial);
            let _ = self.unpacked.layers.remove_unused();
        }
        pulled?;
        self.unpacked.layers.rename_image(&partial, &self.dir.join(digest.hex()))?;
        self.load(digest)
    }

    fn unpack(&self, registry: &Registry, digest: &Digest, dir: &Path) -> io::Result<()> {
        let (config, layers) = registry.manifest(digest)?;
        fs::create_dir_all(dir)?;
        fs::write(dir.join(CONFIG_FILE), config)?;
        if self.shares_layers && !layers.is_empty() {
            self.unpacked.layers.add(dir, &layers, |layer| registry.layer(layer))?;
        } else {
            let root = dir.join(ROOT);
            let mut budget = BYTES_MAX;
            create_root(&root)?;
            for layer in &layers {
                unpack::apply_layer(Target::dir(&root), layer, registry.layer(layer), &mut budget)?;
            }
        }
        // After a power loss, the image must be complete or absent.
        Ok(rustix::fs::syncfs(fs::File::open(dir)?)?)
    }

    /// Evicts the least recently used images beyond `UNUSED_MAX`.
    fn evict_unused(&self) {
        let mut unused = self.unpacked.entries();
        unused.sort_by_key(|entry| std::cmp::Reverse(entry.last_used));
        for CacheEntry { path: dir, .. } in unused.into_iter().skip(UNUSED_MAX) {
            if let Err(e) = self.unpacked.evict(&dir) {
                let file = dir.display();
                tracing::warn!(%file, error = %e, "cannot remove an unused image");
            }
        }
    }
}

impl UnpackedImages {
    fn slot(&self, digest: &Digest) -> Slot {
        let mut slots = self.slots.lock().unwrap_or_else(PoisonError::into_inner);

        // Each release brings a new digest. A slot's lock has a reference, so none in use is dropped.
        slots.retain(|_, slot| Arc::get_mut(slot).is_none_or(|own| own.get_mut().is_some()));
        slots.entry(digest.clone()).or_default().clone()
    }

    /// Locks the slot of the image in this directory, if no task is using or unpacking the image.
    fn lock_unused(&self, dir: &Path) -> Option<OwnedMutexGuard<Option<Arc<Image>>>> {
        let digest = format!("sha256:{}", dir.file_name()?.to_str()?).parse().ok()?;
        let slot = self.slot(&digest).try_lock_owned().ok()?;
        slot.as_ref().is_none_or(|image| Arc::strong_count(image) == 1).then_some(slot)
    }
}

/// Returns whether a container runs on the image with this digest. A container started by an
/// earlier agent holds no slot until the new agent adopts it.
fn is_mounted(processes: &Path, hex: &str) -> io::Result<bool> {
    use rustix::io::Errno;
    /// The entry is no process, or the process has ended, or this user cannot have started it.
    const NO_CONTAINER: [Errno; 6] =
        [Errno::NOENT, Errno::NOTDIR, Errno::SRCH, Errno::INVAL, Errno::ACCESS, Errno::PERM];
    for process in fs::read_dir(processes)? {
        match fs::read(process?.path().join("mountinfo")) {
            Ok(mounts) if String::from_utf8_lossy(&mounts).contains(hex) => return Ok(true),
            Err(e) if Errno::from_io_error(&e).is_none_or(|code| !NO_CONTAINER.contains(&code)) => {
                return Err(e);
            }
            _ => {}
        }
    }
    Ok(false)
}

impl EvictableCache for UnpackedImages {
    fn dir(&self) -> &Path {
        &self.dir
    }

    fn entries(&self) -> Vec<CacheEntry> {
        let dirs = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let unused = dirs.filter(|dir| self.lock_unused(&dir.path()).is_some());
        let entry = |dir: fs::DirEntry| {
            let last_used = dir.metadata().ok()?.modified().ok()?;
            Some(CacheEntry { path: dir.path(), last_used, unique_bytes: None })
        };
        unused.filter_map(entry).collect()
    }

    fn evict(&self, entry: &Path) -> io::Result<bool> {
        let Some(mut slot) = self.lock_unused(entry) else { return Ok(false) };
        let name = entry.file_name().unwrap_or_default().to_string_lossy();
        if slot.take().is_none() && is_mounted(Path::new("/proc"), &name)? {
            return Ok(false);
        }
        let trash = self.dir.join(format!("{PARTIAL_PREFIX}{name}"));
        self.layers.rename_image(entry, &trash)?;
        // The image must not come back after a power loss, without its layers.
        fs::File::open(&self.dir)?.sync_all()?;
        fs::remove_dir_all(&trash)?;
        self.layers.remove_unused().map(|()| true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn cleanup_keeps_active_and_recently_used_images() {
        let dir = tempfile::tempdir().unwrap();
        let digest = |number: u8| Digest::from_sha256(&[number; 32]);
        let image_dir = |number: u8| dir.path().join(digest(number).hex());
        let count = UNUSED_MAX as u8 + 3;
        for number in 0..count {
            fs::create_dir_all(image_dir(number).join(ROOT)).unwrap();
            fs::write(image_dir(number).join(CONFIG_FILE), "{}").unwrap();
            let used =
                SystemTime::now() - std::time::Duration::from_secs(1_000 - u64::from(number));
            fs::File::open(image_dir(number)).and_then(|file| file.set_modified(used)).unwrap();
        }
        fs::create_dir_all(dir.path().join(format!("{PARTIAL_PREFIX}x"))).unwrap();
        let images = Arc::new(ImageCache::open(dir.path()).unwrap());
        let no_registry =
            || async { Err::<Registry, _>("nobody is asked for what is here".to_owned()) };
        let cached_image =
            images.get(&digest(0), no_registry()).await.expect("the image is cached");
        drop(images.get(&digest(1), no_registry()).await.expect("the image is cached"));
        assert!(
            images
                .get(&digest(99), no_registry())
                .await
                .is_err_and(|error| error.contains("nobody"))
        );
        images.evict_unused();
        let budget: Vec<u8> = (0..count).filter(|number| image_dir(*number).exists()).collect();
        // The first image is in use and the second was just used, so the oldest of the rest were
        // evicted.
        assert_eq!(
            budget,
            (0..count).filter(|number| ![2, 3].contains(number)).collect::<Vec<_>>()
        );
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), budget.len() + 1, "and the layers");
        drop(cached_image);
    }

    #[test]
    fn slot_lasts_only_while_it_is_locked_or_has_an_image() {
        let dir = tempfile::tempdir().unwrap();
        let images = ImageCache::open(dir.path()).unwrap();
        let digest = |number: u8| Digest::from_sha256(&[number; 32]);
        let slot = |number: u8| images.unpacked.slot(&digest(number));

        let image = Image { dir: dir.path().into(), config: ImageConfig::parse(b"{}").unwrap() };
        *slot(0).try_lock_owned().unwrap() = Some(Arc::new(image));
        let _pulling = slot(1).try_lock_owned().unwrap();
        for number in 2..=9 {
            drop(slot(number));
        }

        let kept = Vec::from_iter(images.unpacked.slots.lock().unwrap().keys().cloned());
        assert_eq!(kept, [0, 1, 9].map(digest));
    }

    #[test]
    fn unreadable_mounts_do_not_prove_an_image_unused() {
        let processes = tempfile::tempdir().unwrap();
        fs::create_dir(processes.path().join("7")).unwrap();
        assert!(!is_mounted(processes.path(), "ab").unwrap());
        fs::create_dir(processes.path().join("7/mountinfo")).unwrap();
        assert!(is_mounted(processes.path(), "ab").is_err());
    }
}
