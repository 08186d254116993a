//! The way from an observation to a verdict. A source returns [`Evidence`], and [`attach`] adds it
//! after the verdict's origin has been placed.
//!
//! **Invariants**
//! - A line is about one service, and names nothing of another application.
//! - Text that a program or a visitor has chosen goes through [`Evidence::quoting`], so that
//!   `synod_diagnose::Audience` can hide it.

use synod_diagnose::{ServiceVerdict, Suspect};

/// Maximum lines that one call of [`attach`] adds, and maximum characters of a quote.
const LINES_MAX: usize = 8;
const QUOTE_CHARS_MAX: usize = 160;

/// The stronger kinds come first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Weight {
    /// It can explain the harm. It precedes the verdict's measurements.
    Cause,
    /// It came just before the harm. It is listed as a cause is, but proves nothing.
    Change,
    /// It describes the harm, or only coincides with it.
    Context,
}

/// One observation about a service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Evidence {
    pub weight: Weight,
    /// The service whose team may read it.
    pub service: String,
    pub line: String,
}

impl Evidence {
    pub fn new(weight: Weight, service: &str, line: String) -> Evidence {
        Evidence { weight, service: service.into(), line }
    }

    /// Writes `SIGNAL of SERVICE (QUOTE) REST`. `signal` must be one that the audience hides.
    pub fn quoting(
        weight: Weight,
        signal: &str,
        service: &str,
        quote: &str,
        rest: &str,
    ) -> Evidence {
        let printable = quote.chars().filter(|c| !c.is_control() && *c != '`');
        let quote: String = printable.take(QUOTE_CHARS_MAX).collect();
        Evidence::new(weight, service, format!("{signal} of {service} ({quote}) {rest}"))
    }
}

/// Adds the strongest evidence to a verdict, and to the suspects from which a team's part is built.
pub(crate) fn attach(verdict: &mut ServiceVerdict, mut found: Vec<Evidence>) {
    found.sort_by_key(|one| (one.weight, one.service != verdict.origin));
    let mut causes = Vec::new();
    for Evidence { weight, service, line } in found.into_iter().take(LINES_MAX) {
        match verdict.suspects.iter_mut().find(|suspect| suspect.service == service) {
            Some(suspect) => suspect.evidence.push(line.clone()),
            None => {
                let evidence = vec![line.clone()];
                verdict.suspects.push(Suspect { service, impact: None, evidence });
            }
        }
        match weight {
            Weight::Cause | Weight::Change => causes.push(line),
            Weight::Context => verdict.evidence.push(line),
        }
    }
    verdict.evidence.splice(..0, causes);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn causes_lead_and_every_line_has_a_suspect_that_owns_it() {
        let mut verdict = ServiceVerdict { evidence: vec!["old".into()], ..Default::default() };
        let mut found = vec![Evidence::new(Weight::Context, "web", "more".into()); 20];
        found.push(Evidence::quoting(Weight::Cause, "a process", "db", "`x`\n", "is stopped"));
        attach(&mut verdict, found);
        assert_eq!(verdict.evidence[..3], ["a process of db (x) is stopped", "old", "more"]);
        assert_eq!((verdict.evidence.len(), verdict.suspects.len()), (LINES_MAX + 1, 2));
    }
}
