//! A wheel, which pip installs: the program as a command, and the Python client.

use super::zip::Zip;
use super::{Program, Source, read};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use sha2::{Digest, Sha256};
use std::path::Path;

/// The systems that the program runs on, as pip calls them.
fn platforms(program: &Program) -> Vec<String> {
    let systems: &[&str] = match program.is_static {
        true => &["manylinux2014", "musllinux_1_1"],
        // It may need libraries that only a system like this one has.
        false => &["linux"],
    };
    systems.iter().map(|system| format!("{system}_{}", program.arch.gnu)).collect()
}

/// The file's name, from which pip reads what it is for.
pub fn name(program: &Program, source: &Source) -> String {
    format!("synod-{}-py3-none-{}.whl", source.version, platforms(program).join("."))
}

/// An archive, and the list of its files that goes into it.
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

    /// The sources of a package in this folder, and those of the packages in it.
    fn package(&mut self, python: &Path, package: &str) -> Result<(), String> {
        let folder = python.join(package);
        let files = std::fs::read_dir(&folder).map_err(|e| format!("{}: {e}", folder.display()))?;
        let mut files: Vec<_> = files.flatten().map(|file| file.path()).collect();
        files.sort();
        for file in files {
            let name = format!("{package}/{}", file.file_name().unwrap_or_default().display());
            // Whoever has run the client has compiled files there, too.
            if file.join("__init__.py").exists() {
                self.package(python, &name)?;
            } else if file.extension().is_some_and(|e| e == "py" || e == "typed") {
                self.file(&name, 0o644, &read(&file)?)?;
            }
        }
        Ok(())
    }
}

/// The wheel's bytes. `python` is the folder above the Python package, `copyright` has the licences of
/// all that the program is made of.
pub fn pack(
    python: &Path,
    program: &Program,
    copyright: &str,
    source: &Source,
) -> Result<Vec<u8>, String> {
    let mut wheel = Wheel { zip: Zip::new(source.time), record: String::new() };
    wheel.package(python, "synod")?;
    let named = format!("synod-{}", source.version);
    wheel.file(&format!("{named}.data/scripts/synod"), 0o755, &program.bytes)?;
    let about = |name: &str| format!("{named}.dist-info/{name}");
    wheel.file(&about("copyright"), 0o644, copyright.as_bytes())?;
    wheel.file(&about("METADATA"), 0o644, metadata(source).as_bytes())?;
    wheel.file(&about("WHEEL"), 0o644, tags(program).as_bytes())?;
    let record = about("RECORD");
    // It cannot have its own hash.
    let list = format!("{}{record},,\n", wheel.record);
    wheel.zip.file(&record, 0o644, list.as_bytes())?;
    wheel.zip.finish()
}

fn metadata(source: &Source) -> String {
    format!(
        "Metadata-Version: 2.1\n\
         Name: synod\n\
         Version: {}\n\
         Summary: Coordination of distributed systems: the program, and a client for Python\n\
         License: MIT OR Apache-2.0\n\
         Classifier: Typing :: Typed\n\
         Requires-Python: >=3.9\n",
        source.version
    )
}

fn tags(program: &Program) -> String {
    let tags = platforms(program).into_iter().map(|on| format!("Tag: py3-none-{on}\n"));
    let head = "Wheel-Version: 1.0\nGenerator: xtask\nRoot-Is-Purelib: false\n";
    head.to_owned() + &tags.collect::<String>()
}
