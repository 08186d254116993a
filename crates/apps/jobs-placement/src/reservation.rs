//! Resource reservations for programs that are not jobs.

use crate::{Allocation, Constraint, Requirements, validate_name};
use serde::{Deserialize, Serialize};

/// Maximum constraints per request.
const CONSTRAINTS_MAX: usize = 16;

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct ReservationRequest {
    /// The resources, all on one machine.
    #[serde(rename = "needs")]
    pub requirements: Requirements,
    /// Constraints on the node.
    pub constraints: Vec<Constraint>,
    /// The fair-share queue.
    pub queue: String,
    /// The priority within the queue, 0 to 100.
    pub priority: u8,
    /// The requester's display name.
    pub owner: String,
    /// The request time, in Unix milliseconds.
    #[serde(rename = "asked_ms")]
    pub requested_ms: u64,
}

impl ReservationRequest {
    /// Validates the request. Errors are user-facing messages.
    pub fn validate(&self) -> Result<(), String> {
        validate_name("queue", &self.queue)?;
        if self.priority > 100 {
            return Err(format!("priority {}: must be 0 to 100", self.priority));
        }
        if self.constraints.len() > CONSTRAINTS_MAX {
            return Err(format!(
                "too many constraints ({}): the limit is {CONSTRAINTS_MAX}",
                self.constraints.len()
            ));
        }
        self.constraints.iter().try_for_each(|c| validate_name("attribute", &c.attribute))?;
        if self.requirements == Requirements::default() {
            return Err("no resources are requested: specify cores or another resource".into());
        }
        self.requirements.validate()
    }

    /// Compares two requests, ignoring owner and time.
    pub fn is_same(&self, other: &ReservationRequest) -> bool {
        let owner = self.owner.clone();
        let asked_ms = self.requested_ms;
        *self == ReservationRequest { owner, requested_ms: asked_ms, ..other.clone() }
    }
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct GrantedReservation {
    pub node: String,
    /// The node's machine, whose resources stay reserved even if the node is gone.
    pub machine: String,
    /// The allocated resources.
    #[serde(rename = "holds")]
    pub allocation: Allocation,
    /// The owner's display name.
    pub owner: String,
    /// The queue it is charged to.
    pub queue: String,
    /// The grant time, in Unix milliseconds.
    pub since_ms: u64,
}
