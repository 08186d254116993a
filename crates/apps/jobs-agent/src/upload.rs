//! Fills the working directory of a task without an image with the files that were deployed with it.

use crate::shim::LaunchSpec;
use crate::task_runner::AgentContext;
use std::io::{self, Read};
use synod_jobs_images::{Registry, verify_digest};
use synod_jobs_output::WORK_DIR;
use synod_oci::{CONTENT_BYTES_MAX, Content, Descriptor};
use synod_volume_archive::copy::{Descriptors, Destination};

pub(crate) async fn unpack(
    shared: &AgentContext,
    Content { digest, size, .. }: Content,
    spec: &LaunchSpec,
) -> Result<(), String> {
    let digest = digest.ok_or("the service's files were not uploaded")?;
    let registry = Registry::discover(&shared.client, &shared.settings.name).await?;
    let work = spec.dir.join(WORK_DIR);
    let owner = spec.run_as.as_ref().map(|u| (u.uid, u.gid));
    let unpacked = synod_task::spawn_blocking(move || -> io::Result<()> {
        let media_type = String::new();
        let mut bytes = Vec::new();
        let blob = Descriptor { media_type, digest, size, platform: None, urls: Vec::new() };
        registry.layer(&blob).take(CONTENT_BYTES_MAX).read_to_end(&mut bytes)?;
        verify_digest(&blob.digest, &bytes)?;
        std::fs::create_dir_all(&work)?;
        Destination::open(&work, "".as_ref(), owner)?.unpack(&bytes[..], &Descriptors::open()?)
    });
    let unpacked = unpacked.await.map_err(|e| e.to_string())?;
    unpacked.map_err(|e| format!("cannot unpack the uploaded files: {e}"))
}
