//! Answers the queries of rules over events.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use synod_diagnose_collector::viewer::Viewers;
use synod_event_service::Events;
use synod_events::{Error, Gap, Plan, Request, label, nanos};
use synod_jobs_records::DEFAULT_APPLICATION;
use synod_kv_coordination::Principal;
use synod_kv_services::access::run_as;
use synod_monitor::{EventAnswer, EventQuery, EventSource};
use synod_promql::Labels;

/// Stands for a node in a rule's missing data, if stored events cannot be read.
const STORE: &str = "the store of events";

/// The time since which each node has not answered; Unix time, ns.
#[derive(Default)]
struct Outages(BTreeMap<String, i64>);

impl Outages {
    /// Takes the nodes that have not answered a query, and returns those that can have events from
    /// `start_ns` on. The others have been away for all that time.
    fn update(&mut self, silent: BTreeSet<String>, start_ns: i64, now_ns: i64) -> BTreeSet<String> {
        self.0.retain(|node, _| silent.contains(node));

        let matters = |node: &String| *self.0.entry(node.clone()).or_insert(now_ns) >= start_ns;
        silent.into_iter().filter(matters).collect()
    }
}

/// Renames the label `service` of a result from one application's events if it names another's job. Whoever
/// pushes events chooses that label, and it decides which team hears of an alert.
///
/// `named` is the only application that the query reads, and `jobs` has the application of each job.
fn disown(labels: Labels, named: Option<&str>, jobs: &BTreeMap<String, String>) -> Labels {
    let service = labels.get(label::SERVICE);
    let origin = named.unwrap_or(labels.get(label::APPLICATION));

    // Only an administrator can push events that belong to no application.
    let is_team = !["", DEFAULT_APPLICATION].contains(&origin);
    match jobs.get(service) {
        Some(owner) if is_team && owner != origin => {
            labels.with(label::SERVICE, "").with("exported_service", service)
        }
        _ => labels,
    }
}

pub(crate) fn source(events: Events, viewers: Viewers) -> EventSource {
    let outages = Arc::<Mutex<Outages>>::default();

    Box::new(move |query| {
        let (events, viewers, outages) = (events.clone(), viewers.clone(), outages.clone());
        synod_task::boxed(run_as(Principal::Member, async move {
            answer(&events, &viewers, &outages, query).await.map_err(|error| error.to_string())
        }))
    })
}

async fn answer(
    events: &Events,
    viewers: &Viewers,
    outages: &Mutex<Outages>,
    EventQuery { query, at_ms, owner }: EventQuery,
) -> Result<EventAnswer, Error> {
    let at_ns = nanos(at_ms.max(0).unsigned_abs());
    let request = Request { query, until_ns: Some(at_ns), ..Request::default() };

    let plan = Plan::new(request.clone(), at_ns, 0)?;
    let start_ns = plan.scans().map(|scan| plan.requested_window(scan).start).min();

    let answer = match &owner {
        Some(own) => {
            events
                .query_application(&Principal::Member, (&own.application, own.since_ms), request)
                .await?
        }
        None => events.query(&Principal::Member, request).await?,
    };

    // An application's rule is confined later, whatever its labels are.
    let jobs = match owner {
        Some(_) => BTreeMap::new(),
        None => viewers.owners().await.ok_or(Error::Unavailable("cannot read the jobs".into()))?,
    };
    let named = BTreeSet::from_iter(plan.scans().map(|scan| plan.named_application(scan)));
    let named = named.first().copied().flatten().filter(|_| named.len() == 1);

    let mut silent = BTreeSet::new();
    let mut is_unreadable = false;
    for report in answer.gaps {
        match report.gap {
            Gap::Unreachable { node } => silent.extend([node]),
            Gap::Unreadable { .. } => is_unreadable = true,
            // These events will not turn up, so waiting for them would hold an alert for nothing.
            _ => {}
        }
    }
    let mut outages = outages.lock().unwrap_or_else(PoisonError::into_inner);
    let mut missing_nodes =
        outages.update(silent, start_ns.unwrap_or(i64::MAX), nanos(synod_clock::now_ms()));
    missing_nodes.extend(is_unreadable.then(|| STORE.to_owned()));

    let series = answer.series.into_iter().flatten();
    let samples = series.filter_map(|one| {
        Some((disown(Labels::new(one.labels), named, &jobs), one.points.last()?.1))
    });
    Ok(EventAnswer { samples: samples.collect(), missing_nodes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_of_one_team_raise_no_alert_in_anothers_name() {
        let jobs = [("blog-web".to_owned(), "blog".to_owned())].into();

        for (named, application, is_kept) in [
            (None, "shop", false),
            (Some("shop"), "", false),
            (None, "blog", true),
            (None, "", true),
        ] {
            let labels = Labels::new([("service", "blog-web"), ("application", application)]);
            assert_eq!(
                disown(labels.clone(), named, &jobs) == labels,
                is_kept,
                "{named:?} {labels}"
            );
        }
    }

    #[test]
    fn dead_node_matters_until_the_range_has_passed_its_death() {
        let mut outages = Outages::default();
        let mut is_missing = |is_silent: bool, now_ns: i64| {
            let silent = is_silent.then(|| "n2".to_owned()).into_iter().collect();
            !outages.update(silent, now_ns - 60, now_ns).is_empty()
        };

        assert_eq!([100, 160, 161].map(|now_ns| is_missing(true, now_ns)), [true, true, false]);
        assert!(!is_missing(false, 170));
        assert!(is_missing(true, 180));
    }
}
