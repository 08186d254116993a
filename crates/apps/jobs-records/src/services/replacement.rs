//! Tells a planned restart, for which balancers hold requests, from a stop that may last.

use crate::{Job, Preemptor, StopReason};

impl StopReason {
    /// Returns whether another instance of the service is meant to start as soon as this one has ended.
    pub fn has_successor(&self, job: &Job) -> bool {
        let StopReason::Preempted { preemptor } = self else { return false };
        match preemptor {
            Preemptor::Update { .. }
            | Preemptor::Restart
            | Preemptor::VolumeChange
            | Preemptor::Hang
            | Preemptor::Leak => true,
            // A service that is tied to its machine waits for that to return.
            Preemptor::Drain | Preemptor::Shutdown => {
                job.volumes.is_empty() && job.named_node().is_none()
            }
            Preemptor::Job { .. } => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::VolumeMount;

    #[test]
    fn only_an_update_a_restart_or_a_move_has_a_successor() {
        let free = Job::service("web");
        let tied = Job { volumes: vec![VolumeMount::new("data", "/data")], ..free.clone() };
        let by = |preemptor| StopReason::Preempted { preemptor };
        for (reason, expected) in [
            (by(Preemptor::Update { job: "web".into(), version: 2 }), [true, true]),
            (by(Preemptor::VolumeChange), [true, true]),
            (by(Preemptor::Shutdown), [true, false]),
            (by(Preemptor::Job { name: "urgent".into() }), [false, false]),
            (StopReason::Stopped, [false, false]),
        ] {
            assert_eq!([&free, &tied].map(|job| reason.has_successor(job)), expected, "{reason:?}");
        }
    }
}
