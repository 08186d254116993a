//! Builds the Debian package: an `ar` archive with the format version, control files and data.

use super::tar::Tar;
use super::{Program, SourceRevision, gzip, read};
use std::path::Path;

/// Files installed with the binary: the destination, and the source in `deploy`.
const FILES: [(&str, &str); 8] = [
    ("./usr/lib/systemd/system/synod.service", "synod.service"),
    ("./usr/lib/systemd/system/synod-worker.service", "synod-worker.service"),
    ("./usr/lib/systemd/system/synod-container-worker.service", "synod-container-worker.service"),
    ("./usr/lib/systemd/system/synod-proxy.service", "synod-proxy.service"),
    ("./usr/lib/systemd/system/synod-shutdown.service", "synod-shutdown.service"),
    (CONFFILES[0], "synod.toml"),
    (CONFFILES[1], "worker.env"),
    (CONFFILES[2], "proxy.env"),
];
/// Conffiles, whose local changes survive an upgrade.
const CONFFILES: [&str; 3] =
    ["./etc/synod/synod.toml", "./etc/synod/worker.env", "./etc/synod/proxy.env"];
const SCRIPTS: [&str; 3] = ["postinst", "prerm", "postrm"];

/// Install paths of the shell completion scripts.
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "./usr/share/bash-completion/completions/synod"),
    ("zsh", "./usr/share/zsh/vendor-completions/_synod"),
    ("fish", "./usr/share/fish/vendor_completions.d/synod.fish"),
];

/// Builds the package. `copyright` holds the licence notices for the binary.
pub fn pack(
    root: &Path,
    program: &Program,
    copyright: &str,
    source: &SourceRevision,
) -> Result<Vec<u8>, String> {
    let deploy = root.join("deploy");
    let mut data = Tar::new(source.time);
    data.file("./usr/bin/synod", 0o755, &program.bytes);
    data.file("./usr/share/doc/synod/copyright", 0o644, copyright.as_bytes());
    for (place, name) in FILES {
        data.file(place, 0o644, &read(&deploy.join(name))?);
    }
    add_man_pages(&mut data, root, program)?;
    for (shell, place) in COMPLETIONS {
        data.file(place, 0o644, &program.run(&["completion", shell])?);
    }
    let data = data.finish();

    let mut control = Tar::new(source.time);
    control.file("./control", 0o644, control_file(program, data.len(), source).as_bytes());
    let settings = CONFFILES.map(|place| format!("{}\n", place.trim_start_matches('.')));
    control.file("./conffiles", 0o644, settings.concat().as_bytes());
    for script in SCRIPTS {
        control.file(&format!("./{script}"), 0o755, &read(&deploy.join("debian").join(script))?);
    }
    let mut archive = b"!<arch>\n".to_vec();
    append_member(&mut archive, "debian-binary", source.time, b"2.0\n");
    append_member(&mut archive, "control.tar.gz", source.time, &gzip(&control.finish())?);
    append_member(&mut archive, "data.tar.gz", source.time, &gzip(&data)?);
    Ok(archive)
}

/// Adds the man pages, which the binary generates.
fn add_man_pages(data: &mut Tar, root: &Path, program: &Program) -> Result<(), String> {
    let dir = super::output_dir(root)?.join("manual");
    let _ = std::fs::remove_dir_all(&dir);
    program.run(&["manual", &dir.to_string_lossy()])?;
    let pages = std::fs::read_dir(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
    let mut pages: Vec<_> = pages.flatten().map(|page| page.path()).collect();
    pages.sort();
    for page in pages {
        let name = page.file_name().unwrap_or_default().to_string_lossy();
        data.file(&format!("./usr/share/man/man1/{name}"), 0o644, &read(&page)?);
    }
    Ok(())
}

fn control_file(program: &Program, bytes: usize, source: &SourceRevision) -> String {
    let arch = program.arch.name;
    let libraries = if program.is_static { "" } else { ", libc6, libgcc-s1" };
    format!(
        "Package: synod\n\
         Version: {}\n\
         Architecture: {arch}\n\
         Maintainer: The Synod project\n\
         Installed-Size: {}\n\
         Depends: passwd{libraries}\n\
         Recommends: ca-certificates\n\
         Suggests: apparmor, nftables, runc, tini\n\
         Section: net\n\
         Priority: optional\n\
         Description: coordination of distributed systems in one binary\n \
         Speaks etcd's v3 API, and has locks with fencing tokens, elections, services,\n \
         jobs, objects and monitoring. The package starts no server by itself.\n",
        // dpkg sorts a version with `~` before the release.
        source.version.replace('-', "~"),
        bytes.div_ceil(1_024),
    )
}

/// Appends a member to an `ar` archive, padded to an even length.
fn append_member(archive: &mut Vec<u8>, name: &str, time: u64, bytes: &[u8]) {
    let size = bytes.len();
    archive.extend(format!("{name:<16}{time:<12}0     0     100644  {size:<10}`\n").as_bytes());
    archive.extend(bytes);
    archive.resize(archive.len().next_multiple_of(2), b'\n');
}
