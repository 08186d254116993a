//! The attributes by which a node reports its own health to the scheduler.

use crate::{Constraint, Offer, Operator};

/// Marks a node that has no disk space for the output of tasks. It gets no new tasks.
pub const DISK_FULL_ATTRIBUTE: (&str, &str) = ("synod.disk-full", "1");
/// Marks a node that lost its session a short time ago. It ranks behind all other nodes.
pub const RECOVERING_ATTRIBUTE: (&str, &str) = ("synod.recovering", "1");

/// Returns the constraint that excludes nodes with a full disk.
pub fn disk_not_full() -> Constraint {
    let (attribute, value) = DISK_FULL_ATTRIBUTE;
    Constraint { attribute: attribute.into(), operator: Operator::IsNot, value: value.into() }
}

impl Offer {
    pub(crate) fn is_recovering(&self) -> bool {
        self.attributes.contains_key(RECOVERING_ATTRIBUTE.0)
    }
}
