//! The messages between `synod deploy --adopt` and its agent on Docker's machine.
//!
//! A request is a line of JSON. Its answer is a series of chunks, each after its length, then an empty
//! chunk, and then the result as a line of JSON.

use crate::CliResult;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::process::{Child, ChildStdout};
use synod_adoption::{Engine, Image, Journal, Source, Tier};

/// The agent's first line. A login script may print others before it.
pub(super) const GREETING: &str = "synod docker agent 2";

#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// Selects the project, and locks it. It comes first.
    Open(String),
    /// Returns a [`Report`].
    Inspect,
    Record(Journal),
    Stop(Vec<Tier>),
    /// See [`synod_adoption::Step::ResumeDocker`].
    Resume,
    /// Sends an archive that should have this image.
    SaveImage(Image),
    /// Sends what has changed in some volumes since the last pass of the same stream.
    Pass {
        stream: usize,
        /// By the volumes' names in the stream.
        sources: BTreeMap<String, Source>,
        is_last: bool,
    },
}

#[derive(Serialize, Deserialize)]
pub(super) struct Report {
    pub journal: Option<Journal>,
    pub engine: Engine,
}

/// Writes the chunks of an answer.
pub(super) struct ChunkWriter<W>(pub W);

impl<W: Write> Write for ChunkWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !bytes.is_empty() {
            self.0.write_all(&(bytes.len() as u64).to_le_bytes())?;
            self.0.write_all(bytes)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl<W: Write> ChunkWriter<W> {
    pub fn end(&mut self, result: &CliResult<serde_json::Value>) -> io::Result<()> {
        self.0.write_all(&0u64.to_le_bytes())?;
        writeln!(self.0, "{}", serde_json::json!(result))?;
        self.0.flush()
    }
}

/// Reads the chunks of an answer.
struct ChunkReader<R> {
    input: R,
    unread: u64,
    has_ended: bool,
}

impl<R: Read> Read for ChunkReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unread == 0 && !self.has_ended {
            let mut length = [0; 8];
            self.input.read_exact(&mut length)?;
            self.unread = u64::from_le_bytes(length);
            self.has_ended = self.unread == 0;
        }

        let count = (buffer.len() as u64).min(self.unread) as usize;
        self.input.read_exact(&mut buffer[..count])?;
        self.unread -= count as u64;
        Ok(count)
    }
}

/// A running agent. Dropping it waits until the agent has ended.
pub(super) struct Agent {
    child: Child,
    output: BufReader<ChildStdout>,
}

fn lost(error: impl std::fmt::Display) -> String {
    format!("lost the connection to Docker's machine: {error}")
}

impl Agent {
    pub fn open(mut child: Child, project: &str) -> CliResult<Agent> {
        let output = BufReader::new(child.stdout.take().ok_or("the agent has no output")?);
        let mut agent = Agent { child, output };

        let mut lines = agent.output.by_ref().split(b'\n').map_while(Result::ok);
        if !lines.any(|line| line.ends_with(GREETING.as_bytes())) {
            return Err("cannot run `synod` as root on Docker's machine".into());
        }
        agent.call::<()>(&Request::Open(project.into()))?;
        Ok(agent)
    }

    pub fn call<T: DeserializeOwned>(&mut self, request: &Request) -> CliResult<T> {
        let (result, ()) = self.exchange(request, |_| ())?;
        serde_json::from_value(result).map_err(lost)
    }

    /// Passes an answer's bytes to `consume`. Succeeds only if the agent has sent them all.
    pub fn receive<T>(
        &mut self,
        request: &Request,
        consume: impl FnOnce(&mut dyn Read) -> CliResult<T>,
    ) -> CliResult<T> {
        self.exchange(request, consume)?.1
    }

    fn exchange<T>(
        &mut self,
        request: &Request,
        consume: impl FnOnce(&mut dyn Read) -> T,
    ) -> CliResult<(serde_json::Value, T)> {
        let input = self.child.stdin.as_mut().ok_or("the agent has no input")?;
        input.write_all(format!("{}\n", serde_json::json!(request)).as_bytes()).map_err(lost)?;

        let mut chunks = ChunkReader { input: &mut self.output, unread: 0, has_ended: false };
        let consumed = consume(&mut chunks);
        io::copy(&mut chunks, &mut io::sink()).map_err(lost)?;

        let mut line = String::new();
        self.output.read_line(&mut line).map_err(lost)?;
        let result: CliResult<serde_json::Value> = serde_json::from_str(&line).map_err(lost)?;
        Ok((result?, consumed))
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        // The end of its input ends the agent, which may have to start Docker's containers first.
        drop(self.child.stdin.take());
        let _ = io::copy(&mut self.output, &mut io::sink());
        let _ = self.child.wait();
    }
}
