//! The system call filter of all containers.
//!
//! It denies the calls that act on the whole machine, create namespaces, or open large parts of the
//! kernel that ordinary programs do not need. Runtimes skip names that their kernel lacks.

use serde_json::{Value, json};

const EPERM: u32 = 1;
const ENOSYS: u32 = 38;

/// A call's name, and its numbers on x86-64, x86, AArch64 and ARM.
type Call = (&'static str, [u32; 4]);
/// The number of a call that an architecture lacks.
const NONE: u32 = u32::MAX;

/// Calls that fail with `EPERM`.
const DENIED: &[Call] = &[
    // The kernel and the machine.
    ("acct", [163, 51, 89, 51]),
    ("create_module", [174, 127, NONE, NONE]),
    ("delete_module", [176, 129, 106, 129]),
    ("finit_module", [313, 350, 273, 379]),
    ("init_module", [175, 128, 105, 128]),
    ("ioperm", [173, 101, NONE, NONE]),
    ("iopl", [172, 110, NONE, NONE]),
    ("kexec_file_load", [320, NONE, 294, 401]),
    ("kexec_load", [246, 283, 104, 347]),
    ("reboot", [169, 88, 142, 88]),
    ("swapoff", [168, 115, 225, 115]),
    ("swapon", [167, 87, 224, 87]),
    ("syslog", [103, 103, 116, 103]),
    ("vhangup", [153, 111, 58, 111]),
    // The clock.
    ("clock_settime", [227, 264, 112, 262]),
    ("clock_settime64", [NONE, 404, NONE, 404]),
    ("settimeofday", [164, 79, 170, 79]),
    ("stime", [NONE, 25, NONE, NONE]),
    // Mounts and namespaces.
    ("fsconfig", [431; 4]),
    ("fsmount", [432; 4]),
    ("fsopen", [430; 4]),
    ("fspick", [433; 4]),
    ("mount", [165, 21, 40, 21]),
    ("mount_setattr", [442; 4]),
    ("move_mount", [429; 4]),
    ("open_tree", [428; 4]),
    ("open_tree_attr", [467; 4]),
    ("pivot_root", [155, 217, 41, 218]),
    ("quotactl", [179, 131, 60, 131]),
    ("quotactl_fd", [443; 4]),
    ("setns", [308, 346, 268, 375]),
    ("umount", [NONE, 22, NONE, NONE]),
    ("umount2", [166, 52, 39, 52]),
    ("unshare", [272, 310, 97, 337]),
    // Files by handle, which bypasses the container's root.
    ("fanotify_init", [300, 338, 262, 367]),
    ("lookup_dcookie", [212, 253, 18, 249]),
    ("open_by_handle_at", [304, 342, 265, 371]),
    // Keyrings, which are not namespaced.
    ("add_key", [248, 286, 217, 309]),
    ("keyctl", [250, 288, 219, 311]),
    ("request_key", [249, 287, 218, 310]),
    // Tracing, and interfaces with a history of vulnerabilities.
    ("bpf", [321, 357, 280, 386]),
    ("io_uring_enter", [426; 4]),
    ("io_uring_register", [427; 4]),
    ("io_uring_setup", [425; 4]),
    ("migrate_pages", [256, 294, 238, 400]),
    ("move_pages", [279, 317, 239, 344]),
    ("perf_event_open", [298, 336, 241, 364]),
    ("userfaultfd", [323, 374, 282, 388]),
    // Obsolete calls.
    ("_sysctl", [156, 149, NONE, 149]),
    ("get_kernel_syms", [177, 130, NONE, NONE]),
    ("nfsservctl", [180, 169, 42, 169]),
    ("query_module", [178, 167, NONE, NONE]),
    ("sysfs", [139, 135, NONE, 135]),
    ("uselib", [134, 86, NONE, 86]),
    ("ustat", [136, 62, NONE, 62]),
    ("vm86", [NONE, 166, NONE, NONE]),
    ("vm86old", [NONE, 113, NONE, NONE]),
];
/// A filter cannot inspect its flags. On `ENOSYS`, the C library falls back to `clone`.
const CLONE3: Call = ("clone3", [435; 4]);
const CLONE: Call = ("clone", [56, 120, 220, 120]);
const SOCKET: Call = ("socket", [41, 359, 198, 281]);
/// The flags of `clone` that create a mount, cgroup, UTS, IPC, user, PID or network namespace.
const NAMESPACE_FLAGS: [u64; 7] =
    [0x2_0000, 0x200_0000, 0x400_0000, 0x800_0000, 0x1000_0000, 0x2000_0000, 0x4000_0000];
/// Sockets to the hypervisor, which no network namespace confines.
const AF_VSOCK: u64 = 40;

/// Returns the `linux.seccomp` object of a runtime spec.
pub fn profile() -> Value {
    let deny = |names: Vec<&str>, errno: u32| json!({ "names": names, "action": "SCMP_ACT_ERRNO", "errnoRet": errno });
    let deny_if = |name: &str, mask: u64, value: u64| {
        let mut rule = deny(vec![name], EPERM);
        rule["args"] =
            json!([{ "index": 0, "op": "SCMP_CMP_MASKED_EQ", "value": mask, "valueTwo": value }]);
        rule
    };
    let mut rules = vec![
        deny(DENIED.iter().map(|(name, _)| *name).collect(), EPERM),
        deny(vec![CLONE3.0], ENOSYS),
        deny_if(SOCKET.0, u64::from(u32::MAX), AF_VSOCK),
    ];
    rules.extend(NAMESPACE_FLAGS.map(|flag| deny_if(CLONE.0, flag, flag)));
    // A call made with an unlisted architecture kills the program.
    let architectures: &[&str] = if cfg!(target_arch = "aarch64") {
        &["SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"]
    } else {
        &["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32"]
    };
    json!({ "defaultAction": "SCMP_ACT_ALLOW", "architectures": architectures, "syscalls": rules })
}

/// An instruction of classic BPF.
#[derive(Clone, Copy, Debug)]
pub struct Instruction {
    pub code: u16,
    /// How many instructions a jump skips.
    pub if_true: u8,
    pub if_false: u8,
    pub operand: u32,
}

const LOAD: u16 = 0x20;
const AND: u16 = 0x54;
const JUMP_IF_EQUAL: u16 = 0x15;
const JUMP_IF_AT_LEAST: u16 = 0x35;
const JUMP_IF_ANY_BIT: u16 = 0x45;
const RETURN: u16 = 0x06;
/// Offsets in the kernel's `seccomp_data`. Of the first argument, this is the lower half.
const NUMBER_AT: u32 = 0;
const ARCHITECTURE_AT: u32 = 4;
const ARGUMENT_AT: u32 = 16;
const KILL: u32 = 0;
const ERRNO: u32 = 0x5_0000;
const ALLOW: u32 = 0x7fff_0000;

/// The kernel's IDs of the architectures, in the order of a [`Call`]'s numbers.
const ARCHITECTURES: [u32; 4] = [0xc000_003e, 0x4000_0003, 0xc000_00b7, 0x4000_0028];
const X86_64: usize = 0;
const X86: usize = 1;
const AARCH64: usize = 2;
const ARM: usize = 3;
/// x32 sets this bit in the numbers of x86-64, but has its own for `kexec_load` and `move_pages`.
const X32_BIT: u32 = 0x4000_0000;
const X32_DENIED: [u32; 2] = [528, 533];
/// x86 also creates sockets through this call, with this first argument. A filter cannot see the address
/// family there, so runtimes deny them all.
const SOCKETCALL: (u32, u32) = (102, 1);
/// The most numbers that the filter compares one by one.
const LINEAR_SEARCH_MAX: usize = 4;

fn statement(code: u16, operand: u32) -> Instruction {
    Instruction { code, if_true: 0, if_false: 0, operand }
}

fn jump_over(block: &[Instruction]) -> u8 {
    u8::try_from(block.len()).expect("a block is short enough to jump over")
}

/// Returns code that runs `block` if the loaded word equals `value`.
fn if_equal(value: u32, block: &[Instruction]) -> Vec<Instruction> {
    let if_false = jump_over(block);
    [&[Instruction { if_false, ..statement(JUMP_IF_EQUAL, value) }], block].concat()
}

/// Returns code that denies the call if its first argument passes a test, and otherwise allows it.
fn deny_by_argument(test: u16, operand: u32) -> [Instruction; 4] {
    [
        statement(LOAD, ARGUMENT_AT),
        Instruction { if_false: 1, ..statement(test, operand) },
        statement(RETURN, ERRNO | EPERM),
        statement(RETURN, ALLOW),
    ]
}

/// Returns code that denies the call if its number is in the sorted list, and otherwise allows it.
///
/// The kernel runs a new filter once for every call, to cache the verdicts. That is the main cost of
/// installing it, so the code is a binary search.
fn deny_by_number(denied: &[u32]) -> Vec<Instruction> {
    if denied.len() > LINEAR_SEARCH_MAX {
        let (lower, upper) = denied.split_at(denied.len() / 2);
        let lower = deny_by_number(lower);
        let branch =
            Instruction { if_true: jump_over(&lower), ..statement(JUMP_IF_AT_LEAST, upper[0]) };
        return [vec![branch], lower, deny_by_number(upper)].concat();
    }

    // A match jumps over the remaining comparisons, and over the verdict that follows them.
    let mut code = Vec::new();
    for (left, call) in (1..=denied.len() as u8).rev().zip(denied) {
        code.push(Instruction { if_true: left, ..statement(JUMP_IF_EQUAL, *call) });
    }
    code.extend([statement(RETURN, ALLOW), statement(RETURN, ERRNO | EPERM)]);
    code
}

fn program_for(architecture: usize) -> Vec<Instruction> {
    let number = |(_, numbers): &Call| numbers[architecture];
    let mut code = vec![statement(LOAD, NUMBER_AT)];
    let mut denied = Vec::from_iter(DENIED.iter().map(number).filter(|call| *call != NONE));
    if architecture == X86_64 {
        code.push(statement(AND, !X32_BIT));
        denied.extend(X32_DENIED);
    }
    if architecture == X86 {
        code.extend(if_equal(SOCKETCALL.0, &deny_by_argument(JUMP_IF_EQUAL, SOCKETCALL.1)));
    }

    let namespace_flags = NAMESPACE_FLAGS.iter().sum::<u64>() as u32;
    code.extend(if_equal(number(&CLONE), &deny_by_argument(JUMP_IF_ANY_BIT, namespace_flags)));
    code.extend(if_equal(number(&SOCKET), &deny_by_argument(JUMP_IF_EQUAL, AF_VSOCK as u32)));
    code.extend(if_equal(number(&CLONE3), &[statement(RETURN, ERRNO | ENOSYS)]));

    denied.sort_unstable();
    code.extend(deny_by_number(&denied));
    code
}

/// Returns the filter that a runtime compiles from [`profile`], for a process that joins a container
/// without the runtime.
pub fn program() -> Vec<Instruction> {
    combine(if cfg!(target_arch = "aarch64") { [AARCH64, ARM] } else { [X86_64, X86] })
}

fn combine(architectures: [usize; 2]) -> Vec<Instruction> {
    let mut code = vec![statement(LOAD, ARCHITECTURE_AT)];
    for architecture in architectures {
        code.extend(if_equal(ARCHITECTURES[architecture], &program_for(architecture)));
    }
    code.push(statement(RETURN, KILL));
    code
}

#[cfg(test)]
mod tests {
    use super::*;

    const MACHINES: [[usize; 2]; 2] = [[X86_64, X86], [AARCH64, ARM]];

    /// Runs a filter as the kernel does.
    fn verdict(code: &[Instruction], architecture: u32, number: u32, argument: u32) -> u32 {
        let mut word = 0;
        let mut next = 0;
        loop {
            let Instruction { code: operation, if_true, if_false, operand } = code[next];
            let skip = |holds: bool| usize::from(if holds { if_true } else { if_false });
            match (operation, operand) {
                (LOAD, ARCHITECTURE_AT) => word = architecture,
                (LOAD, NUMBER_AT) => word = number,
                (LOAD, ARGUMENT_AT) => word = argument,
                (AND, _) => word &= operand,
                (JUMP_IF_EQUAL, _) => next += skip(word == operand),
                (JUMP_IF_AT_LEAST, _) => next += skip(word >= operand),
                (JUMP_IF_ANY_BIT, _) => next += skip(word & operand != 0),
                (RETURN, _) => return operand,
                _ => panic!("unknown instruction {operation:#x}"),
            }
            next += 1;
        }
    }

    #[test]
    fn exactly_the_listed_calls_are_denied() {
        for machine in MACHINES {
            let code = combine(machine);
            for architecture in machine {
                for number in 0..1_024 {
                    let is_listed = DENIED.iter().any(|call| call.1[architecture] == number)
                        || architecture == X86_64 && X32_DENIED.contains(&number);
                    let expected = match number {
                        _ if is_listed => ERRNO | EPERM,
                        435 => ERRNO | ENOSYS,
                        _ => ALLOW,
                    };

                    let found = verdict(&code, ARCHITECTURES[architecture], number, 0);
                    assert_eq!(found, expected, "call {number} of architecture {architecture}");
                }
            }
        }
    }

    #[test]
    fn namespaces_and_sockets_to_the_hypervisor_are_denied() {
        for machine in MACHINES {
            let code = combine(machine);
            for architecture in machine {
                let run = |call: Call, argument: u64| {
                    let number = call.1[architecture];
                    verdict(&code, ARCHITECTURES[architecture], number, argument as u32)
                };

                for flag in NAMESPACE_FLAGS {
                    assert_eq!(run(CLONE, flag | 17), ERRNO | EPERM);
                }
                assert_eq!(run(CLONE, 17), ALLOW);
                assert_eq!(run(SOCKET, AF_VSOCK), ERRNO | EPERM);
                assert_eq!(run(SOCKET, 2), ALLOW);
            }
        }
    }

    #[test]
    fn other_calling_conventions_do_not_avoid_the_filter() {
        let code = combine([X86_64, X86]);
        let mount = 165;

        assert_eq!(verdict(&code, ARCHITECTURES[X86_64], X32_BIT | mount, 0), ERRNO | EPERM);
        assert_eq!(verdict(&code, ARCHITECTURES[X86], SOCKETCALL.0, SOCKETCALL.1), ERRNO | EPERM);
        assert_eq!(verdict(&code, ARCHITECTURES[ARM], 0, 0), KILL);
    }
}
