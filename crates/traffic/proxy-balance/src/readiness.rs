//! Decides whether a balancer accepts visitors. A client tries a host's next address after a refused
//! connection, but not after an error page.
//!
//! **Invariants**
//! - A balancer that hears from the cluster accepts: the others know no more, so they would fail too.
//! - So does one that reaches a single instance: without a quorum, all balancers are cut off at once.

/// Consecutive observations without a reachable instance after which a balancer refuses.
const MISSES_MIN: u8 = 2;

/// A balancer's situation at one moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Connectivity {
    /// It has yet to read the routes or the instances.
    Uninformed,
    Informed,
    /// It is cut off from the cluster, and has tried the instances of its routes.
    CutOff {
        instances: usize,
        reaches_any: bool,
    },
}

/// Whether a balancer's public ports are open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Readiness {
    Starting,
    Accepting { misses: u8 },
    Isolated,
}

impl Readiness {
    /// Returns the state after an observation.
    pub fn next(self, seen: Connectivity) -> Readiness {
        match seen {
            Connectivity::Uninformed => Readiness::Starting,
            Connectivity::CutOff { instances: 1.., reaches_any: false } => match self {
                Readiness::Accepting { misses } if misses + 1 < MISSES_MIN => {
                    Readiness::Accepting { misses: misses + 1 }
                }
                _ => Readiness::Isolated,
            },
            Connectivity::Informed | Connectivity::CutOff { .. } => {
                Readiness::Accepting { misses: 0 }
            }
        }
    }

    /// Returns why connections are refused, if they are.
    pub fn refusal(self) -> Option<&'static str> {
        match self {
            Readiness::Starting => Some("routes, instances or certificates are not loaded yet"),
            Readiness::Accepting { .. } => None,
            Readiness::Isolated => Some("neither the cluster nor any instance can be reached"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// It is uninformed (u), informed (i), or cut off with a reachable (r), a lost (l) or no (n) instance.
    #[test]
    fn only_a_balancer_that_can_serve_nobody_refuses() {
        for (case, observations, expected) in [
            ("a start", "uui", "--+"),
            ("a lost quorum", "irrr", "++++"),
            ("a partition that heals", "illli", "++--+"),
            ("an instance that returns", "illr", "++-+"),
            ("lost packets", "ilrlil", "++++++"),
            ("stopped applications, which prove no partition", "innn", "++++"),
        ] {
            let mut state = Readiness::Starting;
            let mut ports = String::new();
            for seen in observations.chars() {
                state = state.next(match seen {
                    'u' => Connectivity::Uninformed,
                    'i' => Connectivity::Informed,
                    _ => Connectivity::CutOff {
                        instances: usize::from(seen != 'n'),
                        reaches_any: seen == 'r',
                    },
                });
                ports.push(if state.refusal().is_some() { '-' } else { '+' });
            }
            assert_eq!(ports, expected, "{case}");
        }
    }
}
