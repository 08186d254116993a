//! Builds an image with the user's Docker or podman, and stores it in the cluster's registry.

use crate::CliResult;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use synod_cli_base::note;
use synod_compose::Build;
use synod_jobs::Registry;
use synod_jobs_placement::format_bytes;
use synod_oci::Digest;

/// The programs that can build, in order of preference.
const ENGINES: [&str; 2] = ["docker", "podman"];
const DOCKERFILES: [&str; 3] = ["Dockerfile", "dockerfile", "Containerfile"];

/// Returns the first engine that is in `PATH`.
pub(super) fn find_engine() -> Option<&'static str> {
    let path = std::env::var_os("PATH")?;
    ENGINES
        .into_iter()
        .find(|name| std::env::split_paths(&path).any(|dir| dir.join(name).is_file()))
}

/// Creates a private temporary directory.
fn scratch() -> CliResult<tempfile::TempDir> {
    let private = std::fs::Permissions::from_mode(0o700);
    let created = tempfile::Builder::new().prefix("synod-image-").permissions(private).tempdir();
    created.map_err(|e| format!("cannot create a temporary directory: {e}"))
}

/// Builds the image `name`. Uses `platform`, if given, unless the Compose file sets one.
fn build(engine: &str, name: &str, build: &Build, platform: Option<&str>) -> CliResult {
    let mut command = Command::new(engine);
    command.args(["build", "--tag", name]).args(&build.options);
    if !build.options.iter().any(|option| option.starts_with("--platform")) {
        command.args(platform.map(|platform| format!("--platform={platform}")));
    }
    command.args(build.args.iter().map(|(name, value)| format!("--build-arg={name}={value}")));
    let inline = build.dockerfile_inline.as_deref();
    let file = inline.map(|_| "-").or(build.dockerfile.as_deref());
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

/// Returns the text of a local Dockerfile. If it cannot be read, the engine reports that.
pub(super) fn read_dockerfile(build: &Build) -> Option<String> {
    let context = Some(Path::new(&build.context)).filter(|context| context.is_absolute())?;
    let path = match &build.dockerfile {
        Some(file) => context.join(file),
        None => DOCKERFILES.iter().map(|name| context.join(name)).find(|path| path.exists())?,
    };
    super::load::read_text(&path).ok().flatten()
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

/// Builds the image `name` for nodes of these architectures, uploads it as `target`, and returns its
/// digest.
pub(super) async fn run(
    engine: &str,
    registry: &Registry,
    (name, target): (&str, &str),
    settings: &Build,
    architectures: &[String],
) -> CliResult<Digest> {
    note(&format!("building {name} with {engine}"));
    // The engine may run on another machine, so this computer's architecture says nothing about its default.
    let platform = match architectures {
        [only] if only == "x86_64" => Some("linux/amd64"),
        [only] if only == "aarch64" => Some("linux/arm64"),
        _ => None,
    };
    build(engine, name, settings, platform)?;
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
    let pushed = registry.push_saved(target, &mut saved, scratch.path(), &progress).await;
    // The engine waits until the archive's padding has been read.
    let _ = std::io::copy(&mut saved, &mut std::io::sink());
    let status = child.wait().map_err(run_error)?;
    if status.success() { pushed } else { Err(format!("`{engine} save` failed ({status})")) }
}
