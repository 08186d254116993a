//! Compiles the containers' seccomp profile to classic BPF, for a process that joins a container without
//! the runtime.

use libc::sock_filter;
use std::collections::BTreeSet;
use synod_oci::seccomp::{self, ENOSYS, EPERM, Pattern, RESTRICTED, UNIMPLEMENTED};

const LOAD: u16 = 0x20;
const AND: u16 = 0x54;
const JUMP: u16 = 0x05;
const JUMP_IF_EQUAL: u16 = 0x15;
const JUMP_IF_AT_LEAST: u16 = 0x35;
const RETURN: u16 = 0x06;
/// Offsets in the kernel's `seccomp_data`. Of the first argument, this is the lower half.
const NUMBER_AT: u32 = 0;
const ARCHITECTURE_AT: u32 = 4;
const ARGUMENT_AT: u32 = 16;
const KILL: u32 = 0;
const ERRNO: u32 = 0x5_0000;
const ALLOW: u32 = 0x7fff_0000;

/// The kernel's IDs of the architectures.
#[derive(Clone, Copy, Debug)]
#[repr(u32)]
enum Architecture {
    X86_64 = 0xc000_003e,
    X86 = 0x4000_0003,
    Aarch64 = 0xc000_00b7,
    Arm = 0x4000_0028,
}

impl Architecture {
    fn number(self, call: &str) -> Option<u32> {
        use syscalls::{aarch64, arm, x86, x86_64};

        let number = match (self, call) {
            // The library has other names for two calls, and lacks ARM's private calls.
            (Self::Aarch64, "newfstatat") => aarch64::Sysno::fstatat.id(),
            (Self::Arm, "sync_file_range2") => arm::Sysno::arm_sync_file_range.id(),
            (Self::Arm, "breakpoint") => 0xf_0001,
            (Self::Arm, "cacheflush") => 0xf_0002,
            (Self::Arm, "set_tls") => 0xf_0005,
            (Self::X86_64, _) => call.parse::<x86_64::Sysno>().ok()?.id(),
            (Self::X86, _) => call.parse::<x86::Sysno>().ok()?.id(),
            (Self::Aarch64, _) => call.parse::<aarch64::Sysno>().ok()?.id(),
            (Self::Arm, _) => call.parse::<arm::Sysno>().ok()?.id(),
        };
        Some(number.unsigned_abs())
    }
}

fn statement(code: u16, k: u32) -> sock_filter {
    sock_filter { code, jt: 0, jf: 0, k }
}

fn jump_over(block: &[sock_filter]) -> u8 {
    u8::try_from(block.len()).expect("a block is short enough to jump over")
}

/// Returns code that runs `block` if the loaded word equals `value`.
fn if_equal(value: u32, block: &[sock_filter]) -> Vec<sock_filter> {
    [&[sock_filter { jf: jump_over(block), ..statement(JUMP_IF_EQUAL, value) }], block].concat()
}

/// Returns code that allows the call if its first argument matches a pattern, and otherwise denies it.
fn by_argument(patterns: &[Pattern]) -> Vec<sock_filter> {
    let mut code = Vec::new();
    for Pattern { mask, value } in patterns {
        code.extend([statement(LOAD, ARGUMENT_AT), statement(AND, *mask)]);
        code.extend(if_equal(*value, &[statement(RETURN, ALLOW)]));
    }
    code.push(statement(RETURN, ERRNO | EPERM));
    code
}

/// Returns code that finds the verdict of the call's number. `runs` has the first number of each run of
/// equal verdicts.
///
/// The kernel runs a new filter once for every call, to cache the verdicts. That is the main cost of
/// installing it, so the code is a binary search.
fn by_number(runs: &[(u32, u32)]) -> Vec<sock_filter> {
    if let [(_, verdict)] = runs {
        return vec![statement(RETURN, *verdict)];
    }

    let (lower, upper) = runs.split_at(runs.len() / 2);
    let lower = by_number(lower);
    let branch = sock_filter { jt: jump_over(&lower), ..statement(JUMP_IF_AT_LEAST, upper[0].0) };
    [vec![branch], lower, by_number(upper)].concat()
}

fn program_for(architecture: Architecture) -> Vec<sock_filter> {
    let number = |call: &str| architecture.number(call);
    let everywhere = |call: &str| number(call).expect("every architecture has this call");

    let mut code = vec![statement(LOAD, NUMBER_AT)];
    for (call, patterns) in RESTRICTED {
        code.extend(if_equal(everywhere(call), &by_argument(patterns)));
    }

    // Like runc, say that calls beyond the last allowed one do not exist, so that programs fall back.
    let allowed = BTreeSet::from_iter(seccomp::allowed_calls(&[]).into_iter().filter_map(number));
    let last = *allowed.range(..1_024).next_back().expect("some calls are allowed");
    let unimplemented = everywhere(UNIMPLEMENTED);
    let verdict = |number: u32| match allowed.contains(&number) {
        true => ALLOW,
        false if number > last || number == unimplemented => ERRNO | ENOSYS,
        false => ERRNO | EPERM,
    };

    let edges = allowed.iter().chain([&0, &unimplemented]).flat_map(|number| [*number, number + 1]);
    let edges = BTreeSet::from_iter(edges);
    let mut runs = Vec::from_iter(edges.into_iter().map(|number| (number, verdict(number))));
    runs.dedup_by_key(|(_, verdict)| *verdict);
    code.extend(by_number(&runs));
    code
}

fn combine(architectures: [Architecture; 2]) -> Vec<sock_filter> {
    let mut code = vec![statement(LOAD, ARCHITECTURE_AT)];
    for architecture in architectures {
        // Only an unconditional jump reaches over so much code.
        let program = program_for(architecture);
        code.push(sock_filter { jt: 1, ..statement(JUMP_IF_EQUAL, architecture as u32) });
        code.push(statement(JUMP, program.len() as u32));
        code.extend(program);
    }
    code.push(statement(RETURN, KILL));
    code
}

/// Returns the filter of a container without added capabilities.
pub(super) fn program() -> Vec<sock_filter> {
    use Architecture::*;

    combine(if cfg!(target_arch = "aarch64") { [Aarch64, Arm] } else { [X86_64, X86] })
}

#[cfg(test)]
mod tests {
    use super::Architecture::*;
    use super::*;

    const MACHINES: [[Architecture; 2]; 2] = [[X86_64, X86], [Aarch64, Arm]];

    /// Runs a filter as the kernel does.
    fn verdict(code: &[sock_filter], architecture: u32, number: u32, argument: u32) -> u32 {
        let mut word = 0;
        let mut next = 0;
        loop {
            let sock_filter { code: operation, jt: if_true, jf: if_false, k: operand } = code[next];
            let skip = |holds: bool| usize::from(if holds { if_true } else { if_false });
            match (operation, operand) {
                (LOAD, ARCHITECTURE_AT) => word = architecture,
                (LOAD, NUMBER_AT) => word = number,
                (LOAD, ARGUMENT_AT) => word = argument,
                (AND, _) => word &= operand,
                (JUMP, _) => next += operand as usize,
                (JUMP_IF_EQUAL, _) => next += skip(word == operand),
                (JUMP_IF_AT_LEAST, _) => next += skip(word >= operand),
                (RETURN, _) => return operand,
                _ => panic!("unknown instruction {operation:#x}"),
            }
            next += 1;
        }
    }

    #[test]
    fn exactly_the_listed_calls_are_allowed() {
        let calls = seccomp::allowed_calls(&[]);
        for machine in MACHINES {
            let code = combine(machine);
            for architecture in machine {
                let listed = Vec::from_iter(calls.iter().filter_map(|c| architecture.number(c)));
                for number in (0..1_024).chain(0xf_0000..0xf_0010).chain([0x4000_0000]) {
                    // No restricted call takes this argument.
                    let found = verdict(&code, architecture as u32, number, 0x1000_0026);
                    assert_eq!(
                        found == ALLOW,
                        listed.contains(&number),
                        "{number} {architecture:?}"
                    );
                }
            }
        }

        let is_known = |call: &&str| MACHINES.concat().iter().any(|one| one.number(call).is_some());
        assert!(calls.iter().all(is_known));
        assert_eq!(verdict(&combine([X86_64, X86]), Arm as u32, 0, 0), KILL);
    }

    #[test]
    fn namespaces_ciphers_and_the_hypervisor_are_out_of_reach() {
        for machine in MACHINES {
            let code = combine(machine);
            for architecture in machine {
                let run = |call: &str, argument: u32| {
                    let number = architecture.number(call).unwrap();
                    verdict(&code, architecture as u32, number, argument)
                };

                for flag in [17, 25, 26, 27, 28, 29, 30].map(|bit| 1 << bit) {
                    assert_eq!(run("clone", flag | 17), ERRNO | EPERM);
                }
                assert_eq!(run("clone", 17), ALLOW);
                assert_eq!(run("clone3", 0), ERRNO | ENOSYS);
                assert_eq!(run("mount", 0), ERRNO | EPERM);

                let denied = (0..48).filter(|family| run("socket", *family) != ALLOW);
                assert_eq!(Vec::from_iter(denied), [38, 40]);
            }
        }
    }

    #[test]
    fn programs_of_32_bits_get_sockets() {
        let socketcall = X86.number("socketcall").unwrap();
        assert_eq!(verdict(&combine([X86_64, X86]), X86 as u32, socketcall, 1), ALLOW);
    }
}
