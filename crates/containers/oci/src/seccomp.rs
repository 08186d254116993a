//! The system calls that a container may make: those that Docker allows by default.
//!
//! The others act on the whole machine, mount, create namespaces, use keyrings, or open large parts of
//! the kernel that ordinary programs do not need. Runtimes skip names that they do not know.

use serde_json::{Value, json};

pub const EPERM: u32 = 1;
pub const ENOSYS: u32 = 38;

/// In the order of their numbers on x86-64.
const CALLS: &str = "
    read write open close stat fstat lstat poll lseek mmap mprotect munmap brk rt_sigaction
    rt_sigprocmask rt_sigreturn ioctl pread64 pwrite64 readv writev access pipe select sched_yield
    mremap msync mincore madvise shmget shmat shmctl dup dup2 pause nanosleep getitimer alarm
    setitimer getpid sendfile connect accept sendto recvfrom sendmsg recvmsg shutdown bind listen
    getsockname getpeername socketpair setsockopt getsockopt fork vfork execve exit wait4 kill uname
    semget semop semctl shmdt msgget msgsnd msgrcv msgctl fcntl flock fsync fdatasync truncate
    ftruncate getdents getcwd chdir fchdir rename mkdir rmdir creat link unlink symlink readlink
    chmod fchmod chown fchown lchown umask gettimeofday getrlimit getrusage sysinfo times ptrace
    getuid getgid setuid setgid geteuid getegid setpgid getppid getpgrp setsid setreuid setregid
    getgroups setgroups setresuid getresuid setresgid getresgid getpgid setfsuid setfsgid getsid
    capget capset rt_sigpending rt_sigtimedwait rt_sigqueueinfo rt_sigsuspend sigaltstack utime
    mknod statfs fstatfs getpriority setpriority sched_setparam sched_getparam sched_setscheduler
    sched_getscheduler sched_get_priority_max sched_get_priority_min sched_rr_get_interval mlock
    munlock mlockall munlockall modify_ldt prctl arch_prctl adjtimex setrlimit chroot sync gettid
    readahead setxattr lsetxattr fsetxattr getxattr lgetxattr fgetxattr listxattr llistxattr
    flistxattr removexattr lremovexattr fremovexattr tkill time futex sched_setaffinity
    sched_getaffinity set_thread_area io_setup io_destroy io_getevents io_submit io_cancel
    get_thread_area epoll_create remap_file_pages getdents64 set_tid_address restart_syscall
    semtimedop fadvise64 timer_create timer_settime timer_gettime timer_getoverrun timer_delete
    clock_gettime clock_getres clock_nanosleep exit_group epoll_wait epoll_ctl tgkill utimes mq_open
    mq_unlink mq_timedsend mq_timedreceive mq_notify mq_getsetattr waitid ioprio_set ioprio_get
    inotify_init inotify_add_watch inotify_rm_watch openat mkdirat mknodat fchownat futimesat
    newfstatat unlinkat renameat linkat symlinkat readlinkat fchmodat faccessat pselect6 ppoll
    set_robust_list get_robust_list splice tee sync_file_range vmsplice utimensat epoll_pwait
    signalfd timerfd_create eventfd fallocate timerfd_settime timerfd_gettime accept4 signalfd4
    eventfd2 epoll_create1 dup3 pipe2 inotify_init1 preadv pwritev rt_tgsigqueueinfo recvmmsg
    fanotify_mark prlimit64 name_to_handle_at clock_adjtime syncfs sendmmsg getcpu process_vm_readv
    process_vm_writev sched_setattr sched_getattr renameat2 seccomp getrandom memfd_create execveat
    membarrier mlock2 copy_file_range preadv2 pwritev2 pkey_mprotect pkey_alloc pkey_free statx
    io_pgetevents rseq uretprobe pidfd_send_signal pidfd_open close_range openat2 faccessat2
    epoll_pwait2 landlock_create_ruleset landlock_add_rule landlock_restrict_self memfd_secret
    process_mrelease futex_waitv cachestat fchmodat2 map_shadow_stack futex_wake futex_wait
    futex_requeue statmount listmount mseal setxattrat getxattrat listxattrat removexattrat";

/// The further calls of 32-bit programs. The C library creates sockets through `socketcall`, whose
/// arguments a filter cannot see. There, only [`crate::apparmor`] restricts the address families.
const CALLS_32_BIT: &str = "
    waitpid socketcall ipc sigreturn sigprocmask _llseek _newselect ugetrlimit mmap2 truncate64
    ftruncate64 stat64 lstat64 fstat64 lchown32 getuid32 getgid32 geteuid32 getegid32 setreuid32
    setregid32 getgroups32 setgroups32 fchown32 setresuid32 getresuid32 setresgid32 getresgid32
    chown32 setuid32 setgid32 setfsuid32 setfsgid32 fcntl64 sendfile64 statfs64 fstatfs64
    fadvise64_64 fstatat64 clock_gettime64 clock_adjtime64 clock_getres_time64
    clock_nanosleep_time64 timer_gettime64 timer_settime64 timerfd_gettime64 timerfd_settime64
    utimensat_time64 pselect6_time64 ppoll_time64 io_pgetevents_time64 recvmmsg_time64
    mq_timedsend_time64 mq_timedreceive_time64 semtimedop_time64 rt_sigtimedwait_time64 futex_time64
    sched_rr_get_interval_time64 send recv arm_fadvise64_64 arm_sync_file_range sync_file_range2
    breakpoint cacheflush set_tls";

/// The calls that come with an added capability.
const CALLS_BY_CAPABILITY: [(&str, &str); 2] = [
    ("CAP_SYS_NICE", "get_mempolicy mbind set_mempolicy set_mempolicy_home_node"),
    ("CAP_SYS_PTRACE", "kcmp pidfd_getfd process_madvise"),
];

/// A filter cannot inspect its flags. On `ENOSYS`, the C library falls back to `clone`.
pub const UNIMPLEMENTED: &str = "clone3";

/// A call is allowed if the bits `mask` of its first argument equal `value`.
#[derive(Clone, Copy, Debug)]
pub struct Pattern {
    pub mask: u32,
    pub value: u32,
}

/// Matches `count` values, which must be a power of two that divides `first`.
const fn values(first: u32, count: u32) -> Pattern {
    Pattern { mask: !(count - 1), value: first }
}

/// The calls that are allowed only with certain arguments.
pub const RESTRICTED: [(&str, &[Pattern]); 3] = [
    // None of the flags that create a namespace.
    ("clone", &[Pattern { mask: 0x7e02_0000, value: 0 }]),
    // Neither the kernel's ciphers (38), nor the hypervisor (40), which no namespace confines.
    (
        "socket",
        &[
            values(0, 32),
            values(32, 4),
            values(36, 2),
            values(39, 1),
            values(41, 1),
            values(42, 2),
            values(44, 4),
        ],
    ),
    // A query, or Linux with or without the names of a 32-bit machine and of version 2.6.
    ("personality", &[values(u32::MAX, 1), Pattern { mask: !0x2_0008, value: 0 }]),
];

/// Returns the calls that are allowed with any arguments, given the added capabilities.
pub fn allowed_calls(cap_add: &[String]) -> Vec<&'static str> {
    let is_added = |name: &str| cap_add.iter().any(|added| added == name);
    let added = CALLS_BY_CAPABILITY.into_iter().filter(|(name, _)| is_added(name));

    let lists = [CALLS, CALLS_32_BIT].into_iter().chain(added.map(|(_, calls)| calls));
    lists.flat_map(str::split_whitespace).collect()
}

/// Returns the `linux.seccomp` object of a runtime spec.
pub fn profile(cap_add: &[String]) -> Value {
    let mut rules = vec![
        json!({ "names": allowed_calls(cap_add), "action": "SCMP_ACT_ALLOW" }),
        json!({ "names": [UNIMPLEMENTED], "action": "SCMP_ACT_ERRNO", "errnoRet": ENOSYS }),
    ];
    for (name, patterns) in RESTRICTED {
        rules.extend(patterns.iter().map(|Pattern { mask, value }| {
            let test =
                json!({ "index": 0, "op": "SCMP_CMP_MASKED_EQ", "value": mask, "valueTwo": value });
            json!({ "names": [name], "action": "SCMP_ACT_ALLOW", "args": [test] })
        }));
    }

    // A call made with an unlisted architecture kills the program.
    let architectures: &[&str] = if cfg!(target_arch = "aarch64") {
        &["SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"]
    } else {
        &["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32"]
    };
    json!({ "defaultAction": "SCMP_ACT_ERRNO", "architectures": architectures, "syscalls": rules })
}
