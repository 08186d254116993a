//! The call graph between services.

use std::collections::{BTreeMap, BTreeSet};

type Edges<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// The known calls between services. It may have cycles.
#[derive(Default)]
pub struct CallGraph<'a> {
    callees: Edges<'a>,
    callers: Edges<'a>,
}

fn reachable<'a>(edges: &Edges<'a>, from: &str) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::new();
    let mut next = vec![from];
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

    /// Returns the services that `service` calls directly.
    pub fn callees(&self, service: &str) -> Vec<&'a str> {
        self.callees.get(service).into_iter().flatten().copied().collect()
    }

    /// Returns the services that call `service` directly.
    pub fn callers(&self, service: &str) -> Vec<&'a str> {
        self.callers.get(service).into_iter().flatten().copied().collect()
    }

    /// Returns the services that `service` calls, directly or indirectly.
    pub fn downstream(&self, service: &str) -> BTreeSet<&'a str> {
        reachable(&self.callees, service)
    }

    /// Returns the services that call `service`, directly or indirectly.
    pub fn upstream(&self, service: &str) -> BTreeSet<&'a str> {
        reachable(&self.callers, service)
    }

    /// Returns the other services that calls in either direction link to `service`.
    pub fn linked(&self, service: &str) -> BTreeSet<&'a str> {
        let mut edges = self.callees.clone();
        for (callee, callers) in &self.callers {
            edges.entry(callee).or_default().extend(callers);
        }
        reachable(&edges, service)
    }
}
