//! `cargo xtask package`: builds the installable packages into `target/package`.

mod binary;
mod deb;
mod image;
mod notices;
pub mod release;
mod tar;
mod wheel;
mod zip;

pub use binary::{build, target_dir};

use sha2::{Digest, Sha256};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use synod_formats::format_timestamp;

const OUTPUT_DIR: &str = "target/package";
/// Names an existing binary for benchmarks and for tests of the packages, in place of a long build.
pub const PROGRAM_ENV: &str = "SYNOD_PROGRAM";

/// A supported CPU architecture.
#[derive(Clone, Copy)]
pub struct Arch {
    /// The Docker and Debian name.
    pub name: &'static str,
    /// The Rust target triple.
    pub target: &'static str,
    /// The GNU toolchain name.
    pub gnu: &'static str,
    /// The ELF machine number.
    pub machine: usize,
}

const ARCHS: [Arch; 2] = [
    Arch { name: "amd64", target: "x86_64-unknown-linux-gnu", gnu: "x86_64", machine: 62 },
    Arch { name: "arm64", target: "aarch64-unknown-linux-gnu", gnu: "aarch64", machine: 183 },
];

impl Arch {
    fn named(name: &str) -> Result<Arch, String> {
        let known = ARCHS.into_iter().find(|arch| arch.name == name);
        known.ok_or_else(|| format!("--arch {name}: say amd64 or arm64"))
    }

    /// Returns this machine's architecture.
    pub fn host() -> Arch {
        ARCHS.into_iter().find(|arch| arch.is_host()).unwrap_or(ARCHS[0])
    }

    /// Returns the path of the stripped binary.
    pub fn binary_path(self, root: &Path) -> PathBuf {
        root.join(OUTPUT_DIR).join(format!("synod-linux-{}", self.name))
    }

    /// Returns whether this is the host architecture.
    pub fn is_host(self) -> bool {
        self.gnu == std::env::consts::ARCH
    }

    /// Returns the name of a GNU tool for this architecture.
    fn tool(self, name: &str) -> String {
        if self.is_host() { name.to_owned() } else { format!("{}-linux-gnu-{name}", self.gnu) }
    }
}

/// The source revision being packaged.
pub struct SourceRevision {
    pub version: &'static str,
    /// The commit, with a `-dirty` suffix if there are uncommitted changes.
    pub revision: String,
    /// The commit time in Unix seconds, used as every file's timestamp.
    pub time: u64,
}

impl SourceRevision {
    /// Returns the version as PEP 440 spells it. In a wheel's name, a hyphen would end it.
    fn python_version(&self) -> String {
        self.version.replace("-dev", ".dev0")
    }

    /// Reads the revision from git. `SOURCE_DATE_EPOCH` overrides the time.
    fn from_git(root: &Path) -> Result<SourceRevision, String> {
        let git = |args: &[&str]| {
            let out = Command::new("git").args(args).current_dir(root).output().ok()?;
            let text = String::from_utf8(out.stdout).ok()?;
            out.status.success().then(|| text.trim().to_owned())
        };
        let epoch_var = std::env::var("SOURCE_DATE_EPOCH").ok();
        let time =
            epoch_var.or_else(|| git(&["log", "-1", "--format=%ct"])).and_then(|t| t.parse().ok());
        Ok(SourceRevision {
            version: env!("CARGO_PKG_VERSION"),
            revision: git(&["describe", "--always", "--abbrev=40", "--exclude=*", "--dirty"])
                .unwrap_or_default(),
            time: time
                .ok_or("this is no git checkout: set SOURCE_DATE_EPOCH to a time, in seconds")?,
        })
    }

    /// Formats the time as RFC 3339.
    fn created_at(&self) -> String {
        format_timestamp(self.time * 1_000)
    }
}

fn sha256(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|b| format!("{b:02x}")).collect()
}

/// Creates and returns the output directory.
pub fn output_dir(root: &Path) -> Result<PathBuf, String> {
    let dir = root.join(OUTPUT_DIR);
    std::fs::create_dir_all(&dir).map_err(|e| format!("cannot make {}: {e}", dir.display()))?;
    Ok(dir)
}

/// The package types to build.
#[derive(Clone, Copy)]
struct PackageKinds {
    image: bool,
    deb: bool,
    wheel: bool,
}

impl PackageKinds {
    const ALL: PackageKinds = PackageKinds { image: true, deb: true, wheel: true };
    const NONE: PackageKinds = PackageKinds { image: false, deb: false, wheel: false };
}

/// The parsed arguments of `package`.
struct PackageArgs<'a> {
    kinds: PackageKinds,
    arch: Arch,
    /// A prebuilt binary.
    program: Option<&'a str>,
}

impl<'a> PackageArgs<'a> {
    fn parse(args: &[&'a str]) -> Result<PackageArgs<'a>, String> {
        let (kinds, options) = match args {
            ["image", rest @ ..] => (PackageKinds { image: true, ..PackageKinds::NONE }, rest),
            ["deb", rest @ ..] => (PackageKinds { deb: true, ..PackageKinds::NONE }, rest),
            ["wheel", rest @ ..] => (PackageKinds { wheel: true, ..PackageKinds::NONE }, rest),
            rest => (PackageKinds::ALL, rest),
        };
        let mut parsed = PackageArgs { kinds, arch: Arch::host(), program: None };
        for pair in options.chunks(2) {
            match pair {
                ["--arch", name] => parsed.arch = Arch::named(name)?,
                ["--binary", file] => parsed.program = Some(file),
                _ => return Err(format!("{}: `cargo xtask` shows what package takes", pair[0])),
            }
        }
        Ok(parsed)
    }
}

/// The binary that goes into every package.
pub struct Program {
    path: PathBuf,
    bytes: Vec<u8>,
    arch: Arch,
    /// Whether it is statically linked.
    is_static: bool,
}

impl Program {
    /// Loads a binary for `arch`, or detects the architecture if that is `None`.
    fn load(path: PathBuf, arch: Option<Arch>) -> Result<Program, String> {
        let bytes = read(&path)?;
        let matches_binary = |arch: &Arch| binary::is_static(&bytes, *arch).is_ok();
        let arch = arch.or_else(|| ARCHS.into_iter().find(matches_binary)).unwrap_or(ARCHS[0]);
        let is_static =
            binary::is_static(&bytes, arch).map_err(|e| format!("{}: {e}", path.display()))?;
        Ok(Program { path, bytes, arch, is_static })
    }

    fn require_static(&self) -> Result<(), String> {
        let reason = "this program needs shared libraries, which the image does not have";
        if self.is_static { Ok(()) } else { Err(format!("{}: {reason}", self.path.display())) }
    }

    /// Runs the binary and returns its stdout. Other architectures run under QEMU.
    fn run(&self, args: &[&str]) -> Result<Vec<u8>, String> {
        let emulator = format!("qemu-{}-static", self.arch.gnu);
        let mut command = match self.arch.is_host() {
            true => Command::new(&self.path),
            false => Command::new(&emulator),
        };
        if !self.arch.is_host() {
            command.arg(&self.path);
        }
        let out = command.args(args).output().map_err(|e| match self.arch.is_host() {
            true => format!("cannot run {}: {e}", self.path.display()),
            false => format!("cannot run {emulator}: {e} (Debian: qemu-user-static)"),
        })?;
        let describe = || format!("{args:?}: {}", String::from_utf8_lossy(&out.stderr).trim());
        if out.status.success() { Ok(out.stdout) } else { Err(describe()) }
    }
}

/// Runs `cargo xtask package`: builds the binary and the requested packages.
pub fn run(root: &Path, words: &[&str]) -> Result<(), String> {
    let options = PackageArgs::parse(words)?;
    let source = SourceRevision::from_git(root)?;
    let copyright = notices::collect(root, options.arch)?;
    let path = match options.program {
        Some(path) => PathBuf::from(path),
        None => binary::build(root, options.arch)?,
    };
    let program = Program::load(path, Some(options.arch))?;
    pack(root, &output_dir(root)?, options.kinds, (&program, &copyright), &source)
}

/// Writes the packages for a binary, with its licence notices, into a directory.
fn pack(
    root: &Path,
    into: &Path,
    kinds: PackageKinds,
    (program, copyright): (&Program, &str),
    source: &SourceRevision,
) -> Result<(), String> {
    let arch = program.arch.name;
    if kinds.image {
        program.require_static()?;
        let image = image::pack(program, &read_ca_bundle()?, copyright, source);
        write(&into.join(format!("synod-image-{arch}.tar")), &image)?;
    }
    if kinds.deb {
        let deb = deb::pack(root, program, copyright, source)?;
        write(&into.join(format!("synod-{arch}.deb")), &deb)?;
    }
    if kinds.wheel {
        let wheel = wheel::pack(&root.join("python"), program, copyright, source)?;
        write(&into.join(wheel::name(program, source)), &wheel)?;
    }
    Ok(())
}

/// Reads this machine's CA certificate bundle.
fn read_ca_bundle() -> Result<Vec<u8>, String> {
    let paths = ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];
    let existing = paths.into_iter().find(|place| Path::new(place).exists());
    read(Path::new(existing.ok_or_else(|| {
        format!("no certificates for outgoing TLS in {}: install ca-certificates", paths.join(", "))
    })?))
}

/// Compresses with `gzip`. `xz` output would be a fifth smaller, but takes ten times as long.
fn gzip(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let mut child = Command::new("gzip")
        .args(["-9", "--no-name", "--stdout"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|e| format!("cannot run gzip: {e}"))?;
    let input = child.stdin.take();
    let (written, out) = std::thread::scope(|scope| {
        // Write and read concurrently, or the pipes would deadlock.
        let writing = scope.spawn(move || input.map(|mut input| input.write_all(bytes)));
        let out = child.wait_with_output();
        (writing.join(), out)
    });
    let out = out.map_err(|e| format!("gzip: {e}"))?;
    match (written, out.status.success()) {
        (Ok(Some(Ok(()))), true) => Ok(out.stdout),
        _ => Err(format!("gzip failed: {}", out.status)),
    }
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(path).map_err(|e| format!("cannot read {}: {e}", path.display()))
}

fn write(path: &Path, bytes: &[u8]) -> Result<(), String> {
    std::fs::write(path, bytes).map_err(|e| format!("cannot write {}: {e}", path.display()))?;
    eprintln!("{} ({:.1} MB)", path.display(), bytes.len() as f64 / 1e6);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::SourceRevision;

    #[test]
    fn converts_unix_time_to_dates() {
        let source = SourceRevision { version: "1", revision: String::new(), time: 1_700_000_000 };
        assert_eq!(source.created_at(), "2023-11-14T22:13:20Z");
    }
}
