//! Runs the steps of an upgrade in a container.

use crate::OpResult;
use crate::cluster::Jobs;
use crate::model::postgres_upgrade::{Server, Task};
use crate::volumes::RemoteCommand;
use synod_jobs_client::exec::FRAME_BYTES_MAX;
use synod_jobs_records::Job;
use synod_jobs_records::volumes::load::running_instance;

const ANSWER_BYTES_MAX: usize = 64 << 20;
/// The last comment of `pg_dumpall`. A shell without `pipefail` hides that program's exit code.
const DUMP_END: &str = "PostgreSQL database cluster dump complete";
const TAIL_BYTES: usize = 256;

/// One run of a container. A server that has restarted may have lost data, so it gets no further step.
pub(super) struct Instance<'a> {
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

    fn start(&self, task: Task) -> OpResult<RemoteCommand> {
        let name = self.job.name.as_str();
        let view = self.jobs.view()?;
        if running_instance(&view, name, self.number).is_none_or(|(_, token)| token != self.token) {
            return Err(format!("{name}/{} has stopped or restarted meanwhile", self.number));
        }

        RemoteCommand::start(self.jobs.context, &view, (name, self.number), &task.script(&self.job))
    }

    /// Returns the output of a step that takes no input.
    pub fn ask(&self, task: Task) -> OpResult<String> {
        let mut command = self.start(task)?;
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

    pub fn describe(&self) -> OpResult<Server> {
        Server::parse(&self.ask(Task::Describe)?)
    }

    /// Passes the output of one step to a step in another container.
    pub fn pipe(&self, export: Task, target: &Instance<'_>, import: Task) -> OpResult {
        let refused = |reason: String| format!("the new version has failed: {reason}");
        let mut receiver = target.start(import)?;
        let mut sender = self.start(export)?;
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

        sender.finish().map_err(|reason| format!("the old version has failed: {reason}"))?;
        if import == Task::Load && !String::from_utf8_lossy(&tail).contains(DUMP_END) {
            return Err("the dump is incomplete".into());
        }
        receiver.finish().map_err(refused)
    }
}
