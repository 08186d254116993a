//! Valid archives, copies of volumes and Compose files.

use super::entries::applications;
use super::run_some;
use std::fs;
use std::process::Command;
use synod_volume_archive::{Exporter, Pass};

const MUTANTS: usize = 3_000;

fn tree() -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| root.path().join(name);
    fs::create_dir(path("dir")).unwrap();
    fs::write(path("dir/file"), "row").unwrap();
    fs::hard_link(path("dir/file"), path(&"long".repeat(30))).unwrap();
    // One bit turns a path below `dir` into one below this link.
    std::os::unix::fs::symlink("..", path("dip")).unwrap();
    fs::File::create(path("sparse")).unwrap().set_len(1 << 20).unwrap();
    root
}

#[test]
fn fuzz_tar_archives() {
    let root = tree();
    let archive = |format: &str| {
        let args = ["-c", "--sparse", "--sort=name", "--blocking-factor=1", format, "."];
        Command::new("tar").args(args).current_dir(root.path()).output().unwrap().stdout
    };
    run_some(MUTANTS, "tar", &["--format=gnu", "--format=pax"].map(archive), applications::tar);
}

#[test]
fn fuzz_volume_streams() {
    let root = tree();
    let mut stream = Vec::new();
    let mut exporter = Exporter::new([("data".into(), root.path().into())]);
    exporter.pass(&mut stream, &Pass::default()).unwrap();
    exporter.checkpoint(&mut stream).unwrap();
    fs::write(root.path().join("dir/file"), "two rows").unwrap();
    fs::remove_file(root.path().join("sparse")).unwrap();
    exporter.pass(&mut stream, &Pass::default()).unwrap();
    exporter.finish(&mut stream).unwrap();
    run_some(MUTANTS, "volume", &[stream], applications::volume);
}

#[test]
fn fuzz_compose_files() {
    let env = "PROVIDER_URL=http://a\nPOSTGRES_PASSWORD='a#b'\nUPLOADS_KEY=\"k\\n\"\nexport UPLOADS_SECRET=${A:-s}\n";
    let included = include_str!("../../../../../deploy/postgres.yaml");
    let seeds = [
        [include_str!("../../reference/compose.yaml"), env, ""],
        [include_str!("../../reference/failover.yaml"), env, included],
    ];
    let seeds = seeds.map(|parts| parts.join("\0").into_bytes());
    run_some(MUTANTS / 3, "compose", &seeds, applications::compose);
}
