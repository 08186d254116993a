//! Builds an image with the user's Docker or podman, and stores it in the cluster's registry.

use super::context_digest::{EVERYTHING, of_directory, of_text};
use crate::CliResult;
use serde_json::Value;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use synod_cli_base::note;
use synod_compose::{Build, Source};
use synod_formats::format_bytes;
use synod_jobs_records::Registry;
use synod_oci::{Digest, ImageReference};
use synod_s3_client::inventory::Provenance;

/// The programs that can build, in order of preference.
const ENGINES: [&str; 2] = ["docker", "podman"];
const DOCKERFILES: [&str; 3] = ["Dockerfile", "dockerfile", "Containerfile"];

/// Returns the output of an engine's command, if that succeeds.
fn ask(engine: &str, args: &[&str]) -> Option<Vec<u8>> {
    let output = Command::new(engine).args(args).stdin(Stdio::null()).output().ok()?;
    output.status.success().then_some(output.stdout)
}

/// Returns the first engine in `PATH` that works. If none does, returns the last, whose build says why.
pub(super) fn find_engine() -> Option<&'static str> {
    let path = std::env::var_os("PATH")?;
    let mut installed = ENGINES.to_vec();
    installed.retain(|name| std::env::split_paths(&path).any(|dir| dir.join(name).is_file()));

    // Docker's client may be installed without a daemon.
    let works = |name: &&str| installed.len() == 1 || ask(name, &["info"]).is_some();
    installed.iter().copied().find(works).or(installed.last().copied())
}

/// Identifies what a base image in the engine's own store contributes to a build. Its ID would depend
/// on the kind of store.
pub(super) fn identify_base(engine: &str, name: &str, build: &Build) -> Option<Digest> {
    name.parse::<ImageReference>().ok()?;
    let output = ask(engine, &["image", "inspect", "--", name])?;
    let images: Value = serde_json::from_slice(&output).ok()?;
    let config = &images[0]["Config"];

    let mut parts = vec![images[0]["RootFS"]["Layers"].to_string()];
    for key in ["Env", "Cmd", "Entrypoint", "User", "WorkingDir", "ExposedPorts", "Volumes"] {
        let is_unset = config[key].is_null() || config[key] == "";
        parts.push(if is_unset { String::new() } else { config[key].to_string() });
    }

    // Its triggers may copy any file.
    if !config["OnBuild"][0].is_null() {
        let files =
            of_directory(Path::new(&build.context), dockerfile_path(build).as_deref(), EVERYTHING);
        parts.push(files.ok()?.to_string());
    }
    Some(of_text(&parts.join("\n")))
}

/// Passes on the secrets, SSH keys and additional contexts. No secret's value is in an argument.
fn add_mounts(command: &mut Command, build: &Build) -> CliResult {
    for (number, (id, source)) in build.secrets.iter().enumerate() {
        match source.clone()? {
            Source::File(path) => command.arg(format!("--secret=id={id},src={path}")),
            Source::Text(text) => {
                let variable = format!("BUILD_SECRET_{number}");
                command.arg(format!("--secret=id={id},env={variable}")).env(variable, text)
            }
        };
    }
    for (id, path) in &build.ssh {
        let path = path.as_ref().map(|path| format!("={path}")).unwrap_or_default();
        command.arg(format!("--ssh={id}{path}"));
    }
    command
        .args(build.contexts.iter().map(|(name, place)| format!("--build-context={name}={place}")));

    // Docker's legacy builder has none of these.
    if !(build.secrets.is_empty() && build.ssh.is_empty() && build.contexts.is_empty()) {
        command.env("DOCKER_BUILDKIT", "1");
    }
    Ok(())
}

/// Creates a private temporary directory.
pub(super) fn scratch() -> CliResult<tempfile::TempDir> {
    let private = std::fs::Permissions::from_mode(0o700);
    let created = tempfile::Builder::new().prefix("synod-image-").permissions(private).tempdir();
    created.map_err(|e| format!("cannot create a temporary directory: {e}"))
}

/// Builds the image `name`. Uses `platform`, if given, unless the Compose file sets one.
pub(super) fn run(engine: &str, name: &str, build: &Build, platform: Option<&str>) -> CliResult {
    let mut command = Command::new(engine);
    command.args(["build", "--tag", name]).args(&build.options);
    add_mounts(&mut command, build)?;

    // podman's default format drops `HEALTHCHECK`. The variable reaches a podman that is called `docker`.
    command.args((engine == "podman").then_some("--format=docker")).env("BUILDAH_FORMAT", "docker");

    if !build.options.iter().any(|option| option.starts_with("--platform")) {
        command.args(platform.map(|platform| format!("--platform={platform}")));
    }
    command.args(build.args.iter().map(|(name, value)| format!("--build-arg={name}={value}")));
    let inline = build.dockerfile_inline.as_deref();
    // Engines differ in the default that they prefer, and the build must use the file that identifies it.
    let local = dockerfile_path(build).map(|path| path.display().to_string());
    let file = inline.map(|_| "-").or(local.as_deref()).or(build.dockerfile.as_deref());
    command.args(file.map(|file| format!("--file={file}"))).arg(&build.context);
    // Standard output is for the plan, which may be JSON.
    command.stdin(Stdio::piped()).stdout(std::io::stderr());
    let run_error = |e: std::io::Error| format!("cannot run {engine}: {e}");
    let mut child = command.spawn().map_err(run_error)?;
    if let Some(mut stdin) = child.stdin.take() {
        // If the engine has already failed, its exit status is the more useful error.
        let _ = stdin.write_all(inline.unwrap_or_default().as_bytes());
    }
    let status = child.wait().map_err(run_error)?;
    if status.success() { Ok(()) } else { Err(format!("`{engine} build` failed ({status})")) }
}

/// Returns the path of a local Dockerfile.
pub(super) fn dockerfile_path(build: &Build) -> Option<PathBuf> {
    let context = Some(Path::new(&build.context)).filter(|context| context.is_absolute())?;
    match &build.dockerfile {
        _ if build.dockerfile_inline.is_some() => None,
        Some(file) => Some(context.join(file)),
        None => DOCKERFILES.iter().map(|name| context.join(name)).find(|path| path.exists()),
    }
}

/// Returns the text of a local Dockerfile. If it cannot be read, the engine reports that.
pub(super) fn read_dockerfile(build: &Build) -> Option<String> {
    super::load::read_text(&dockerfile_path(build)?).ok().flatten()
}

/// Returns whether this machine has the files to build from.
pub(super) fn has_source(build: &Build) -> bool {
    let context = Path::new(&build.context);
    let has_default = || DOCKERFILES.iter().any(|name| context.join(name).exists());
    match &build.dockerfile {
        // It is a URL.
        _ if !context.is_absolute() => true,
        _ if build.dockerfile_inline.is_some() => context.exists(),
        Some(file) => Path::new(file).exists(),
        None => has_default(),
    }
}

/// Uploads the engine's image `name` as `target`, and returns its digest.
pub(super) async fn upload(
    engine: &str,
    registry: &Registry,
    (name, target): (&str, &str),
    provenance: &Provenance,
) -> CliResult<Digest> {
    let scratch = scratch()?;
    let run_error = |e: std::io::Error| format!("cannot run {engine}: {e}");
    // Without a tag, `docker save` would write all tags of the name.
    let has_tag = name.rsplit('/').next().is_some_and(|last| last.contains(':'));
    let tagged = if has_tag { name.to_owned() } else { format!("{name}:latest") };
    let mut command = Command::new(engine);
    let mut child =
        command.args(["save", &tagged]).stdout(Stdio::piped()).spawn().map_err(run_error)?;
    let mut saved = child.stdout.take().ok_or("cannot read the container engine's output")?;
    let progress = |size| note(&format!("{name}: uploading {}", format_bytes(size)));
    let pushed =
        registry.push_saved(target, provenance, &mut saved, scratch.path(), &progress).await;
    // The engine waits until the archive's padding has been read.
    let _ = std::io::copy(&mut saved, &mut std::io::sink());
    let status = child.wait().map_err(run_error)?;
    if status.success() { pushed } else { Err(format!("`{engine} save` failed ({status})")) }
}
