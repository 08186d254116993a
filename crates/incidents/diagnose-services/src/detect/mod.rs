//! Finds harm. One test judges whatever is counted (`runs.rs`). The other files read states that are
//! harm in themselves, such as a target that is down.

mod backlogs;
pub(crate) mod errors;
mod exits;
mod inquiries;
pub(crate) mod lost_pages;
mod requests;
mod runs;
mod silence;
mod targets;

use crate::activity::Activity;
use crate::digests::Digests;
use crate::reader::Reader;
use crate::round::Inputs;
use std::collections::BTreeMap;
use std::ops::Range;
use synod_diagnose::{Aspect, Criterion, Evidence, EvidenceKind, Recovery};
use synod_diagnose_ranker::CallGraph;

/// The earlier kinds describe an incident better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum HarmKind {
    Failures,
    Refusals,
    Slowness,
    /// A program that runs elsewhere answers no scrape.
    Down,
    Kills,
    Errors,
    Restarts,
    FewFailures,
    LostPages,
    Silence,
    Backlog,
    /// It is no incident, but its evidence is gathered.
    Inquiry,
}

impl HarmKind {
    /// Returns whether the service's own clients notice it.
    pub fn is_of_requests(self) -> bool {
        use HarmKind::*;
        matches!(self, Failures | Refusals | Slowness | FewFailures | LostPages | Inquiry)
    }

    pub fn headline(self, service: &str) -> String {
        match self {
            HarmKind::Failures | HarmKind::Refusals => format!("Requests to {service} fail"),
            HarmKind::Slowness => format!("Requests to {service} are slow"),
            HarmKind::Down => format!("The service {service} does not answer"),
            HarmKind::Kills => format!("Processes of {service} keep running out of memory"),
            HarmKind::Errors => format!("The service {service} keeps logging a new error"),
            HarmKind::Restarts => format!("The service {service} keeps exiting"),
            HarmKind::FewFailures | HarmKind::Inquiry => format!("Some requests to {service} fail"),
            HarmKind::LostPages => format!("Pages of {service} have lost their content"),
            HarmKind::Silence => format!("The service {service} has almost stopped working"),
            HarmKind::Backlog => format!("The work of {service} is delayed"),
        }
    }

    fn aspect(self) -> Aspect {
        match self {
            HarmKind::Failures | HarmKind::FewFailures | HarmKind::Inquiry => Aspect::Failures,
            HarmKind::Refusals => Aspect::Refusals,
            HarmKind::Slowness => Aspect::Latency,
            HarmKind::LostPages => Aspect::Content,
            HarmKind::Errors | HarmKind::Silence => Aspect::Work,
            HarmKind::Down | HarmKind::Kills | HarmKind::Restarts | HarmKind::Backlog => {
                Aspect::Uptime
            }
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Harm {
    pub kind: HarmKind,
    pub service: String,
    pub since_ms: u64,
    /// The last time at which the service was seen to be well. At night, that is long before the harm.
    pub calm_ms: u64,
    /// The page or the error by which its recovery is judged, and the usual value of that.
    pub part: String,
    pub usual: Option<f64>,
    /// Whether it is only a mild slowness.
    pub is_mild: bool,
    /// Its description comes first.
    pub facts: Vec<Evidence>,
}

impl Harm {
    pub fn new(kind: HarmKind, service: &str, since_ms: u64, description: String) -> Harm {
        let fact = Evidence::new(EvidenceKind::OtherHarm, service, description).since(since_ms);
        Harm {
            kind,
            service: service.into(),
            since_ms,
            calm_ms: since_ms,
            part: String::new(),
            usual: None,
            is_mild: false,
            facts: vec![fact],
        }
    }

    pub fn criterion(&self) -> Criterion {
        let Harm { service, part, usual, since_ms, .. } = self.clone();
        Criterion { service, aspect: self.kind.aspect(), part, usual, since_ms }
    }
}

/// The periods in which each service was harmed.
pub(crate) type Episodes = BTreeMap<String, Vec<Range<u64>>>;

/// The results of a round.
#[derive(Default)]
pub(crate) struct Detected {
    pub harms: Vec<Harm>,
    /// What has become worse, but too little to be harm.
    pub regressions: Vec<Evidence>,
    /// The pages that have lost their content.
    pub lost_pages: Vec<Evidence>,
    /// Describes each worker that has almost stopped, and may have no work.
    pub idle: BTreeMap<String, String>,
}

/// The state between rounds.
#[derive(Default)]
pub(crate) struct Detector {
    runs: runs::Runs,
    pages: lost_pages::Pages,
    silences: silence::Silences,
    inquiries: inquiries::Inquiries,
}

impl Detector {
    pub fn episodes(&self) -> &Episodes {
        &self.runs.ended
    }

    /// Runs a round. `criteria` are those of the open incidents.
    pub fn observe(
        &mut self,
        reader: &Reader<'_>,
        (graph, activity): (&CallGraph<'_>, &Activity),
        (inputs, digests): (&Inputs, &Digests),
        criteria: &[(Criterion, Recovery)],
    ) -> Detected {
        let now_ms = reader.now_ms;

        self.runs.begin_round(criteria, now_ms);
        let (mut harms, regressions) = requests::find(reader, &mut self.runs, &inputs.examples);
        harms.extend(errors::find(reader, &mut self.runs, graph, &inputs.examples));

        self.pages.observe(&digests.pages, criteria, now_ms);
        harms.extend(self.pages.harms(now_ms));

        let (silences, idle) = self.silences.find(activity, graph, now_ms);
        harms.extend(silences);

        harms.extend(exits::find(reader));
        harms.extend(targets::find(reader, activity));
        harms.extend(backlogs::find(reader, graph));
        harms.extend(self.inquiries.find(reader, &inputs.failing_sites));

        Detected { harms, regressions, lost_pages: self.pages.describe(), idle }
    }
}
