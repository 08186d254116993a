//! Resource reservations for programs that are not jobs.

use crate::{Constraint, Holds, Needs, check_name};
use serde::{Deserialize, Serialize};

/// Maximum constraints per request.
const CONSTRAINTS_MAX: usize = 16;

/// A reservation request.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Ask {
    /// The resources, all on one machine.
    pub needs: Needs,
    /// Constraints on the node.
    pub constraints: Vec<Constraint>,
    /// The fair-share queue.
    pub queue: String,
    /// The priority within the queue, 0 to 100.
    pub priority: u8,
    /// The requester's display name.
    pub owner: String,
    /// The request time, Unix time, ms.
    pub asked_ms: u64,
}

impl Ask {
    /// Validates the request. Errors are user-facing messages.
    pub fn check(&self) -> Result<(), String> {
        check_name("queue", &self.queue)?;
        if self.priority > 100 {
            return Err(format!("priority {}: it is 0 to 100", self.priority));
        }
        if self.constraints.len() > CONSTRAINTS_MAX {
            return Err(format!(
                "{} constraints: say at most {CONSTRAINTS_MAX}",
                self.constraints.len()
            ));
        }
        self.constraints.iter().try_for_each(|c| check_name("attribute", &c.attribute))?;
        if self.needs == Needs::default() {
            return Err("nothing is asked for: say how many cores, or what else".into());
        }
        self.needs.check()
    }

    /// Compares two requests, ignoring owner and time.
    pub fn is_same(&self, other: &Ask) -> bool {
        let (owner, asked_ms) = (self.owner.clone(), self.asked_ms);
        *self == Ask { owner, asked_ms, ..other.clone() }
    }
}

/// A granted reservation.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Held {
    /// The node.
    pub node: String,
    /// The node's machine, whose resources stay reserved even if the node is gone.
    pub machine: String,
    /// The allocated resources.
    pub holds: Holds,
    /// The owner's display name.
    pub owner: String,
    /// The queue it is charged to.
    pub queue: String,
    /// The grant time, Unix time, ms.
    pub since_ms: u64,
}
