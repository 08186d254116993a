//! Tells whether a database's container is still being initialised.
//!
//! The official images run their init scripts on a temporary server, which accepts no other container's
//! connections. The usual health checks pass for that server too.

use crate::main_process::read_pid;
use std::path::Path;
use synod_process::listeners;

const ENTRYPOINT: &str = "docker-entrypoint.sh";
const SHELLS: [&str; 2] = ["bash", "sh"];
/// The script may run below an init process and a shell.
const DEPTH_MAX: usize = 2;

/// Returns whether a process is the script, which later replaces itself with the server. `command_line`
/// has a null byte after each word.
fn is_entrypoint(command_line: &str) -> bool {
    let mut names = command_line.split('\0').filter_map(|word| word.rsplit('/').next());
    names.next().is_some_and(|name| SHELLS.contains(&name)) && names.next() == Some(ENTRYPOINT)
}

fn runs_entrypoint(pid: &str, depth: usize) -> bool {
    // A process that has ended runs nothing.
    let read =
        |file: &str| std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();

    is_entrypoint(&read("cmdline"))
        || depth < DEPTH_MAX
            && read(&format!("task/{pid}/children"))
                .split_whitespace()
                .any(|child| runs_entrypoint(child, depth + 1))
}

/// Returns whether the entrypoint of the container with this PID file has yet to start the real server.
pub(crate) fn is_initialising(pid_file: &Path) -> bool {
    let Some(pid) = read_pid(pid_file).map(|pid| pid.as_raw_nonzero().to_string()) else {
        return false;
    };

    // A script of the user's own may stay beside its server.
    runs_entrypoint(&pid, 0)
        && listeners(&pid).is_ok_and(|all| all.iter().all(|one| one.ip().is_loopback()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_running_script_counts() {
        assert!(is_entrypoint("bash\0/usr/local/bin/docker-entrypoint.sh\0postgres\0"));
        assert!(is_entrypoint("/bin/bash\0docker-entrypoint.sh\0mysqld\0"));

        // These keep the script's name after it has become the server.
        assert!(!is_entrypoint("/sbin/docker-init\0--\0docker-entrypoint.sh\0postgres\0"));
        assert!(!is_entrypoint("sh\0-c\0docker-entrypoint.sh\0"));
        assert!(!is_entrypoint("postgres\0"));
    }
}
