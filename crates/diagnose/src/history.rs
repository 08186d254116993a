//! Incidents over time: when each began, and when it was over.
//!
//! **Invariant**: what is seen only once is no incident. A node that starts, or a moment in which
//! nobody leads, is none.

use crate::judge::{Diagnosis, Incident};
use serde::Serialize;
use std::collections::VecDeque;

/// Looks in a row that must find an incident before it counts.
const LOOKS: u32 = 3;
/// Incidents that are remembered once they are over.
const KEPT: usize = 200;

/// An incident with its times, ms since 1970.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Past {
    /// What was wrong, as it was seen last.
    #[serde(flatten)]
    pub incident: Incident,
    /// When it was seen first.
    pub from_ms: u64,
    /// When it was seen no more; `None`: it goes on.
    pub until_ms: Option<u64>,
}

struct Open {
    past: Past,
    seen: u32,
}

/// See the file's header.
#[derive(Default)]
pub struct History {
    open: Vec<Open>,
    over: VecDeque<Past>,
}

impl History {
    /// Takes in what was found at a moment. Gives the incidents that begin to count with it, and
    /// those that are over.
    pub fn look(&mut self, at_ms: u64, found: &Diagnosis) -> (Vec<Past>, Vec<Past>) {
        let (mut begun, mut ended) = (Vec::new(), Vec::new());
        let same = |a: &Incident, b: &Incident| (a.cause, &a.node) == (b.cause, &b.node);
        for incident in &found.incidents {
            match self.open.iter_mut().find(|open| same(&open.past.incident, incident)) {
                Some(open) => {
                    open.past.incident = incident.clone();
                    open.seen = open.seen.saturating_add(1);
                    if open.seen == LOOKS {
                        begun.push(open.past.clone());
                    }
                }
                None => {
                    let past = Past { incident: incident.clone(), from_ms: at_ms, until_ms: None };
                    self.open.push(Open { past, seen: 1 });
                }
            }
        }
        self.open.retain(|open| {
            let goes_on = found.incidents.iter().any(|i| same(i, &open.past.incident));
            if !goes_on && open.seen >= LOOKS {
                ended.push(Past { until_ms: Some(at_ms), ..open.past.clone() });
            }
            goes_on
        });
        for past in &ended {
            if self.over.len() == KEPT {
                self.over.pop_front();
            }
            self.over.push_back(past.clone());
        }
        (begun, ended)
    }

    /// Those that count, the newest first.
    pub fn all(&self) -> Vec<Past> {
        let open = self.open.iter().filter(|open| open.seen >= LOOKS);
        let mut all: Vec<Past> =
            open.map(|open| open.past.clone()).chain(self.over.iter().cloned()).collect();
        all.sort_by_key(|past| std::cmp::Reverse(past.from_ms));
        all
    }

    /// When an incident was seen first that is there now.
    pub fn since(&self, incident: &Incident) -> Option<u64> {
        let same = |open: &&Open| {
            (open.past.incident.cause, &open.past.incident.node) == (incident.cause, &incident.node)
        };
        self.open.iter().find(same).map(|open| open.past.from_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::judge::{Certainty, judge};

    fn found(nodes: &[&str]) -> Diagnosis {
        let incident = |node: &&str| Incident {
            cause: "slow disk",
            node: (*node).into(),
            what: String::new(),
            certainty: Certainty::Certain,
            harm: String::new(),
            evidence: Vec::new(),
            remedy: String::new(),
            since_ms: None,
            change: None,
        };
        let incidents = nodes.iter().map(incident).collect();
        Diagnosis { incidents, ..judge(Vec::new(), &[]) }
    }

    #[test]
    fn what_lasts_is_an_incident_with_its_times() {
        let mut history = History::default();
        let mut look = |at, nodes: &[&str]| {
            let (begun, ended) = history.look(at, &found(nodes));
            let names =
                |all: Vec<Past>| all.into_iter().map(|p| p.incident.node).collect::<Vec<_>>();
            (names(begun), names(ended))
        };
        let nothing = (Vec::new(), Vec::new());
        assert_eq!(look(1, &["n1", "n2"]), nothing);
        assert_eq!(look(2, &["n1"]), nothing);
        assert_eq!(look(3, &["n1"]), (vec!["n1".into()], vec![]));
        assert_eq!(look(4, &["n1"]), nothing);
        assert_eq!(look(5, &[]), (vec![], vec!["n1".into()]));
        let all = history.all();
        assert_eq!((all.len(), all[0].from_ms, all[0].until_ms), (1, 1, Some(5)));
    }
}
