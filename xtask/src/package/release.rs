//! `cargo xtask release`: builds all release assets into one directory.

use super::{
    ARCHS, Arch, PackageKinds, Program, SourceRevision, binary, gzip, notices, output_dir, pack,
    read, sha256, write,
};
use std::fmt::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Files shipped with the image for users without a checkout.
const VERBATIM_FILES: [&str; 2] = ["deploy/compose.yaml", "deploy/kubernetes.yaml"];
const INSTALL_SCRIPT: &str = "install.sh";
/// Names the URL below which the files will be published. The compiler reads it too.
const URL_VARIABLE: &str = "SYNOD_RELEASE_URL";
/// The first bytes of a Mach-O program, for each architecture.
const MAC_HEADERS: [(&str, &[u8]); 2] =
    [("amd64", b"\xcf\xfa\xed\xfe\x07\0\0\x01"), ("arm64", b"\xcf\xfa\xed\xfe\x0c\0\0\x01")];
const NOTES: &str = "NOTES.md";
const CHECKSUMS: &str = "SHA256SUMS";
/// The `CHANGELOG.md` heading for untagged changes.
const UNRELEASED: &str = "Unreleased";

/// The parsed arguments of `release`.
#[derive(Default)]
struct ReleaseArgs<'a> {
    tag: Option<&'a str>,
    /// Architectures to build.
    archs: Vec<Arch>,
    /// Prebuilt binaries.
    programs: Vec<&'a str>,
    /// Clients for macOS, which only a Mac can link.
    mac_clients: Vec<&'a str>,
}

impl<'a> ReleaseArgs<'a> {
    fn parse(args: &[&'a str]) -> Result<ReleaseArgs<'a>, String> {
        let mut options = ReleaseArgs::default();
        for pair in args.chunks(2) {
            match pair {
                ["--tag", tag] => options.tag = Some(tag),
                ["--arch", name] => options.archs.push(Arch::named(name)?),
                ["--binary", file] => options.programs.push(file),
                ["--mac-client", file] => options.mac_clients.push(file),
                _ => return Err(format!("{}: `cargo xtask` shows what release takes", pair[0])),
            }
        }
        if options.archs.is_empty() && options.programs.is_empty() {
            options.archs = ARCHS.to_vec();
        }
        Ok(options)
    }
}

/// Builds the assets in `target/package/release`, replacing its contents.
pub fn run(root: &Path, describe: &[&str]) -> Result<(), String> {
    let options = ReleaseArgs::parse(describe)?;
    let source = SourceRevision::from_git(root)?;
    // Validate as much as possible before the builds, which take over an hour.
    options.tag.map(|tag| check_tag(tag, &source)).transpose()?;
    let changes = String::from_utf8_lossy(&read(&root.join("CHANGELOG.md"))?).into_owned();
    let changes = section(&changes, options.tag.map_or(UNRELEASED, |_| source.version))?;
    options.archs.iter().try_for_each(|arch| binary::ensure_target(root, *arch))?;
    let script = install_script(root, &std::env::var(URL_VARIABLE).unwrap_or_default())?;
    let clients = options.mac_clients.iter().map(|file| load_mac_client(root, Path::new(file)));
    let mut clients = clients.collect::<Result<Vec<_>, _>>()?;

    let mut programs = Vec::new();
    for path in &options.programs {
        programs.push(Program::load(PathBuf::from(path), None)?);
    }
    for arch in &options.archs {
        programs.push(Program::load(binary::build(root, *arch)?, Some(*arch))?);
        clients.push(build_linux_client(root, *arch)?);
    }
    for (number, program) in programs.iter().enumerate() {
        check_program(program, &programs[..number], &source)?;
    }

    let into = output_dir(root)?.join("release");
    let describe = |e: std::io::Error| format!("{}: {e}", into.display());
    if into.exists() {
        std::fs::remove_dir_all(&into).map_err(describe)?;
    }
    std::fs::create_dir(&into).map_err(describe)?;
    for program in &programs {
        let copyright = notices::collect(root, program.arch)?;
        pack(root, &into, PackageKinds::ALL, (program, &copyright), &source)?;
        write_standalone(&into, program, &copyright)?;
    }
    for Client { name, bytes, copyright } in &clients {
        write_executable(&into.join(name), bytes)?;
        write(&into.join(name).with_extension("copyright"), copyright.as_bytes())?;
    }
    write_executable(&into.join(INSTALL_SCRIPT), script.as_bytes())?;
    for file in VERBATIM_FILES.map(Path::new) {
        write(&into.join(file.file_name().unwrap_or_default()), &read(&root.join(file))?)?;
    }
    write(&into.join(NOTES), notes(&changes, &source).as_bytes())?;
    write(&into.join(CHECKSUMS), checksums(&into)?.as_bytes())
}

/// A build without the servers.
struct Client {
    name: String,
    bytes: Vec<u8>,
    copyright: String,
}

fn build_linux_client(root: &Path, arch: Arch) -> Result<Client, String> {
    let program = Program::load(binary::build_client(root, arch)?, Some(arch))?;
    program.require_static()?;
    program.run(&["--version"])?;
    let name = format!("synod-client-linux-{}", arch.name);
    Ok(Client { name, bytes: program.bytes, copyright: notices::collect(root, arch)? })
}

fn load_mac_client(root: &Path, file: &Path) -> Result<Client, String> {
    let bytes = read(file)?;
    let found = MAC_HEADERS.into_iter().find(|(_, header)| bytes.starts_with(header));
    let (arch, _) = found.ok_or_else(|| format!("{} is no program for macOS", file.display()))?;
    let target = if arch == "arm64" { "aarch64-apple-darwin" } else { "x86_64-apple-darwin" };
    let copyright = notices::collect(root, Arch { target, ..Arch::named(arch)? })?;
    Ok(Client { name: format!("synod-client-macos-{arch}"), bytes, copyright })
}

/// Returns the install script, with `url` as its default source.
fn install_script(root: &Path, url: &str) -> Result<String, String> {
    let script = read(&root.join("deploy").join(INSTALL_SCRIPT))?;
    let line = format!("published='{}'", url.replace('\'', "%27"));
    Ok(String::from_utf8_lossy(&script).replace("published=''", &line))
}

fn write_executable(path: &Path, bytes: &[u8]) -> Result<(), String> {
    write(path, bytes)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755))
        .map_err(|e| format!("{}: {e}", path.display()))
}

/// Checks that the tag matches the version and that the checkout is clean.
fn check_tag(
    tag: &str,
    SourceRevision { version, revision, .. }: &SourceRevision,
) -> Result<(), String> {
    if tag.strip_prefix('v') != Some(version) {
        return Err(format!("the tag is {tag}, and Cargo.toml has {version}: make them the same"));
    }
    if revision.ends_with("-dirty") {
        return Err("the checkout has changes that the tag lacks: commit or undo them".into());
    }
    Ok(())
}

fn check_program(
    program: &Program,
    before: &[Program],
    source: &SourceRevision,
) -> Result<(), String> {
    let path = program.path.display();
    program.require_static()?;
    if before.iter().any(|other| other.arch.name == program.arch.name) {
        return Err(format!("{path} is the second program for {}", program.arch.name));
    }
    let reported = String::from_utf8_lossy(&program.run(&["--version"])?).trim().to_owned();
    match reported == format!("synod {}", source.version) {
        true => Ok(()),
        false => Err(format!("{path} is {reported:?}, and this release is {}", source.version)),
    }
}

/// Writes the standalone binary with its licence notices and debug info.
fn write_standalone(into: &Path, program: &Program, copyright: &str) -> Result<(), String> {
    let path = into.join(format!("synod-linux-{}", program.arch.name));
    write_executable(&path, &program.bytes)?;
    write(&path.with_extension("gz"), &gzip(&program.bytes)?)?;
    write(&path.with_extension("copyright"), copyright.as_bytes())?;
    let debug = program.path.with_extension("debug");
    if debug.exists() { write(&path.with_extension("debug"), &read(&debug)?) } else { Ok(()) }
}

/// Returns the changelog section whose heading starts with `title`. A date may follow the title.
fn section(changes: &str, title: &str) -> Result<String, String> {
    let mut parts = changes.split("\n## ").skip(1).filter_map(|part| part.split_once('\n'));
    let found = parts.find(|(heading, _)| heading.split_whitespace().next() == Some(title));
    let text = found.map(|(_, text)| text.trim()).filter(|text| !text.is_empty());
    let text = text.ok_or_else(|| format!("CHANGELOG.md has nothing below `## {title}`"))?;
    Ok(text.to_owned())
}

/// Replaces repository links with plain paths, since they would break on a release page.
fn without_local_links(text: &str) -> String {
    let mut plain = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("](")
        && let Some((to, after)) = after.split_once(')')
    {
        let _ = match before.rsplit_once('[').filter(|_| !to.contains("://")) {
            Some((before, words)) => write!(plain, "{before}{words} (`{to}`)"),
            None => write!(plain, "{before}]({to})"),
        };
        rest = after;
    }
    plain + rest
}

fn notes(changes: &str, source: &SourceRevision) -> String {
    format!(
        "{}\n\n\
         ## Files\n\n\
         | file | how to use it |\n\
         |---|---|\n\
         | `synod-{}-….whl` | `pip install FILE` installs the program and the Python package |\n\
         | `{INSTALL_SCRIPT}` | `sh {INSTALL_SCRIPT}` installs `synod-client-SYSTEM-ARCH` on your Linux or macOS laptop |\n\
         | `synod-linux-ARCH` | the program: make it executable, and copy it to any Linux |\n\
         | `synod-ARCH.deb` | `dpkg -i FILE`, on Debian and Ubuntu |\n\
         | `synod-image-ARCH.tar` | `docker load -i FILE`; `compose.yaml` and `kubernetes.yaml` start it |\n\
         | `{CHECKSUMS}` | `sha256sum --check --ignore-missing {CHECKSUMS}` checks your downloads |\n\n\
         Built from commit {}.\n",
        without_local_links(changes),
        source.python_version(),
        source.revision
    )
}

/// Returns the checksums of all files in a directory, in `sha256sum` format.
fn checksums(dir: &Path) -> Result<String, String> {
    let files = std::fs::read_dir(dir).map_err(|e| format!("{}: {e}", dir.display()))?;
    let mut names: Vec<_> = files.flatten().map(|file| file.file_name()).collect();
    names.sort();
    let line = |name: &std::ffi::OsString| {
        Ok(format!("{}  {}\n", sha256(&read(&dir.join(name))?), name.display()))
    };
    names.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn install_script_knows_its_release() {
        let script = install_script(&crate::root(), "https://example.org/v1").unwrap();
        assert!(script.contains("\npublished='https://example.org/v1'\n"));
    }

    #[test]
    fn tag_requires_matching_version_changelog_and_clean_checkout() {
        let source = |revision: &str| SourceRevision {
            version: "1.2.3",
            revision: revision.into(),
            time: 0,
        };
        assert_eq!(check_tag("v1.2.3", &source("abc")), Ok(()));
        assert!(
            check_tag("v1.2.4", &source("abc"))
                .expect_err("check_tag fails")
                .contains("Cargo.toml")
        );
        assert!(check_tag("v1.2.3", &source("abc-dirty")).expect_err("dirty").contains("commit"));
        let changes = "# Changes\n\n## Unreleased\n\n## 1.2.3 (May)\n\n- new\n\n### More\n\n## 1.2\n\n- old\n";
        assert_eq!(section(changes, "1.2.3").as_deref(), Ok("- new\n\n### More"));
        assert_eq!(section(changes, "1.2").as_deref(), Ok("- old"));
        assert!(section(changes, UNRELEASED).is_err() && section(changes, "1").is_err());
    }

    #[test]
    fn release_notes_keep_only_absolute_links() {
        let text = "[a] see [jobs](docs/jobs.md#x) and [the RFC](https://example.org/1).";
        let options = "[a] see jobs (`docs/jobs.md#x`) and [the RFC](https://example.org/1).";
        assert_eq!(without_local_links(text), options);
    }

    #[test]
    fn sha256sum_accepts_the_checksums_until_a_file_changes() {
        let dir = tempfile::tempdir().unwrap();
        let put = |name: &str, text: &str| std::fs::write(dir.path().join(name), text);
        put("a", "1").and_then(|()| put("b", "2")).unwrap();
        put(CHECKSUMS, &checksums(dir.path()).unwrap()).unwrap();
        let checksums_match = || {
            let mut check = std::process::Command::new("sha256sum");
            check.args(["--check", "--strict", "--status", CHECKSUMS]).current_dir(dir.path());
            check.status().unwrap().success()
        };
        assert!(checksums_match());
        put("b", "3").unwrap();
        assert!(!checksums_match());
    }
}
