//! History checkers that are independent of the simulator.

pub mod linearizability;
pub mod serializability;

#[cfg(test)]
mod histories;
