//! Builds the binary for packages. It is static, so it runs on any Linux and in an empty image. It
//! is stripped, with debug info in a separate file.

use super::{Arch, output_dir};
use crate::{clear_cargo_env, run};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Builds and strips the binary, and returns its path.
pub fn build(root: &Path, arch: Arch) -> Result<PathBuf, String> {
    strip(root, &compile(root, arch, &[])?, arch, arch.binary_path(root))
}

/// Like [`build`], but leaves the servers out.
pub fn build_client(root: &Path, arch: Arch) -> Result<PathBuf, String> {
    let stripped = output_dir(root)?.join(format!("synod-client-linux-{}", arch.name));
    strip(root, &compile(root, arch, &["--no-default-features"])?, arch, stripped)
}

/// Builds the binary, and returns its path in Cargo's target directory.
fn compile(root: &Path, arch: Arch, features: &[&str]) -> Result<PathBuf, String> {
    ensure_target(root, arch)?;
    check_glibc(arch)?;
    let cargo_home = std::env::var_os("CARGO_HOME").map(PathBuf::from).or_else(|| {
        let home = std::env::var_os("HOME")?;
        Some(Path::new(&home).join(".cargo"))
    });
    let registry = cargo_home.unwrap_or_default().join("registry/src");
    // Remap local paths to make the build reproducible.
    let mut flags = vec![
        "-C".to_owned(),
        "target-feature=+crt-static".to_owned(),
        // Folding identical functions saves several megabytes. Packing relocations would too, but
        // the binary then crashes at its start if it was linked with a glibc before 2.36.
        "-Clink-arg=-Wl,--icf=all".to_owned(),
        // A static binary cannot look up libc's `getrandom`, and an empty image has no random
        // device to fall back on.
        "--cfg=getrandom_backend=\"linux_getrandom\"".to_owned(),
        format!("--remap-path-prefix={}=synod", root.display()),
        format!("--remap-path-prefix={}=crates", registry.display()),
    ];
    let args = ["build", "--profile", "dist", "--locked", "-p", "synod", "--bin", "synod"];
    let args = [&args, features].concat();
    eprintln!("+ cargo {} --target {}  (the first time takes long)", args.join(" "), arch.target);
    let mut cargo = Command::new("cargo");
    clear_cargo_env(&mut cargo);
    if !arch.is_host() {
        let name = arch.target.replace('-', "_").to_uppercase();
        cargo.env(format!("CARGO_TARGET_{name}_LINKER"), arch.tool("gcc"));
        // Rust's bundled linker supports all targets.
        let dir = linker_dir(root)?;
        flags.push(format!("-Clink-arg=-B{}", dir.display()));
        flags.push("-Clink-arg=-fuse-ld=lld".to_owned());
    }
    let status = cargo
        .args(args)
        .args(["--target", arch.target])
        .env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"))
        .current_dir(root)
        .status()
        .map_err(|e| format!("cannot run cargo: {e}"))?;
    if !status.success() {
        return Err(format!("synod does not build for {}", arch.target));
    }
    Ok(target_dir(root)?.join(arch.target).join("dist/synod"))
}

/// Refuses a glibc that needs NSS modules even for `/etc/hosts` and DNS.
fn check_glibc(arch: Arch) -> Result<(), String> {
    const MINOR_MIN: u32 = 34;

    let gcc = arch.tool("gcc");
    let output = Command::new(&gcc)
        .args(["-E", "-dM", "-include", "features.h", "-xc", "/dev/null"])
        .output();
    let output = output.map_err(|e| format!("cannot run {gcc}: {e}"))?;
    let macros = String::from_utf8_lossy(&output.stdout);
    let minor = macros.lines().find_map(|line| line.strip_prefix("#define __GLIBC_MINOR__ "));

    match minor.and_then(|minor| minor.parse::<u32>().ok()) {
        Some(MINOR_MIN..) => Ok(()),
        _ => Err(format!("a static binary needs a {gcc} with glibc 2.{MINOR_MIN} or later")),
    }
}

/// Returns the directory of the toolchain's bundled linker.
fn linker_dir(root: &Path) -> Result<PathBuf, String> {
    let out = Command::new("rustc").args(["--print", "target-libdir"]).current_dir(root).output();
    let out = out.map_err(|e| format!("cannot run rustc: {e}"))?;
    let dir = Path::new(String::from_utf8_lossy(&out.stdout).trim()).join("../bin/gcc-ld");
    match dir.join("ld.lld").exists() {
        true => Ok(dir),
        false => Err(format!("{} is missing: install Rust by rustup", dir.display())),
    }
}

/// Returns Cargo's target directory.
pub fn target_dir(root: &Path) -> Result<PathBuf, String> {
    let out = Command::new("cargo")
        .args(["metadata", "--format-version", "1", "--no-deps", "--locked"])
        .current_dir(root)
        .output()
        .map_err(|e| format!("cannot run cargo metadata: {e}"))?;
    let meta: serde_json::Value =
        serde_json::from_slice(&out.stdout).map_err(|e| format!("cargo metadata: {e}"))?;
    Ok(meta["target_directory"].as_str().ok_or("cargo metadata names no target folder")?.into())
}

/// When cross-compiling, checks for the C compiler and installs the Rust target.
pub fn ensure_target(root: &Path, arch: Arch) -> Result<(), String> {
    if arch.is_host() {
        return Ok(());
    }
    let gcc = arch.tool("gcc");
    if Command::new(&gcc).arg("--version").output().is_err() {
        return Err(format!("{gcc} is missing: install a cross compiler (Debian: gcc-{})", {
            arch.gnu.replace('_', "-")
        }));
    }
    run(root, "rustup", &["target", "add", arch.target])
}

fn strip(root: &Path, built: &Path, arch: Arch, stripped: PathBuf) -> Result<PathBuf, String> {
    let dir = output_dir(root)?;
    let debug = stripped.with_extension("debug");
    let path = |p: &Path| p.display().to_string();
    let objcopy = arch.tool("objcopy");
    run(&dir, &objcopy, &["--only-keep-debug", &path(built), &path(&debug)])?;
    let link = format!("--add-gnu-debuglink={}", path(&debug));
    run(&dir, &objcopy, &["--strip-all", &link, &path(built), &path(&stripped)])?;
    Ok(stripped)
}

/// Returns whether a binary is statically linked. Fails if it is not an ELF file for `arch`.
pub fn is_static(program: &[u8], arch: Arch) -> Result<bool, String> {
    let number = |at: usize, size: usize| -> Option<usize> {
        let bytes = program.get(at..at + size)?;
        Some(bytes.iter().rev().fold(0, |n, b| n << 8 | usize::from(*b)))
    };
    let headers = || -> Option<Vec<usize>> {
        let begin = number(32, 8)?;
        let size = number(54, 2)?;
        let count = number(56, 2)?;
        (0..count).map(|i| number(begin + i * size, 4)).collect()
    };
    const ELF64_MAGIC: &[u8] = b"\x7fELF\x02\x01";
    const INTERPRETER: usize = 3;
    let Some(headers) = program.starts_with(ELF64_MAGIC).then(headers).flatten() else {
        return Err("this is no program for 64-bit Linux".into());
    };
    if number(18, 2) != Some(arch.machine) {
        return Err(format!("this program is not for {}", arch.name));
    }
    Ok(!headers.contains(&INTERPRETER))
}

#[cfg(test)]
mod tests {
    use super::is_static;
    use crate::package::ARCHS;

    #[test]
    fn detects_dynamic_linking_and_wrong_architecture() {
        let test_binary = std::env::current_exe().expect("this test");
        let test_binary = std::fs::read(test_binary).unwrap();
        let here = ARCHS.into_iter().find(|a| a.is_host()).expect("a machine that is known");
        let other = ARCHS.into_iter().find(|a| !a.is_host()).expect("another machine");
        assert_eq!(is_static(&test_binary, here), Ok(false));
        assert!(
            is_static(&test_binary, other).expect_err("another machine's").contains(other.name)
        );
        assert!(is_static(b"#!/bin/sh\n", here).expect_err("a script").contains("no program"));
    }
}
