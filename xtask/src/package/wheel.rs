//! Builds a Python wheel with the `synod` command and the Python client.

use super::zip::Zip;
use super::{Program, SourceRevision, read};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use sha2::{Digest, Sha256};
use std::path::Path;

/// Returns the binary's wheel platform tags.
fn platforms(program: &Program) -> Vec<String> {
    let systems: &[&str] = match program.is_static {
        true => &["manylinux2014", "musllinux_1_1"],
        // A dynamic binary may need libraries specific to this system.
        false => &["linux"],
    };
    systems.iter().map(|system| format!("{system}_{}", program.arch.gnu)).collect()
}

/// Returns the wheel's file name, which encodes its platforms.
pub fn name(program: &Program, source: &SourceRevision) -> String {
    format!("synod-{}-py3-none-{}.whl", source.python_version(), platforms(program).join("."))
}

/// A zip archive with its `RECORD_BYTES` file list.
struct Wheel {
    zip: Zip,
    record: String,
}

impl Wheel {
    fn file(&mut self, path: &str, mode: u32, text: &[u8]) -> Result<(), String> {
        let hash = BASE64_URL_SAFE_NO_PAD.encode(Sha256::digest(text));
        self.record += &format!("{path},sha256={hash},{}\n", text.len());
        self.zip.file(path, mode, text)
    }

    /// Adds the sources of a Python package and its subpackages.
    fn package(&mut self, python: &Path, package: &str) -> Result<(), String> {
        let dir = python.join(package);
        let files = std::fs::read_dir(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
        let mut files: Vec<_> = files.flatten().map(|file| file.path()).collect();
        files.sort();
        for file in files {
            let name = format!("{package}/{}", file.file_name().unwrap_or_default().display());
            // Skip the bytecode left by running the client.
            if file.join("__init__.py").exists() {
                self.package(python, &name)?;
            } else if file.extension().is_some_and(|e| e == "py" || e == "typed") {
                self.file(&name, 0o644, &read(&file)?)?;
            }
        }
        Ok(())
    }
}

/// Builds the wheel. `python` is the Python package's parent directory, and `copyright` holds the
/// licence notices for the binary.
pub fn pack(
    python: &Path,
    program: &Program,
    copyright: &str,
    source: &SourceRevision,
) -> Result<Vec<u8>, String> {
    let mut wheel = Wheel { zip: Zip::new(source.time), record: String::new() };
    wheel.package(python, "synod")?;
    let dist_name = format!("synod-{}", source.python_version());
    wheel.file(&format!("{dist_name}.data/scripts/synod"), 0o755, &program.bytes)?;
    let dist_info_path = |name: &str| format!("{dist_name}.dist-info/{name}");
    wheel.file(&dist_info_path("copyright"), 0o644, copyright.as_bytes())?;
    wheel.file(&dist_info_path("METADATA"), 0o644, metadata(source).as_bytes())?;
    wheel.file(&dist_info_path("WHEEL"), 0o644, tags(program).as_bytes())?;
    let record = dist_info_path("RECORD");
    // `RECORD_BYTES` cannot contain its own hash.
    let list = format!("{}{record},,\n", wheel.record);
    wheel.zip.file(&record, 0o644, list.as_bytes())?;
    wheel.zip.finish()
}

fn metadata(source: &SourceRevision) -> String {
    format!(
        "Metadata-Version: 2.1\n\
         Name: synod\n\
         Version: {}\n\
         Summary: Coordination of distributed systems: the program, and a client for Python\n\
         License: MIT OR Apache-2.0\n\
         Classifier: Typing :: Typed\n\
         Requires-Python: >=3.9\n",
        source.python_version()
    )
}

fn tags(program: &Program) -> String {
    let tags = platforms(program).into_iter().map(|on| format!("Tag: py3-none-{on}\n"));
    let head = "Wheel-Version: 1.0\nGenerator: xtask\nRoot-Is-Purelib: false\n";
    head.to_owned() + &tags.collect::<String>()
}
