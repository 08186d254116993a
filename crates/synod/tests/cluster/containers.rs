//! Container images: real Docker pushes to and pulls from Synod's registry, and real runc runs
//! them.

use crate::common;
use crate::objects::{Aws, url};

use common::http::try_http;
use common::shell::{run, text, until};
use common::{Cluster, free_ports};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use synod_testkit::{require_peer, require_root};

/// Each node picks a free port.
const OBJECTS: [&str; 2] = ["--listen-s3-urls", "http://127.0.0.1:0"];

/// A Docker daemon with its own data directory and no networking. It is stopped on drop.
struct Docker {
    engine: Child,
    dir: tempfile::TempDir,
}

/// Returns the path of a package's binary under `target/peers`.
fn program(package: &str, path: &str) -> PathBuf {
    require_root("run containers");
    let peers = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/peers/deb");
    let program = peers.join(package).join(path);
    require_peer(&program);
    program.canonicalize().unwrap()
}

/// Returns a `PATH` that includes Docker's helper binaries.
fn path() -> String {
    let programs = [
        program("docker.io", "usr/sbin/dockerd"),
        program("containerd", "usr/bin/containerd"),
        program("runc", "usr/sbin/runc"),
    ];
    let dirs = programs.iter().filter_map(|program| program.parent());
    let dirs = dirs.map(|dir| dir.display().to_string());
    let inherited_path = std::env::var("PATH").unwrap_or_default();
    dirs.chain([inherited_path]).collect::<Vec<_>>().join(":")
}

impl Docker {
    fn start() -> Docker {
        let dir = tempfile::tempdir().unwrap();
        let path_of = |name: &str| dir.path().join(name).display().to_string();
        let log = std::fs::File::create(path_of("log")).unwrap();
        let engine = Command::new(program("docker.io", "usr/sbin/dockerd"))
            .args([
                "--data-root",
                &path_of("data"),
                "--exec-root",
                &path_of("exec"),
                "--pidfile",
                &path_of("pid"),
            ])
            .args([
                "--host",
                &format!("unix://{}", path_of("socket")),
                "--bridge=none",
                "--iptables=false",
            ])
            // This driver works on every file system.
            .args(["--storage-driver", "vfs"])
            .env("PATH", path())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn();
        let docker = Docker { engine: engine.expect("dockerd starts"), dir };
        until("Docker", || docker.run(&["version"], Path::new("/dev/null")).status.success());
        docker
    }

    /// Runs a Docker command with a file as stdin.
    fn run(&self, args: &[&str], input: &Path) -> Output {
        let socket = self.dir.path().join("socket");
        Command::new(program("docker.io", "usr/bin/docker"))
            .args(args)
            .env("DOCKER_HOST", format!("unix://{}", socket.display()))
            .env("DOCKER_CONFIG", self.dir.path().join("config"))
            .env("no_proxy", "*")
            .stdin(std::fs::File::open(input).unwrap())
            .output()
            .expect("docker runs")
    }

    /// Runs a Docker command and asserts that it succeeds.
    fn checked_run(&self, args: &[&str]) -> String {
        let output = self.run(args, Path::new("/dev/null"));
        assert!(output.status.success(), "{args:?}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    /// Logs in to Synod's registry with the S3 key pair, and returns the registry's address.
    fn login(&self, cluster: &Cluster) -> String {
        let keys = Aws::new(cluster).keys;
        let registry = url(cluster, 0).trim_start_matches("http://").to_owned();
        let password = self.dir.path().join("password");
        std::fs::write(&password, &keys[1].1).unwrap();
        let args = ["login", "--username", &keys[0].1, "--password-stdin", &registry];
        let output = self.run(&args, &password);
        assert!(output.status.success(), "{}", text(&output.stderr));
        registry
    }

    /// Builds a busybox image with these extra Dockerfile lines.
    fn build(&self, name: &str, lines: &str) {
        let dir = self.dir.path().join("image");
        std::fs::create_dir_all(&dir).unwrap();
        let busybox = program("busybox-static", "bin/busybox");
        std::fs::copy(busybox, dir.join("busybox")).unwrap();
        let head = "FROM scratch\nCOPY busybox /bin/busybox\nCOPY busybox /bin/sh\n";
        std::fs::write(dir.join("Dockerfile"), format!("{head}{lines}")).unwrap();
        self.checked_run(&["build", "--quiet", "--tag", name, &dir.display().to_string()]);
    }
}

impl Drop for Docker {
    fn drop(&mut self) {
        let id = self.engine.id().to_string();
        // On SIGTERM, the daemon stops its children and then exits.
        let _ = Command::new("kill").arg(&id).status();
        let _ = self.engine.wait();
    }
}

#[test]
fn docker_pushes_and_pulls_images() {
    let cluster = Cluster::with_settings(3, &OBJECTS);
    let docker = Docker::start();
    let registry = docker.login(&cluster);
    let image = format!("{registry}/team/shop:1.8");
    docker.build(&image, "ENV GREETING=hello\nCMD [\"/bin/sh\"]\n");
    let id = docker.checked_run(&["image", "inspect", "--format", "{{.Id}}", &image]);
    docker.checked_run(&["push", &image]);
    docker.checked_run(&["image", "rm", "--force", id.trim()]);
    // Every node serves the registry, and requires a login.
    let other = url(&cluster, 1).trim_start_matches("http://").to_owned();
    let refused = docker.run(&["pull", &format!("{other}/team/shop:1.8")], Path::new("/dev/null"));
    let error = text(&refused.stderr);
    assert!(!refused.status.success() && error.contains("no basic auth credentials"), "{error}");
    docker.checked_run(&["pull", &image]);
    let pulled =
        docker.checked_run(&["image", "inspect", "--format", "{{.Id}} {{.Config.Env}}", &image]);
    assert!(pulled.starts_with(id.trim()) && pulled.contains("GREETING=hello"), "{pulled}");
    // Existing layers are not uploaded again.
    let second_push = docker.checked_run(&["push", &image]);
    assert!(second_push.contains("Layer already exists"), "{second_push}");
    let listed =
        Aws::new(&cluster).s3(&url(&cluster, 2), &["ls", "s3://synod-images/tags/team/shop/"]);
    assert!(listed.contains("1.8"), "{listed}");
}

/// Starts nodes that run jobs, with runc in their `PATH`.
fn with_runc(nodes: usize) -> Cluster {
    let ports = free_ports(12);
    let first = ports.iter().min().unwrap();
    let last = ports.iter().max().unwrap();
    let offer = format!("ports={first}-{last}");
    let settings = [&OBJECTS[..], &["--jobs", "--job-offer", &offer]].concat();
    let mut cluster = Cluster::prepare(nodes, &settings);
    for node in &mut cluster.nodes {
        node.vars.push(("PATH", path().into()));
    }
    cluster.start_all();
    let endpoints = cluster.endpoints();
    until("the nodes", || {
        text(&run(&endpoints, &["job", "nodes"]).stdout).matches("arch=").count() == nodes
    });
    cluster
}

/// Lists the container directories and runc state under the nodes' data directories.
fn left(cluster: &Cluster) -> Vec<PathBuf> {
    let jobs = cluster.nodes.iter().map(|node| node.dir.join("jobs"));
    let runs = jobs.flat_map(|jobs| std::fs::read_dir(jobs).into_iter().flatten().flatten());
    let layers = runs.map(|run| run.path().join("work/container"));
    let states = cluster.nodes.iter().map(|node| node.dir.join("jobs/containers/runc"));
    let states =
        states.flat_map(|state_dir| std::fs::read_dir(state_dir).into_iter().flatten().flatten());
    layers.filter(|layer| layer.exists()).chain(states.map(|state| state.path())).collect()
}

#[test]
fn image_runs_as_service_and_is_updated() {
    let mut cluster = with_runc(3);
    let docker = Docker::start();
    let at = cluster.endpoints();
    let registry = docker.login(&cluster);
    let web = |version: &str| {
        let lines = format!(
            "COPY passwd /etc/passwd\nUSER web\nWORKDIR /srv\nENV VERSION={version}\n\
             CMD [\"/bin/sh\", \"-c\", \"echo $VERSION $(busybox id -u) > /tmp/index.html; \
             exec busybox httpd -f -p 127.0.0.1:$PORT -h /tmp\"]\n"
        );
        let dir = docker.dir.path().join("image");
        std::fs::create_dir_all(dir.join("tmp")).unwrap();
        std::fs::write(dir.join("passwd"), "web:x:33:34::/srv:/bin/sh\n").unwrap();
        let image = format!("{registry}/shop:{version}");
        docker.build(&image, &format!("COPY --chown=33:34 tmp /tmp\n{lines}"));
        docker.checked_run(&["push", &image]);
    };
    let run_ok = |args: &[&str]| {
        let output = run(&at, args);
        assert!(output.status.success(), "{args:?}: {}", text(&output.stderr));
        text(&output.stdout)
    };
    let refused = |args: &[&str], says: &str| {
        let error = text(&run(&at, args).stderr);
        assert!(error.contains(says), "{args:?}: {error}");
    };
    refused(&["deploy", "shop", "--pull=never", "--image", "shop:1"], "docker push");
    refused(
        &["deploy", "shop", "--pull=never", "--image", "docker.io/library/nginx"],
        "another registry",
    );
    web("1");
    let printed = run_ok(&["deploy", "shop", "--image", "shop:1", "--count", "3"]);
    assert_eq!(printed, "shop: 3 instances are healthy, at n0, n1, n2\n");
    let answers = || -> Vec<String> {
        let listed = text(&run(&at, &["service", "list", "shop", "--output", "json"]).stdout);
        let ports = listed.split("\"address\"").skip(1).filter_map(|rest| rest.split('"').nth(1));
        let get = |address: &str| try_http(address, "GET", "/", "", b"").map(|response| response.1);
        ports
            .filter_map(|address| get(address).ok())
            .map(|printed| printed.trim().to_owned())
            .collect()
    };
    until("the first version", || answers() == ["1 33", "1 33", "1 33"]);
    // A restarted node adopts its running container.
    let containers = left(&cluster);
    cluster.signal(1, "-TERM");
    assert!(cluster.wait_end(1, std::time::Duration::from_secs(15)), "it does not end");
    cluster.spawn(1);
    until("its instance", || cluster.log(1).contains("continues on n1"));
    web("2");
    until("all three", || answers() == ["1 33", "1 33", "1 33"]);
    let sorted = |paths: Vec<PathBuf>| std::collections::BTreeSet::from_iter(paths);
    assert_eq!(sorted(left(&cluster)), sorted(containers));
    // Moving the tag to another image does not change the deployed version.
    docker.checked_run(&["tag", &format!("{registry}/shop:2"), &format!("{registry}/shop:1")]);
    docker.checked_run(&["push", &format!("{registry}/shop:1")]);
    run_ok(&["deploy", "shop", "--count", "2"]);
    until("the same version", || answers() == ["1 33", "1 33"]);
    run_ok(&["deploy", "shop", "--image", "shop:2"]);
    until("the second version", || answers() == ["2 33", "2 33"]);
    run_ok(&["job", "revert", "shop"]);
    until("the first version again", || answers() == ["1 33", "1 33"]);
    refused(&["deploy", "shop", "--command", "nothing"], "image shop:1: exec: \"nothing\"");
    run_ok(&["job", "stop", "shop"]);
    until("it to end", || answers().is_empty() && left(&cluster).is_empty());
}

#[test]
fn container_job_has_resource_limits_and_private_files() {
    let mut cluster = with_runc(1);
    let docker = Docker::start();
    let at = cluster.endpoints();
    let registry = docker.login(&cluster);
    let image = format!("{registry}/tools:1");
    docker.build(&image, "ENV GREETING=hello\nENTRYPOINT [\"/bin/sh\", \"-c\"]\n");
    docker.checked_run(&["push", &image]);
    let job = |extra: &[&str], script: &str| {
        let output = run(
            &at,
            &[&["job", "run", "--image", "tools:1"], extra, &["--command", script]].concat(),
        );
        (output.status.code(), text(&output.stdout), text(&output.stderr))
    };
    let (code, out, err) =
        job(&["--env", "NAME=ann"], "echo $GREETING $NAME; echo x >/file; exit 3");
    assert_eq!((code, &*out), (Some(3), "hello ann\n"), "{err}");
    // A task cannot see files written by another task.
    let (code, out, err) = job(&[], "busybox ls /");
    assert!(code == Some(0) && out.contains("bin") && !out.contains("file"), "{out}{err}");
    let (_, _, err) =
        job(&["--memory", "64MiB"], "busybox dd if=/dev/zero of=/dev/null bs=200M count=1");
    assert!(err.contains("out of memory"), "{err}");
    let (_, _, err) = job(&["--run-time", "1s"], "busybox sleep 60");
    assert!(err.contains("run time limit reached"), "{err}");
    until("nothing to be left", || left(&cluster).is_empty());

    // Killing the node also stops its container.
    let script = "busybox sleep 4242";
    let args = ["job", "run", "--detach", "--image", "tools:1", "--command", script];
    assert!(run(&at, &args).status.success());
    let runs = || {
        let pgrep = Command::new("pgrep").args(["-f", "busybox sleep 4242"]).output();
        !pgrep.expect("pgrep runs").stdout.is_empty()
    };
    until("the program", runs);
    cluster.kill(0);
    until("it to end", || !runs());
}
