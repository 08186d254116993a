//! The system call filter of all containers.
//!
//! It denies the calls that act on the whole machine, create namespaces, or open large parts of the
//! kernel that ordinary programs do not need. Runtimes skip names that their kernel lacks.

use serde_json::{Value, json};

const EPERM: u32 = 1;
const ENOSYS: u32 = 38;

/// Calls that fail with `EPERM`, grouped by category.
const DENIED: [&str; 7] = [
    // The kernel and the machine.
    "acct create_module delete_module finit_module init_module ioperm iopl kexec_file_load \
     kexec_load reboot swapoff swapon syslog vhangup",
    // The clock.
    "clock_settime clock_settime64 settimeofday stime",
    // Mounts and namespaces.
    "fsconfig fsmount fsopen fspick mount mount_setattr move_mount open_tree open_tree_attr \
     pivot_root quotactl quotactl_fd setns umount umount2 unshare",
    // Files by handle, which bypasses the container's root.
    "fanotify_init lookup_dcookie open_by_handle_at",
    // Keyrings, which are not namespaced.
    "add_key keyctl request_key",
    // Tracing, and interfaces with a history of vulnerabilities.
    "bpf io_uring_enter io_uring_register io_uring_setup migrate_pages move_pages \
     perf_event_open userfaultfd",
    // Obsolete calls.
    "_sysctl get_kernel_syms nfsservctl query_module sysfs uselib ustat vm86 vm86old",
];
/// The flags of `clone` that create a mount, cgroup, UTS, IPC, user, PID or network namespace.
const NAMESPACE_FLAGS: [u64; 7] =
    [0x2_0000, 0x200_0000, 0x400_0000, 0x800_0000, 0x1000_0000, 0x2000_0000, 0x4000_0000];
/// Sockets to the hypervisor, which no network namespace confines.
const AF_VSOCK: u64 = 40;

/// Returns the `linux.seccomp` object of a runtime spec.
pub(crate) fn profile() -> Value {
    let deny = |names: Vec<&str>, errno: u32| json!({ "names": names, "action": "SCMP_ACT_ERRNO", "errnoRet": errno });
    let deny_if = |name: &str, mask: u64, value: u64| {
        let mut rule = deny(vec![name], EPERM);
        rule["args"] =
            json!([{ "index": 0, "op": "SCMP_CMP_MASKED_EQ", "value": mask, "valueTwo": value }]);
        rule
    };
    let mut rules = vec![
        deny(DENIED.iter().flat_map(|names| names.split_whitespace()).collect(), EPERM),
        // A filter cannot inspect the flags of `clone3`. On ENOSYS, the C library falls back to
        // `clone`.
        deny(vec!["clone3"], ENOSYS),
        deny_if("socket", u64::from(u32::MAX), AF_VSOCK),
    ];
    rules.extend(NAMESPACE_FLAGS.map(|flag| deny_if("clone", flag, flag)));
    // A call made with an unlisted architecture kills the program.
    let architectures: &[&str] = if cfg!(target_arch = "aarch64") {
        &["SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"]
    } else {
        &["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32"]
    };
    json!({ "defaultAction": "SCMP_ACT_ALLOW", "architectures": architectures, "syscalls": rules })
}
