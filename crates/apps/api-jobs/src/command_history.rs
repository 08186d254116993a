//! Remembers the commands that were run in this machine's tasks, which the diagnosis treats as changes.

use std::sync::{Mutex, MutexGuard, PoisonError};
use synod_jobs::digest::CommandRun;
use synod_jobs::exec::{Builtin, Shell};

/// Maximum commands of the machine, and of one job.
const COMMANDS_MAX: usize = 200;
const JOB_COMMANDS_MAX: usize = 32;
/// How long a command is remembered after its end.
const RETENTION_MS: u64 = 7_200_000;
const PROGRAM_CHARS_MAX: usize = 40;
/// Programs whose first argument is the program that does the work.
const WRAPPERS: [&str; 6] = ["env", "nice", "nohup", "sudo", "tini", "dumb-init"];

/// The commands with their shells' IDs, oldest first. A process runs the tasks of one node.
static HISTORY: Mutex<Vec<(String, CommandRun)>> = Mutex::new(Vec::new());

fn history() -> MutexGuard<'static, Vec<(String, CommandRun)>> {
    HISTORY.lock().unwrap_or_else(PoisonError::into_inner)
}

/// By mistake, a command's first word can be a whole command line, or an assignment.
fn file_name(word: &str) -> &str {
    word.split([' ', '=']).next().and_then(|path| path.rsplit('/').next()).unwrap_or_default()
}

/// Returns whether `program` only starts `next`. An option or an assignment may hold a secret.
fn wraps(program: &str, next: &str) -> bool {
    let name = file_name(program);
    (name.contains("entrypoint") || WRAPPERS.contains(&name))
        && !next.starts_with('-')
        && next.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "/._-".contains(c))
}

/// Returns `None` for Synod's own commands that change nothing.
pub(crate) fn program_name(command: &[String]) -> Option<String> {
    match Builtin::parse(command) {
        Some(Builtin::AsUser { command, .. }) => program_name(&command),
        Some(Builtin::Unpack { .. }) => Some("synod cp".into()),
        Some(Builtin::Connect { .. }) => Some("a forwarded port".into()),
        Some(_) => None,
        None => {
            let wrappers = command.windows(2).take_while(|pair| wraps(&pair[0], &pair[1])).count();
            let name = command.get(wrappers).map_or("", |word| file_name(word));
            Some(name.chars().take(PROGRAM_CHARS_MAX).collect())
        }
    }
}

pub(crate) fn record_start(id: &str, shell: &Shell, is_own: bool) {
    // The copy of a volume runs in no job.
    let Some(program) = program_name(&shell.command).filter(|_| !shell.job.is_empty()) else {
        return;
    };
    let mut history = history();
    let own = Vec::from_iter((0..history.len()).filter(|index| history[*index].1.job == shell.job));
    if own.len() >= JOB_COMMANDS_MAX {
        history.remove(own[0]);
    } else if history.len() >= COMMANDS_MAX {
        history.remove(0);
    }
    let run = CommandRun {
        job: shell.job.clone(),
        program,
        user: shell.user.clone().filter(|_| !is_own),
        is_own,
        began_ms: shell.since_ms,
        ended_ms: None,
    };
    history.push((id.into(), run));
}

pub(crate) fn record_end(id: &str, now_ms: u64) {
    if let Some((_, run)) = history().iter_mut().find(|(known, _)| known == id) {
        run.ended_ms = Some(now_ms);
    }
}

/// Returns the commands that are running, or have ended lately.
pub fn recent_commands(now_ms: u64) -> Vec<CommandRun> {
    let mut history = history();
    history.retain(|(_, run)| run.ended_ms.is_none_or(|ms| ms + RETENTION_MS > now_ms));
    history.iter().map(|(_, run)| run.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_name_of_the_program_is_kept() {
        assert_eq!(program_name(&["/bin/mysql".into(), "-phunter2".into()]).unwrap(), "mysql");
        assert_eq!(program_name(&["mysql -phunter/2".into()]).unwrap(), "mysql");
    }

    #[test]
    fn wrapper_gives_way_to_a_program_but_not_to_an_option() {
        let name = |line: &str| program_name(&Vec::from_iter(line.split(' ').map(String::from)));
        assert_eq!(name("/bin/docker-entrypoint.sh nice /bin/gitea admin").unwrap(), "gitea");
        assert_eq!(name("entrypoint -phunter2").unwrap(), "entrypoint");
        assert_eq!(name("env key=hunter2 mysql").unwrap(), "env");
    }
}
