//! Runs the steps of an upgrade or a copy in a container.

use crate::OpResult;
use crate::cluster::Jobs;
use crate::volumes::RemoteCommand;
use synod_jobs_client::exec::FRAME_BYTES_MAX;
use synod_jobs_records::Job;
use synod_jobs_records::volumes::load::running_instance;
use synod_jobs_rules::volumes::databases::Script;

const ANSWER_BYTES_MAX: usize = 64 << 20;
/// The last comment of `pg_dumpall`. A shell without `pipefail` hides that program's exit code.
const DUMP_END: &str = "PostgreSQL database cluster dump complete";
const TAIL_BYTES: usize = 256;

/// A step that runs in a container.
pub(crate) trait Errand {
    /// What errors call the sender and the receiver of a pipe.
    const PARTIES: [&'static str; 2];

    fn script_for(&self, job: &Job) -> Script;

    /// Returns whether its input is from `pg_dumpall`, and must have that program's last line.
    fn needs_whole_dump(&self) -> bool;
}

/// One run of a container. A server that has restarted may have lost data, so it gets no further step.
pub(crate) struct Instance<'a> {
    jobs: &'a Jobs<'a>,
    job: Job,
    number: u32,
    token: i64,
}

impl<'a> Instance<'a> {
    pub fn find(jobs: &'a Jobs<'a>, job: &Job, number: u32) -> OpResult<Instance<'a>> {
        let token = running_instance(&jobs.view()?, &job.name, number).map(|(_, token)| token);
        let token = token.ok_or_else(|| format!("{}/{number} is not running", job.name))?;
        Ok(Instance { jobs, job: job.clone(), number, token })
    }

    pub fn start(&self, task: &impl Errand) -> OpResult<RemoteCommand> {
        let name = self.job.name.as_str();
        let view = self.jobs.view()?;
        if running_instance(&view, name, self.number).is_none_or(|(_, token)| token != self.token) {
            return Err(format!("{name}/{} has stopped or restarted meanwhile", self.number));
        }

        RemoteCommand::start(
            self.jobs.context,
            &view,
            (name, self.number),
            &task.script_for(&self.job),
        )
    }

    /// Returns the output of a step that takes no input.
    pub fn ask(&self, task: impl Errand) -> OpResult<String> {
        let mut command = self.start(&task)?;
        command.end_input();

        let mut answer = Vec::new();
        while let Some(piece) = command.next_output()? {
            answer.extend(piece);
            if answer.len() > ANSWER_BYTES_MAX {
                return Err("the database has too many tables to compare".into());
            }
        }

        command.finish()?;
        Ok(String::from_utf8_lossy(&answer).into_owned())
    }

    /// Passes the output of one step to a step in another container.
    pub fn pipe<T: Errand>(&self, export: T, target: &Instance<'_>, import: T) -> OpResult {
        let [exporter, importer] = T::PARTIES;
        let refused = |reason: String| format!("{importer} has failed: {reason}");
        let mut receiver = target.start(&import)?;
        let mut sender = self.start(&export)?;
        sender.end_input();

        let progress = self.jobs.context.progress();
        let mut bytes = 0;
        let mut tail = Vec::new();
        while let Some(output) = sender.next_output()? {
            for piece in output.chunks(FRAME_BYTES_MAX) {
                if !receiver.send(piece)? {
                    receiver.finish().map_err(refused)?;
                    return Err(refused("it has not read all of its input".into()));
                }
            }

            bytes += output.len() as u64;
            progress("loading", bytes, None);
            tail.extend(output);
            tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
        }

        sender.finish().map_err(|reason| format!("{exporter} has failed: {reason}"))?;
        if import.needs_whole_dump() && !String::from_utf8_lossy(&tail).contains(DUMP_END) {
            return Err("the dump is incomplete".into());
        }
        receiver.finish().map_err(refused)
    }
}
