//! Runs an image as a container engine does: with its root filesystem, user, environment and
//! entrypoint, in its own network namespace.

use crate::net::Net;
use serde_json::Value;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use synod_testkit::scaled;

/// An image archive, unpacked separately for each container.
pub struct Image {
    archive: PathBuf,
    /// The image's runtime configuration.
    pub config: Value,
    layer: String,
}

fn tar(args: &[&str], archive: &Path) -> Vec<u8> {
    let out = Command::new("tar").args(args).arg("-f").arg(archive).output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    out.stdout
}

impl Image {
    pub fn open(archive: &Path) -> Image {
        let json = |name: &str| -> Value {
            let out = Command::new("tar").arg("-xOf").arg(archive).arg(name).output().unwrap();
            assert!(out.status.success(), "{name} is not in {}", archive.display());
            serde_json::from_slice(&out.stdout).unwrap()
        };
        let manifest = json("manifest.json");
        let config = json(manifest[0]["Config"].as_str().unwrap());
        let layer = manifest[0]["Layers"][0].as_str().unwrap().to_owned();
        Image { archive: archive.to_owned(), config: config["config"].clone(), layer }
    }

    /// Returns a list of strings from the image configuration.
    pub fn words(&self, path: &str) -> Vec<String> {
        let list = self.config.pointer(path).and_then(Value::as_array).expect(path);
        list.iter().map(|word| word.as_str().unwrap().to_owned()).collect()
    }

    fn unpack(&self, root: &Path) {
        std::fs::create_dir(root).unwrap();
        let root = root.to_str().unwrap();
        tar(&["-x", "-C", root, &self.layer], &self.archive);
        let layer = Path::new(root).join(&self.layer);
        tar(&["-x", "--numeric-owner", "-p", "-C", root], &layer);
        std::fs::remove_file(layer).expect("the file is removed");
    }
}

/// A container: a test machine with the image's root filesystem.
pub struct Container<'a> {
    image: &'a Image,
    net: &'a Net,
    machine: usize,
    pub root: PathBuf,
    environment: Vec<(String, String)>,
    server: Option<Child>,
}

impl<'a> Container<'a> {
    /// Creates a container. The hosts file stands in for the engine's DNS.
    pub fn new(
        image: &'a Image,
        (net, machine): (&'a Net, usize),
        root: PathBuf,
        hosts: &str,
        environment: Vec<(String, String)>,
    ) -> Container<'a> {
        image.unpack(&root);
        std::fs::write(root.join("etc/hosts"), hosts).unwrap();
        // Container engines provide these standard devices.
        std::fs::create_dir(root.join("dev")).unwrap();
        for (name, minor) in [("random", "8"), ("urandom", "9")] {
            let device = root.join("dev").join(name);
            let mut make = Command::new("mknod");
            make.arg("-m666").arg(device).args(["c", "1", minor]);
            assert!(make.status().unwrap().success());
        }
        Container { image, net, machine, root, environment, server: None }
    }

    fn command(&self, program: &str, args: &[String]) -> Command {
        let user = self.image.config["User"].as_str().unwrap();
        let (user, group) = user.split_once(':').expect("user and group");
        let dir = self.image.config["WorkingDir"].as_str().unwrap();
        let dir = self.root.join(dir.trim_start_matches('/'));
        let mut command = self.net.command_on(self.machine);
        command
            .arg(format!("--root={}", self.root.display()))
            .arg(format!("--wd={}", dir.display()))
            .args(["--setuid", user, "--setgid", group, program])
            .args(args)
            .env_clear()
            .envs(self.image.words("/Env").iter().filter_map(|line| line.split_once('=')))
            .envs(self.environment.iter().cloned())
            .stdin(Stdio::null());
        command
    }

    /// Starts the image's entrypoint with its default command.
    pub fn start(&mut self) {
        let words = [self.image.words("/Entrypoint"), self.image.words("/Cmd")].concat();
        let log = File::options().create(true).append(true).open(self.log()).unwrap();
        // `nsenter` execs the server, which exits with the test.
        let args = [&words[1..], &["--with-parent".to_owned()]].concat();
        let mut command = self.command(&words[0], &args);
        self.server = Some(command.stdout(Stdio::null()).stderr(log).spawn().unwrap());
    }

    fn log(&self) -> PathBuf {
        self.root.with_extension("log")
    }

    /// Runs the image's binary in the container, and returns whether it succeeded and its output.
    pub fn exec(&self, args: &[&str]) -> (bool, String) {
        let program = &self.image.words("/Entrypoint")[0];
        let args: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
        said(&mut self.command(program, &args))
    }

    /// Runs the image's health check.
    pub fn health(&self) -> (bool, String) {
        let words = self.image.words("/Healthcheck/Test");
        assert_eq!(words[0], "CMD");
        said(&mut self.command(&words[1], &words[2..]))
    }

    /// Waits until the health check passes.
    pub fn wait_healthy(&self) {
        let started = Instant::now();
        loop {
            let (healthy, why) = self.health();
            if healthy {
                return;
            }
            let log = std::fs::read_to_string(self.log()).unwrap_or_default();
            assert!(started.elapsed() < scaled(Duration::from_secs(60)), "{why}\n{log}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Sends SIGTERM, as an engine does, and returns whether the server exited cleanly.
    pub fn stop(&mut self) -> bool {
        let mut server = self.server.take().expect("the process is running");
        let killed = Command::new("kill").arg(server.id().to_string()).status().unwrap();
        assert!(killed.success());
        server.wait().unwrap().success()
    }
}

impl Drop for Container<'_> {
    fn drop(&mut self) {
        if let Some(mut server) = self.server.take() {
            let _ = server.kill();
            let _ = server.wait();
        }
    }
}

/// Runs a command, and returns whether it succeeded and its output.
pub fn said(command: &mut Command) -> (bool, String) {
    let out = command.output().unwrap();
    let text = [out.stdout, out.stderr].concat();
    (out.status.success(), String::from_utf8_lossy(&text).trim().to_owned())
}
