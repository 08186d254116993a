//! Collects the licences of everything linked into the binary. All require their text to be
//! distributed with it.

use super::Arch;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

const GLIBC: &str = "\
The GNU C Library (LGPL-2.1-or-later), copyright Free Software Foundation, Inc.
Its source is at https://sourceware.org/glibc/. To link Synod with another version,
run `cargo xtask package` in Synod's source on a machine that has that version.";

/// Where Debian, Fedora and Arch Linux keep glibc's licence.
const GLIBC_LICENCES: [&str; 3] = [
    "/usr/share/common-licenses/LGPL-2.1",
    "/usr/share/licenses/glibc/COPYING.LIB",
    "/usr/share/licenses/spdx/LGPL-2.1-or-later.txt",
];

/// Returns Synod's licences, then each distinct third-party text under the names of its crates.
pub fn collect(root: &Path, arch: Arch) -> Result<String, String> {
    let out = Command::new("cargo")
        .args(["metadata", "--format-version", "1", "--locked", "--filter-platform", arch.target])
        .current_dir(root)
        .output()
        .map_err(|e| format!("cannot run cargo metadata: {e}"))?;
    let meta: Value = serde_json::from_slice(&out.stdout)
        .map_err(|e| format!("cargo metadata: {e}: {}", String::from_utf8_lossy(&out.stderr)))?;
    let linked = linked_packages(&meta);
    let mut texts: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let packages = meta["packages"].as_array().into_iter().flatten();
    for package in packages.filter(|p| p["id"].as_str().is_some_and(|id| linked.contains(id))) {
        // Workspace crates have no `source`.
        if package["source"].is_null() {
            continue;
        }
        let text = |key: &str| package[key].as_str().unwrap_or_default();
        let title = format!("{} {} ({})", text("name"), text("version"), text("license"));
        let dir = Path::new(text("manifest_path")).parent().unwrap_or(Path::new("/"));
        for licence in licences(dir)? {
            texts.entry(licence).or_default().insert(title.clone());
        }
    }
    if arch.target.ends_with("-gnu") {
        texts.entry(glibc_licence()?).or_default().insert(GLIBC.to_owned());
    }
    let read_licence = |name: &str| {
        std::fs::read_to_string(root.join(name)).map_err(|e| format!("cannot read {name}: {e}"))
    };
    let mut notices = format!(
        "Synod may be used under either of these two licences.\n\n{}\n\n{}\n\n\
         The program contains the following works of others.\n",
        read_licence("LICENSE-MIT")?.trim(),
        read_licence("LICENSE-APACHE")?.trim()
    );
    for (text, titles) in texts {
        let titles: Vec<_> = titles.into_iter().collect();
        notices += &format!("\n{}\n{}\n\n{text}\n", "-".repeat(80), titles.join("\n"));
    }
    Ok(notices)
}

/// Returns the packages linked into the binary: `synod` and its transitive runtime dependencies.
fn linked_packages(meta: &Value) -> BTreeSet<&str> {
    let nodes = meta["resolve"]["nodes"].as_array().into_iter().flatten();
    let nodes: BTreeMap<&str, &Value> =
        nodes.filter_map(|node| Some((node["id"].as_str()?, node))).collect();
    let synod = meta["packages"].as_array().into_iter().flatten();
    let synod = synod.filter(|p| p["name"] == "synod").filter_map(|p| p["id"].as_str());
    let mut found = BTreeSet::new();
    let mut next = synod.collect::<Vec<_>>();
    while let Some(id) = next.pop() {
        if !found.insert(id) {
            continue;
        }
        let deps = nodes.get(id).and_then(|node| node["deps"].as_array()).into_iter().flatten();
        let runs = |dep: &&Value| {
            dep["dep_kinds"]
                .as_array()
                .is_some_and(|kinds| kinds.iter().any(|k| k["kind"].is_null()))
        };
        next.extend(deps.filter(runs).filter_map(|dep| dep["pkg"].as_str()));
    }
    found
}

/// Reads a crate's licence and notice files.
fn licences(dir: &Path) -> Result<Vec<String>, String> {
    let io_error = |e: std::io::Error| format!("{}: {e}", dir.display());
    let mut texts = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(io_error)? {
        let entry = entry.map_err(io_error)?;
        let name = entry.file_name().to_string_lossy().to_uppercase();
        let prefixes = ["LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "NOTICE", "UNLICENSE"];
        if prefixes.iter().any(|begin| name.starts_with(begin)) && entry.path().is_file() {
            let bytes = std::fs::read(entry.path()).map_err(io_error)?;
            texts.push(String::from_utf8_lossy(&bytes).replace("\r\n", "\n").trim().to_owned());
        }
    }
    Ok(texts)
}

fn glibc_licence() -> Result<String, String> {
    let text = GLIBC_LICENCES.iter().find_map(|path| std::fs::read_to_string(path).ok());
    text.ok_or_else(|| format!("cannot read glibc's licence from {}", GLIBC_LICENCES.join(" or ")))
}
