//! Runs the program of an [attached](synod_jobs::Job::is_attached) task with a client's streams.
//!
//! **Invariant**: the program runs only while its client is connected, so a client that is killed
//! leaves nothing running. Its output goes to the client alone.

use crate::exec::{self, Client, Streams};
use crate::hooks::Runner;
use crate::main_process::Supervised;
use crate::shim::{
    AgentConnection, AgentEvent, LaunchSpec, ShimCommand, ShimReport, supervise, watch_container,
};
use std::io;
use std::time::Duration;
use synod_jobs::RunEnd;
use synod_jobs::exec::{Builtin, ExecRequest, FrameKind};
use synod_jobs_containers::Network;
use synod_process::{GroupGuard, Program, Tracking};
use tokio::net::UnixListener;
use tokio::net::unix::{OwnedReadHalf, pipe};
use tokio::sync::mpsc;

/// How long a task waits for its client.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(60);

async fn accept(listener: &UnixListener) -> io::Result<(ExecRequest, OwnedReadHalf, Client)> {
    tokio::time::timeout(ATTACH_TIMEOUT, async {
        loop {
            match exec::read_request(listener.accept().await?.0).await {
                Ok(found) if Builtin::parse(&found.0.command) == Some(Builtin::Attach) => {
                    return Ok(found);
                }
                _ => {}
            }
        }
    })
    .await
    .unwrap_or_else(|_| Err(io::Error::other("the `synod run` that submitted it is gone")))
}

/// Answers the agent until it withdraws the task.
async fn follow_agent(agent: &mut AgentConnection, deadline_ms: &mut u64) -> io::Error {
    loop {
        match agent.next().await {
            AgentEvent::Command(ShimCommand::Deadline(later @ 1..)) => *deadline_ms = later,
            _ => return io::Error::other("it was stopped before its client attached"),
        }
    }
}

pub(crate) async fn run(
    exec_args: &[String],
    spec: &mut LaunchSpec,
    agent: &mut AgentConnection,
    mut network: Option<Network>,
) -> io::Result<ShimReport> {
    let listener = exec::listen(&spec.dir)?;
    // The client finds this machine in the record of the running task.
    agent.send(&ShimReport::Started).await;
    let (request, reader, client) = tokio::select! {
        accepted = accept(&listener) => accepted?,
        error = follow_agent(agent, &mut spec.deadline_ms) => return Err(error),
    };
    if spec.deadline_ms <= synod_client::since_boot_ms() {
        return Ok(ShimReport::DeadlineMissed);
    }
    let spec = &*spec;
    let mut command = spec.command_for(exec_args, &spec.command)?;
    let streams = Streams::open(&mut command, request.terminal.as_ref())?;
    let program = Program::start(&mut command, Tracking::All)?;
    drop(command);
    let _guard = program.pid().map(GroupGuard::new).transpose()?;
    let task = Supervised::new(&program, spec);
    let (_no_gaps, gaps) = mpsc::channel(1);

    // The client's streams are the program's alone, so the hooks' output is dropped.
    let (dropped, output) = io::pipe()?;
    let mut dropped = pipe::Receiver::from_owned_fd(dropped.into())?;
    synod_task::spawn(async move { tokio::io::copy(&mut dropped, &mut tokio::io::sink()).await });
    let runner = Runner { exec_args, spec, output: &output };

    let supervised = async {
        let end = tokio::select! {
            end = supervise(&task, runner, agent, gaps) => end,
            never = exec::serve(Some(listener), exec_args, spec) => match never {},
            error = watch_container(&task, &mut network) => Err(error),
        };
        program.kill();
        end
    };
    let (end, mut code) = tokio::join!(supervised, streams.relay(&program, reader, &client));
    if let Some(network) = &network {
        network.flush().await;
    }
    let Some((end, failure)) = end? else { return Ok(ShimReport::DeadlineMissed) };
    if let Some(failure) = failure {
        let _ = client.send(FrameKind::Stderr, failure.message.as_bytes()).await;
        code = code.map(|_| failure.code);
    }
    let end = match code {
        Ok(code) => {
            let _ = client.send(FrameKind::Exit, &[code as u8]).await;
            end
        }
        Err(_) => RunEnd::Stopped,
    };
    Ok(ShimReport::Ended { end, stderr: String::new() })
}
