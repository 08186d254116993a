//! Copies files, checks SQLite and forwards connections for a task, without any program from its image.
//!
//! The shim starts this code as a process of its own, like any command in the task. Without a
//! container it has the task's user. With one, it moves into the container's root directory or
//! network, and then keeps only the capabilities that root has there for files.

use crate::hooks;
use rustix::thread::{
    self, CapabilitySet, CapabilitySets, Gid, LinkNameSpaceType, Uid, move_into_link_name_space,
    set_capabilities,
};
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use synod_jobs::exec::{Builtin, FRAME_BYTES_MAX};
use synod_jobs_containers::read_in_image;
use synod_oci::User;
use synod_volume_archive::copy::{Descriptors, Destination, Packer};

/// The subcommand that calls [`run`].
pub(crate) const BUILTIN_COMMAND: [&str; 2] = ["job", "builtin"];
/// The user and group that parse databases. Debian reserves this ID, so no account has it.
const PARSER_ID: u32 = 65_533;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// An address from the range for documentation, whose route reveals the task's own address.
pub(crate) const ANY_REMOTE: (Ipv4Addr, u16) = (Ipv4Addr::new(192, 0, 2, 1), 9);

/// The directory in `/proc` of a container's main process.
pub(crate) struct MainProcess(PathBuf);

impl MainProcess {
    pub fn find(pid_file: &Path) -> io::Result<MainProcess> {
        let pid = fs::read_to_string(pid_file).ok().and_then(|pid| pid.trim().parse::<u32>().ok());
        let pid = pid.ok_or_else(|| io::Error::other("the container is still starting"))?;
        Ok(MainProcess(format!("/proc/{pid}").into()))
    }

    /// Resolves `USER[:GROUP]` with the container's files.
    pub fn resolve_user(&self, name: &str) -> io::Result<User> {
        let read = |path| read_in_image(&self.0.join("root"), path).unwrap_or_default();
        User::resolve(name, &read("etc/passwd"), &read("etc/group")).map_err(io::Error::other)
    }

    /// Returns whether its container accepts TCP connections from others.
    pub fn is_listening(&self) -> bool {
        let listeners = self.0.file_name().map(|pid| synod_process::listeners(pid.display()));
        listeners.into_iter().flatten().flatten().any(|address| !address.ip().is_loopback())
    }

    /// Returns its user and group.
    fn owner(&self) -> io::Result<(u32, u32)> {
        let status = fs::read(self.0.join("status"))?;
        let status = String::from_utf8_lossy(&status);
        let id = |field: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(field))?;
            line.split_whitespace().next()?.parse().ok()
        };
        id("Uid:").zip(id("Gid:")).ok_or_else(|| io::Error::other("the container has ended"))
    }

    fn change_root(&self) -> io::Result<()> {
        let root = File::open(self.0.join("root"))?;
        let own = fs::metadata("/")?;
        let found = root.metadata()?;
        if (found.dev(), found.ino()) == (own.dev(), own.ino()) {
            return Err(io::Error::other("the container is not running"));
        }
        rustix::process::fchdir(&root)?;
        Ok(rustix::process::chroot(".")?)
    }

    fn enter_root(&self) -> io::Result<()> {
        self.change_root()?;
        keep_capabilities(
            CapabilitySet::CHOWN | CapabilitySet::DAC_OVERRIDE | CapabilitySet::FOWNER,
        )
    }

    fn change_network(&self) -> io::Result<()> {
        let namespace = File::open(self.0.join("ns/net"))?;
        Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?)
    }

    fn enter_network(&self) -> io::Result<()> {
        self.change_network()?;
        keep_capabilities(CapabilitySet::empty())
    }

    /// Enters both, and stops being root, because C code is about to parse the application's files.
    fn enter_as_parser(&self) -> io::Result<()> {
        self.change_network()?;
        self.change_root()?;
        let uid = Uid::from_raw(PARSER_ID);
        let gid = Gid::from_raw(PARSER_ID);
        thread::set_no_new_privs(true)?;
        thread::set_keep_capabilities(true)?;
        thread::set_thread_groups(&[])?;
        thread::set_thread_res_gid(gid, gid, gid)?;
        thread::set_thread_res_uid(uid, uid, uid)?;
        keep_capabilities(CapabilitySet::DAC_OVERRIDE)
    }
}

fn keep_capabilities(kept: CapabilitySet) -> io::Result<()> {
    let inheritable = CapabilitySet::empty();
    Ok(set_capabilities(None, CapabilitySets { effective: kept, permitted: kept, inheritable })?)
}

/// Runs a [`Builtin`] with the standard streams. `pid_file` names the task's container, if it has one.
pub fn run(pid_file: Option<&Path>, command: &[String]) -> io::Result<()> {
    if let (Some(pid_file), [word, runtime @ ..]) = (pid_file, command)
        && word == hooks::WAIT_WORD
    {
        std::process::exit(hooks::run_detached(runtime, pid_file)?);
    }

    let container = pid_file.map(MainProcess::find).transpose()?;
    // The standard library's stdout looks for line ends.
    let mut stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    match Builtin::parse(command) {
        Some(Builtin::Pack { path }) => {
            let packer = Packer::new()?;
            container.iter().try_for_each(MainProcess::enter_root)?;
            let mut out = BufWriter::with_capacity(FRAME_BYTES_MAX, stdout);
            let mut on_skip =
                |path: &Path| eprintln!("skipped the special file {}", path.display());
            packer.pack(path.as_ref(), &mut out, &mut on_skip)
        }
        Some(Builtin::Unpack { path, name }) => {
            let owner = container.as_ref().map(MainProcess::owner).transpose()?;
            let descriptors = Descriptors::open()?;
            container.iter().try_for_each(MainProcess::enter_root)?;
            Destination::open(path.as_ref(), name.as_ref(), owner)?
                .unpack(io::stdin().lock(), &descriptors)
        }
        Some(Builtin::Connect { port }) => {
            container.iter().try_for_each(MainProcess::enter_network)?;
            let mut stream = connect(port)?;
            stream.set_nodelay(true)?;
            let mut sender = stream.try_clone()?;
            std::thread::spawn(move || {
                let _ = forward(&mut io::stdin(), &mut sender);
                sender.shutdown(Shutdown::Write)
            });
            forward(&mut stream, &mut stdout)
        }
        Some(Builtin::CheckSqlite { dirs, known }) => {
            container.iter().try_for_each(MainProcess::enter_as_parser)?;
            let report = crate::sqlite::check(dirs.into_iter().map(PathBuf::from).collect(), known);
            stdout.write_all(&serde_json::to_vec(&report)?)
        }
        _ => Err(io::Error::other("this command is internal")),
    }
}

/// Unlike `io::copy`, does not splice, which would lock a pipe while it waits for the socket.
fn forward(from: &mut impl Read, to: &mut impl Write) -> io::Result<()> {
    let mut bytes = vec![0; FRAME_BYTES_MAX];
    while let count @ 1.. = from.read(&mut bytes)? {
        to.write_all(&bytes[..count])?;
    }
    Ok(())
}

/// Connects to a port at the loopback addresses, or else at the task's own.
fn connect(port: u16) -> io::Result<TcpStream> {
    // Connecting a UDP socket looks up the route, and sends nothing.
    let own = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))
        .and_then(|socket| socket.connect(ANY_REMOTE).and_then(|()| socket.local_addr()));
    let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    let mut addresses = loopback.into_iter().chain(own.ok().map(|own| own.ip()));
    addresses
        .find_map(|ip| TcpStream::connect_timeout(&SocketAddr::new(ip, port), CONNECT_TIMEOUT).ok())
        .ok_or_else(|| io::Error::other(format!("nothing accepts connections at port {port}")))
}
