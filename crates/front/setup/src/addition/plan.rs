//! Decides whether a machine may be added, whether it gets a vote, and when the one that it replaces leaves.

use crate::removal::plan::Facts;
use synod_join::messages::VOTERS;

/// The machine that the user has named.
#[derive(Clone, Copy, Default)]
pub struct Candidate<'a> {
    pub name: &'a str,
    /// Whether an earlier run has begun to set it up.
    pub has_record: bool,
    /// Whether it has the certificates of some cluster.
    pub is_enrolled: bool,
    /// Whether this cluster has a machine of that name.
    pub is_known: bool,
    /// Whether one of the members is this machine, or has its name.
    pub has_seat: bool,
}

#[derive(PartialEq, Eq, Debug)]
pub struct Course {
    /// Whether the machine runs a node in the end.
    pub is_member: bool,
    /// Whether it proves that it works before the old machine leaves.
    pub joins_first: bool,
}

pub fn plan(new: Candidate<'_>, old: Option<&Facts>, members: usize) -> Result<Course, String> {
    let Candidate { name, has_record, is_enrolled, is_known, has_seat } = new;
    let takes_name = old.is_some_and(|old| old.name == name);
    let frees_seat = old.is_some_and(|old| old.member.is_some());
    if is_enrolled && !is_known {
        return Err(format!(
            "{name} was removed from this cluster, or belongs to another. To use it here, start over there (docs/guides/machines.md#uninstall)"
        ));
    }
    if is_enrolled && takes_name {
        return Err(format!(
            "it has joined as {name} already; `synod machine add USER@HOST` finishes that, if necessary"
        ));
    }
    // An interrupted run may have taken the name already.
    if !is_enrolled && !has_record && (is_known || has_seat) && !takes_name {
        return Err(format!("another machine has the name {name}: change the host name"));
    }
    if let Some(old) = old.filter(|_| is_enrolled && has_seat && frees_seat) {
        return Err(format!(
            "{name} has a vote already, so the cluster would lose one. If you want that, run {}",
            synod_advice::machine_remove(&old.name)
        ));
    }
    // Otherwise a learner's successor would bring about three votes, of which two would remain.
    let can_wait = |old: &Facts| members >= VOTERS || !old.volumes.is_empty();
    Ok(Course {
        is_member: has_seat && !takes_name || members < VOTERS + usize::from(frees_seat),
        joins_first: !takes_name && old.is_some_and(|old| old.is_connected && can_wait(old)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const EMPTY: Candidate<'static> = Candidate {
        name: "d",
        has_record: false,
        is_enrolled: false,
        is_known: false,
        has_seat: false,
    };
    const WORKER: Candidate<'static> =
        Candidate { has_record: true, is_enrolled: true, is_known: true, ..EMPTY };

    fn voter(is_connected: bool) -> Facts {
        Facts {
            name: "a".into(),
            member: Some(Default::default()),
            is_connected,
            ..Facts::default()
        }
    }

    #[test]
    fn working_machine_leaves_only_after_its_successor_has_joined() {
        for (new, is_up) in [(EMPTY, true), (EMPTY, false), (WORKER, true), (WORKER, false)] {
            assert_eq!(
                plan(new, Some(&voter(is_up)), 3),
                Ok(Course { is_member: true, joins_first: is_up })
            );
        }
        let namesake = Candidate { name: "a", is_known: true, has_seat: true, ..EMPTY };
        assert!(!plan(namesake, Some(&voter(true)), 3).unwrap().joins_first);
        assert!(plan(namesake, None, 3).is_err());
    }

    #[test]
    fn worker_takes_a_free_vote_unless_it_was_removed() {
        assert_eq!([2, 3].map(|count| plan(WORKER, None, count).unwrap().is_member), [true, false]);
        assert!(plan(Candidate { is_known: false, ..WORKER }, None, 2).is_err());
    }

    #[test]
    fn voter_replaces_neither_itself_nor_another() {
        for name in ["a", "b"] {
            assert!(
                plan(Candidate { name, has_seat: true, ..WORKER }, Some(&voter(true)), 3).is_err()
            );
        }
    }
}
