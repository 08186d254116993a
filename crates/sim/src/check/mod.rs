//! History checkers that are independent of the simulator.

pub mod linear;
pub mod serial;

#[cfg(test)]
mod histories;
