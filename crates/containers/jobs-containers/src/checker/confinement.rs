//! Gives a process the namespaces, limits and privileges of a container, as `runc exec` does.

use super::check_status;
use super::request::{Request, Rlimit};
use rustix::fs::{FileType, Gid, Mode, Uid, fchown, stat};
use rustix::io::Errno;
use rustix::process::{
    DumpableBehavior, Resource, chdir, set_dumpable_behavior, setrlimit, setsid, umask,
};
use rustix::stdio::{dup2_stderr, dup2_stdin, dup2_stdout, stdin};
use rustix::thread::{
    CapabilitySet, CapabilitySets, ThreadNameSpaceType, move_into_thread_name_spaces,
    remove_capability_from_bounding_set, set_capabilities, set_keep_capabilities, set_no_new_privs,
    set_thread_groups, set_thread_res_gid, set_thread_res_uid,
};
use std::convert::Infallible;
use std::ffi::{CString, c_char};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

/// Strings for `execve`.
struct StringArray {
    pointers: Vec<*const c_char>,
    _strings: Vec<CString>,
}

impl StringArray {
    fn new(texts: Vec<String>) -> io::Result<StringArray> {
        let strings = texts.into_iter().map(CString::new).collect::<Result<Vec<_>, _>>()?;
        let pointers = strings.iter().map(|text| text.as_ptr()).chain([std::ptr::null()]).collect();
        Ok(StringArray { pointers, _strings: strings })
    }
}

/// The steps that are left to the check's process. They allocate nothing, because the container's limits
/// may forbid that.
pub(super) struct Confinement<'a> {
    /// The files through which a process joins the container's cgroups.
    cgroups: Vec<File>,
    /// The container's main process, if it has a cgroup namespace.
    cgroup_namespace: Option<OwnedFd>,
    rlimits: Vec<(Resource, rustix::process::Rlimit)>,
    filter: &'a [libc::sock_filter],
    no_new_privileges: bool,
    capabilities: CapabilitySet,
    uid: Uid,
    gid: Gid,
    groups: Vec<Gid>,
    working_dir: CString,
    /// The places where the program may be.
    paths: Vec<CString>,
    arguments: StringArray,
    env: StringArray,
}

impl<'a> Confinement<'a> {
    /// Moves the supervisor into the container's namespaces, and gives it the check's standard streams. It
    /// stays privileged, and outside the container's processes and cgroups.
    pub fn enter(
        request: Request,
        container: OwnedFd,
        [stdout, stderr]: [OwnedFd; 2],
        filter: &'a [libc::sock_filter],
    ) -> io::Result<Confinement<'a>> {
        // To the kernel, this ID means "leave it as it is", which is root.
        let user = &request.user;
        if [user.uid, user.gid].iter().chain(&user.additional_gids).any(|id| *id == u32::MAX) {
            return Err(Errno::INVAL.into());
        }
        let uid = Uid::from_raw(user.uid);
        let gid = Gid::from_raw(user.gid);

        // A program can only reopen its streams, as with `>/dev/stderr`, if it owns them.
        let input = OwnedFd::from(io::pipe()?.0);
        for stream in [&input, &stdout, &stderr] {
            fchown(stream, Some(uid), None)?;
        }
        dup2_stdin(input)?;
        dup2_stdout(stdout)?;
        dup2_stderr(stderr)?;

        umask(Mode::from_raw_mode(0o022));
        fs::write("/proc/self/oom_score_adj", &request.oom_score_adj)?;
        // The check's process inherits this, and it takes effect when that executes the command.
        if let Some(profile) = &request.apparmor_profile {
            fs::write("/proc/thread-self/attr/apparmor/exec", format!("exec {profile}"))?;
        }
        let cgroups = request.cgroups.iter().map(|dir| open_cgroup(dir));
        let cgroups = cgroups.collect::<io::Result<_>>()?;

        // A process can join only those cgroups that its cgroup namespace shows, so that one comes later.
        let namespaces = ThreadNameSpaceType::from_bits_retain(request.namespaces);
        let deferred = ThreadNameSpaceType::CONTROL_GROUP;
        move_into_thread_name_spaces(container.as_fd(), namespaces - deferred)?;

        Ok(Confinement {
            cgroups,
            cgroup_namespace: namespaces.contains(deferred).then_some(container),
            rlimits: request.rlimits.iter().map(convert_rlimit).collect::<io::Result<_>>()?,
            filter,
            no_new_privileges: request.no_new_privileges,
            capabilities: CapabilitySet::from_bits_retain(request.capabilities),
            uid,
            gid,
            groups: user.additional_gids.iter().copied().map(Gid::from_raw).collect(),
            working_dir: CString::new(request.working_dir)?,
            paths: program_paths(&request.command, &request.env)?,
            arguments: StringArray::new(request.command)?,
            env: StringArray::new(request.env)?,
        })
    }

    /// Closes the supervisor's copies of the check's output, whose end the agent waits for.
    pub fn release_streams(self) {
        // Both descriptors are open, so neither call can fail.
        let _ = (dup2_stdout(stdin()), dup2_stderr(stdin()));
    }

    /// Confines this process, which the supervisor has forked, and executes the command.
    #[allow(unsafe_code)]
    pub fn execute(mut self) -> io::Result<Infallible> {
        setsid()?;
        for mut cgroup in self.cgroups.drain(..) {
            cgroup.write_all(b"0")?;
        }
        if let Some(container) = self.cgroup_namespace.take() {
            move_into_thread_name_spaces(container.as_fd(), ThreadNameSpaceType::CONTROL_GROUP)?;
        }
        for (resource, limit) in &self.rlimits {
            setrlimit(*resource, *limit)?;
        }

        // Without `no_new_privileges`, only a privileged process can install a filter.
        if self.no_new_privileges {
            set_no_new_privs(true)?;
        }
        self.install_filter()?;
        self.drop_privileges()?;

        // The container controls these paths, so they are resolved with its privileges.
        chdir(&self.working_dir)?;
        let is_program = |path: &&CString| {
            stat(*path).is_ok_and(|file| {
                !FileType::from_raw_mode(file.st_mode).is_dir() && file.st_mode & 0o111 != 0
            })
        };
        let program = self.paths.iter().find(is_program).ok_or(Errno::NOENT)?;

        // SAFETY: both arrays end in a null pointer, and their strings in NUL.
        unsafe {
            // Rust's runtime ignores this signal, which a program would inherit.
            libc::signal(libc::SIGPIPE, libc::SIG_DFL);
            libc::execve(
                program.as_ptr(),
                self.arguments.pointers.as_ptr(),
                self.env.pointers.as_ptr(),
            );
        }
        Err(io::Error::last_os_error())
    }

    #[allow(unsafe_code)]
    fn install_filter(&self) -> io::Result<()> {
        let program = libc::sock_fprog {
            len: self.filter.len() as u16,
            filter: self.filter.as_ptr().cast_mut(),
        };
        // SAFETY: the kernel only reads the program, which has `len` instructions.
        check_status(unsafe {
            libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, 0, &raw const program)
        })
    }

    fn drop_privileges(&self) -> io::Result<()> {
        let all = (0..u64::BITS).map(|bit| CapabilitySet::from_bits_retain(1 << bit));
        for capability in all.filter(|flag| !self.capabilities.contains(*flag)) {
            match remove_capability_from_bounding_set(capability) {
                // This is beyond the kernel's last capability.
                Err(Errno::INVAL) => break,
                removed => removed?,
            }
        }

        set_keep_capabilities(true)?;
        set_thread_groups(&self.groups)?;
        set_thread_res_gid(self.gid, self.gid, self.gid)?;
        set_thread_res_uid(self.uid, self.uid, self.uid)?;
        // The change of user has reset this to the machine's default. So far, the extra capabilities have
        // kept the container from tracing this process.
        set_dumpable_behavior(DumpableBehavior::NotDumpable)?;

        let kept = self.capabilities;
        let inheritable = CapabilitySet::empty();
        Ok(set_capabilities(
            None,
            CapabilitySets { effective: kept, permitted: kept, inheritable },
        )?)
    }
}

/// Prefers the `tasks` file of cgroup v1. Moving one thread does not hold up the machine's forks.
fn open_cgroup(dir: &Path) -> io::Result<File> {
    let open = |name: &str| File::options().write(true).open(dir.join(name));
    open("tasks").or_else(|_| open("cgroup.procs"))
}

fn convert_rlimit(limit: &Rlimit) -> io::Result<(Resource, rustix::process::Rlimit)> {
    let resource = match limit.name.as_str() {
        "RLIMIT_CORE" => Resource::Core,
        "RLIMIT_CPU" => Resource::Cpu,
        "RLIMIT_DATA" => Resource::Data,
        "RLIMIT_FSIZE" => Resource::Fsize,
        "RLIMIT_LOCKS" => Resource::Locks,
        "RLIMIT_MEMLOCK" => Resource::Memlock,
        "RLIMIT_MSGQUEUE" => Resource::Msgqueue,
        "RLIMIT_NICE" => Resource::Nice,
        "RLIMIT_NOFILE" => Resource::Nofile,
        "RLIMIT_NPROC" => Resource::Nproc,
        "RLIMIT_RSS" => Resource::Rss,
        "RLIMIT_RTPRIO" => Resource::Rtprio,
        "RLIMIT_RTTIME" => Resource::Rttime,
        "RLIMIT_SIGPENDING" => Resource::Sigpending,
        "RLIMIT_STACK" => Resource::Stack,
        other => return Err(io::Error::other(format!("{other} is unknown"))),
    };

    let [current, maximum] = [limit.soft, limit.hard].map(|n| (n != u64::MAX).then_some(n));
    Ok((resource, rustix::process::Rlimit { current, maximum }))
}

/// Lists the paths to try for a command's program, in order.
fn program_paths(command: &[String], env: &[String]) -> io::Result<Vec<CString>> {
    let program = command.first().ok_or(Errno::NOENT)?;
    if program.contains('/') {
        return Ok(vec![CString::new(program.as_str())?]);
    }

    // Runtimes differ in what they make of a relative directory, so the search ends there.
    let search_path = env.iter().find_map(|variable| variable.strip_prefix("PATH="));
    let dirs = search_path.unwrap_or_default().split(':').take_while(|dir| dir.starts_with('/'));
    Ok(dirs.map(|dir| CString::new(format!("{dir}/{program}"))).collect::<Result<_, _>>()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_is_searched_in_the_absolute_directories_of_the_path() {
        let env = ["HOME=/".to_owned(), "PATH=/usr/bin:/bin:.:/sbin".to_owned()];
        let paths = |program: &str| program_paths(&[program.to_owned()], &env).unwrap();

        assert_eq!(paths("sh"), [c"/usr/bin/sh", c"/bin/sh"].map(CString::from));
        assert_eq!(paths("./check"), [CString::from(c"./check")]);
    }
}
