//! Finds the programs that run elsewhere, and have stopped answering their scrapes. A dead program sends
//! neither spans nor errors, so nothing else may show that.

use super::{Harm, HarmKind};
use crate::EXAMINED_MAX;
use crate::activity::Activity;
use crate::reader::Reader;
use synod_diagnose_comparison::HISTORY_MS;
use synod_diagnose_ranker::ROUND_MS;
use synod_promql::quoted;

/// The scrape jobs of deployed services and of Synod itself, which other rules watch.
const OWN_JOBS: &str = "deployed|synod(-.*)?";
/// Each must hold two failed scrapes. The longer one suits the default interval of a minute.
const WINDOWS: [&str; 2] = ["35s", "130s"];

/// Returns the service whose requests are known under a scrape job's name, with or without its application.
fn service_of<'a>(job: &'a str, activity: &'a Activity) -> &'a str {
    let suffix = format!("-{job}");
    let mut named = activity.served().filter(|name| *name == job || name.ends_with(&suffix));
    named.next().filter(|_| named.next().is_none()).unwrap_or(job)
}

/// Returns a harm for each scrape job that has had a target up, and now has all down.
pub(super) fn find(reader: &Reader<'_>, activity: &Activity) -> Vec<Harm> {
    let up = format!(r#"up{{job!~"{OWN_JOBS}"}}"#);
    let failing = WINDOWS.map(|window| {
        format!("(max_over_time({up}[{window}]) == 0 and count_over_time({up}[{window}]) > 1)")
    });
    let down = format!("count by (job) ({}) unless on (job) ({up} == 1)", failing.join(" or "));

    let mut harms = Vec::new();
    for (labels, targets) in reader.query(&format!("topk({EXAMINED_MAX}, {down})")) {
        let job = labels.get("job");

        // A target that has been down for longer counts as retired.
        let last_up = format!(
            "max(max_over_time(timestamp(up{{job={}}} == 1)[{HISTORY_MS}ms:{ROUND_MS}ms]))",
            quoted(job)
        );
        let Some((_, last_s)) = reader.query(&last_up).pop() else { continue };

        let service = service_of(job, activity);
        let words = format!("0 of {targets} instances of {service} answer their scrapes");
        harms.push(Harm::new(HarmKind::Down, service, (last_s * 1e3) as u64, words));
    }
    harms
}
