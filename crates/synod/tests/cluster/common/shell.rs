//! Runs this binary's commands as a shell would.

use crate::common::synod_binary;
use std::os::unix::process::CommandExt;
use std::process::{Command, Output, Stdio};

pub use synod_testkit::wait_until as until;

/// Creates a command with default signal dispositions, like a shell's foreground job. Otherwise it
/// would inherit the signals that the test runner ignores (`nohup`, `&`).
#[allow(unsafe_code)]
pub fn foreground_command(program: &str) -> Command {
    let mut command = Command::new(program);
    // Tests that are about the wait ask for it. The others would only get slower.
    command.env("SYNOD_MIN_HEALTHY_TIME", "0s");
    // A backup that lacks credentials must not ask the machine's cloud for a role.
    command.env("AWS_EC2_METADATA_DISABLED", "true");
    // A deployment lists the volumes of the machine's Docker.
    command.env("DOCKER_HOST", "unix:///dev/null");
    let reset = || {
        for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM] {
            // SAFETY: the default disposition runs no code in this process.
            unsafe { libc::signal(signal, libc::SIG_DFL) };
        }
        Ok(())
    };
    // SAFETY: the closure does not allocate or lock; it only makes system calls.
    unsafe { command.pre_exec(reset) };
    command
}

/// Builds a `synod` command with these endpoints and arguments.
pub fn synod(endpoints: &str, args: &[&str]) -> Command {
    let mut command = foreground_command(synod_binary());
    // Insert before `--`, after which all arguments belong to the child command.
    command.args([args[0], "--endpoints", endpoints]).args(&args[1..]).stdin(Stdio::null());
    command
}

/// Runs a command to completion.
pub fn run(endpoints: &str, args: &[&str]) -> Output {
    synod(endpoints, args).output().expect("synod runs")
}

/// Converts output to a string.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Runs `synod` with the words of `line` followed by `extra`. Returns its stdout, or its stderr if it
/// fails.
pub fn try_synod(endpoints: &str, line: &str, extra: &[&str]) -> Result<String, String> {
    let args: Vec<&str> = line.split_whitespace().chain(extra.iter().copied()).collect();
    let output = run(endpoints, &args);
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

#[track_caller]
pub fn succeeds(endpoints: &str, line: &str, extra: &[&str]) -> String {
    match try_synod(endpoints, line, extra) {
        Ok(stdout) => stdout,
        Err(stderr) => panic!("synod {line}: {stderr}"),
    }
}

#[track_caller]
pub fn fails_with(endpoints: &str, line: &str, extra: &[&str], expected: &str) {
    let result = try_synod(endpoints, line, extra);
    assert!(
        result.as_ref().is_err_and(|error| error.contains(expected)),
        "synod {line}: {result:?}"
    );
}
