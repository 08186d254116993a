//! A baseline without a protocol, which measures the cost of the pump, the commands and the state
//! machines alone. The first replica sends each batch to the others and applies it when the second
//! acknowledges it. All replicas retain as many entries as the cores do. On disk, each one writes
//! and syncs a batch before it forwards or acknowledges it, as every core must, so this is a lower
//! bound.

use crate::RETAINED;
use crate::journal::Journal;
use crate::meter::State;
use crate::pump::{Failure, Replica};
use std::collections::VecDeque;
use std::sync::Arc;

type Batch = Arc<[Vec<u8>]>;

/// A replica that accepts every batch without checks.
pub struct Bare {
    id: u64,
    came: VecDeque<Batch>,
    /// The end of the entries that may be applied.
    ready: usize,
    kept: VecDeque<Batch>,
    commands: u64,
    out: Vec<(u64, Option<Batch>)>,
    journal: Journal,
}

impl Bare {
    fn write(&self, batch: &Batch) {
        for command in batch.iter() {
            self.journal.append(true, |buffer| buffer.extend_from_slice(command));
        }
    }
}

impl Replica for Bare {
    /// A batch, or its acknowledgement.
    type Message = Option<Batch>;

    fn new(id: u64, _: u64, journal: Journal) -> Result<Self, Failure> {
        let came = VecDeque::new();
        let kept = VecDeque::new();
        Ok(Bare { id, came, ready: 0, kept, commands: 0, out: Vec::new(), journal })
    }

    fn tick(&mut self) {}

    fn leads(&self) -> bool {
        self.id == 1
    }

    fn receive(&mut self, from: u64, message: Option<Batch>) -> Result<(), Failure> {
        match message {
            Some(batch) => {
                self.write(&batch);
                self.came.push_back(batch);
                self.ready += 1;
                self.out.push((from, None));
            }
            None => self.ready += usize::from(from == 2),
        }
        Ok(())
    }

    fn propose(&mut self, commands: Vec<Vec<u8>>) -> Result<(), Failure> {
        let batch: Batch = commands.into();
        self.write(&batch);
        self.out.extend([(2, Some(batch.clone())), (3, Some(batch.clone()))]);
        self.came.push_back(batch);
        Ok(())
    }

    fn turn(
        &mut self,
        state: &mut State,
        sent: &mut Vec<(u64, Option<Batch>)>,
    ) -> Result<(), Failure> {
        self.journal.sync()?;
        sent.append(&mut self.out);
        for batch in self.came.drain(..std::mem::take(&mut self.ready)) {
            batch.iter().for_each(|command| state.apply(command));
            self.commands += batch.len() as u64;
            self.kept.push_back(batch);
        }
        while let Some(old) = self.kept.pop_front_if(|b| self.commands > RETAINED + b.len() as u64)
        {
            self.commands -= old.len() as u64;
        }
        Ok(())
    }
}
