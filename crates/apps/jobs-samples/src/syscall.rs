//! Reads the system call in which a thread is blocked.

/// The bits of a futex operation that are no flags.
const FUTEX_COMMAND_MASK: i32 = 0x7f;
/// The value of a contended mutex in glibc and in Rust. In musl, it is negative.
const CONTENDED: i32 = 2;

/// A system call, with the arguments that say what it waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Call {
    /// The thread is not blocked.
    Running,
    Read {
        fd: i32,
    },
    /// It writes, connects or syncs.
    Write {
        fd: i32,
    },
    LockFile {
        fd: i32,
    },
    /// `array` is the address of `count` values of `struct pollfd`.
    Poll {
        array: u64,
        count: u64,
    },
    /// `is_mutex` is false for a condition variable, on which idle threads wait too.
    Futex {
        address: u64,
        is_mutex: bool,
    },
    Sleep,
    WaitForChild,
    /// It waits for a connection, a signal, or any of many descriptors.
    WaitForWork,
    #[default]
    Other,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Syscall {
    pub call: Call,
    /// 0 if it is unknown.
    pub stack_pointer: u64,
}

impl Syscall {
    /// Parses `/proc/PID/task/TID/syscall`.
    pub fn parse(line: &str) -> Option<Syscall> {
        let mut words = line.split_ascii_whitespace();
        let number = match words.next()? {
            "running" => return Some(Syscall { call: Call::Running, stack_pointer: 0 }),
            number => number.parse().ok()?,
        };

        let hex = |word: &str| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok();
        match *words.map(hex).collect::<Option<Vec<u64>>>()? {
            [first, second, third, _, _, _, stack_pointer, _] => {
                Some(Syscall { call: decode(number, [first, second, third]), stack_pointer })
            }
            // It is blocked outside a system call, as in a page fault.
            [stack_pointer, _] => Some(Syscall { call: Call::Other, stack_pointer }),
            _ => None,
        }
    }

    /// Reads `/proc/PID/task/TID/wchan`, which says less, but needs no right to trace the process.
    pub fn from_kernel_function(name: &str) -> Syscall {
        let has = |parts: &[&str]| parts.iter().any(|part| name.contains(part));
        let call = if has(&["nanosleep"]) {
            Call::Sleep
        } else if has(&["do_wait"]) {
            Call::WaitForChild
        } else if has(&["futex"]) {
            Call::Futex { address: 0, is_mutex: false }
        } else if has(&["poll", "select", "accept", "sigtimedwait", "sigsuspend", "pause"]) {
            Call::WaitForWork
        } else {
            Call::Other
        };
        Syscall { call, stack_pointer: 0 }
    }
}

/// Maps the calls that newer architectures lack to their successors.
#[cfg(target_arch = "x86_64")]
fn successor(number: libc::c_long) -> libc::c_long {
    match number {
        libc::SYS_poll => libc::SYS_ppoll,
        libc::SYS_select => libc::SYS_pselect6,
        libc::SYS_epoll_wait => libc::SYS_epoll_pwait,
        libc::SYS_pause => libc::SYS_rt_sigsuspend,
        libc::SYS_vfork => libc::SYS_clone,
        other => other,
    }
}

#[cfg(not(target_arch = "x86_64"))]
fn successor(number: libc::c_long) -> libc::c_long {
    number
}

fn decode(number: libc::c_long, [first, second, third]: [u64; 3]) -> Call {
    use libc::*;

    let fd = first as i32;
    #[allow(non_upper_case_globals)]
    match successor(number) {
        SYS_read | SYS_readv | SYS_pread64 | SYS_preadv | SYS_recvfrom | SYS_recvmsg
        | SYS_recvmmsg | SYS_getdents64 => Call::Read { fd },
        SYS_write | SYS_writev | SYS_pwrite64 | SYS_pwritev | SYS_sendto | SYS_sendmsg
        | SYS_sendmmsg | SYS_connect | SYS_fsync | SYS_fdatasync | SYS_fallocate
        | SYS_ftruncate => Call::Write { fd },

        SYS_flock => Call::LockFile { fd },
        SYS_fcntl if [F_SETLKW, F_OFD_SETLKW].contains(&(second as i32)) => Call::LockFile { fd },
        SYS_futex => {
            Call::Futex { address: first, is_mutex: is_mutex(second as i32, third as i32) }
        }
        SYS_semop | SYS_semtimedop => Call::Futex { address: 0, is_mutex: true },

        SYS_nanosleep | SYS_clock_nanosleep => Call::Sleep,
        SYS_ppoll if second == 0 => Call::Sleep,
        SYS_pselect6 if fd == 0 => Call::Sleep,
        SYS_ppoll => Call::Poll { array: first, count: second },

        SYS_wait4 | SYS_waitid | SYS_clone => Call::WaitForChild,
        SYS_pselect6 | SYS_epoll_pwait | SYS_epoll_pwait2 | SYS_accept | SYS_accept4
        | SYS_rt_sigsuspend | SYS_rt_sigtimedwait | SYS_io_uring_enter | SYS_io_getevents => {
            Call::WaitForWork
        }
        _ => Call::Other,
    }
}

fn is_mutex(operation: i32, expected: i32) -> bool {
    match operation & FUTEX_COMMAND_MASK {
        libc::FUTEX_LOCK_PI => true,
        // Rust parks an idle thread on -1.
        libc::FUTEX_WAIT => expected == CONTENDED || expected < -1,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(number: libc::c_long, arguments: &str) -> Call {
        let parsed = Syscall::parse(&format!("{number} {arguments} 0x0 0x0 0x0 0x7f10 0x55\n"));
        assert_eq!(parsed.unwrap().stack_pointer, 0x7f10);
        parsed.unwrap().call
    }

    #[test]
    fn arguments_tell_waits_apart() {
        assert_eq!(call(libc::SYS_recvfrom, "0xb 0x1 0x2"), Call::Read { fd: 11 });
        assert_eq!(call(libc::SYS_pselect6, "0x0 0x0 0x0"), Call::Sleep);
        assert_eq!(call(libc::SYS_pselect6, "0x5 0x1 0x0"), Call::WaitForWork);
        assert_eq!(call(libc::SYS_fcntl, "0x3 0x7 0x0"), Call::LockFile { fd: 3 });

        let futex = |is_mutex| Call::Futex { address: 16, is_mutex };
        assert_eq!(call(libc::SYS_futex, "0x10 0x80 0x2"), futex(true));
        assert_eq!(call(libc::SYS_futex, "0x10 0x80 0x0"), futex(false));
        assert_eq!(call(libc::SYS_futex, "0x10 0x189 0x2"), futex(false));
    }

    #[test]
    fn lines_without_a_call() {
        assert_eq!(Syscall::parse("running\n").unwrap().call, Call::Running);
        assert_eq!(Syscall::parse("-1 0x7f10 0x55\n").unwrap().call, Call::Other);
        assert_eq!([Syscall::parse(""), Syscall::parse("1 0x1")], [None, None]);
    }
}
