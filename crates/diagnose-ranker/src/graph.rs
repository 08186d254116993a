//! Which service calls which.

use std::collections::{BTreeMap, BTreeSet};

type Edges<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// The known calls between services. It may have cycles.
#[derive(Default)]
pub struct CallGraph<'a> {
    callees: Edges<'a>,
    callers: Edges<'a>,
}

fn reachable<'a>(edges: &Edges<'a>, from: &str) -> BTreeSet<&'a str> {
    let (mut found, mut next) = (BTreeSet::new(), vec![from]);
    while let Some(name) = next.pop() {
        for &other in edges.get(name).into_iter().flatten() {
            if other != from && found.insert(other) {
                next.push(other);
            }
        }
    }
    found
}

impl<'a> CallGraph<'a> {
    /// Builds the graph from pairs of caller and callee.
    pub fn new(calls: impl IntoIterator<Item = (&'a str, &'a str)>) -> CallGraph<'a> {
        let mut graph = CallGraph::default();
        for (caller, callee) in calls.into_iter().filter(|(caller, callee)| caller != callee) {
            graph.callees.entry(caller).or_default().insert(callee);
            graph.callers.entry(callee).or_default().insert(caller);
        }
        graph
    }

    pub(crate) fn callees(&self, of: &str) -> Vec<&'a str> {
        self.callees.get(of).into_iter().flatten().copied().collect()
    }

    pub(crate) fn callers(&self, of: &str) -> Vec<&'a str> {
        self.callers.get(of).into_iter().flatten().copied().collect()
    }

    /// Returns the services that `of` calls, directly or not.
    pub(crate) fn below(&self, of: &str) -> BTreeSet<&'a str> {
        reachable(&self.callees, of)
    }

    /// Returns the services that call `of`, directly or not.
    pub(crate) fn above(&self, of: &str) -> BTreeSet<&'a str> {
        reachable(&self.callers, of)
    }
}
