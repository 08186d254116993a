//! Finds the services whose processes keep being killed for lack of memory, or keep exiting.

use super::{Harm, HarmKind};
use crate::reader::Reader;
use crate::service_signals::{EXITS, KILLS, MEMORY_LIMIT, SERVICE};
use crate::{EXAMINED_MAX, NEAR_MS};
use synod_diagnose::{Evidence, EvidenceKind};
use synod_diagnose_comparison::{HISTORY_MS, LEAD_MS};
use synod_diagnose_ranker::Unit;
use synod_promql::quoted;

/// Each kind of harm, its counter, the least count, and the longest pause between two events, ms.
const LOOPS: [(HarmKind, &str, f64, u64); 2] =
    [(HarmKind::Kills, KILLS, 2.0, 2 * NEAR_MS), (HarmKind::Restarts, EXITS, 3.0, LEAD_MS)];

fn describe_kills(reader: &Reader<'_>, service: &str, count: f64) -> Evidence {
    let limit =
        reader.query(&format!("max({MEMORY_LIMIT}{{{SERVICE}={}}})", quoted(service))).pop();
    let limit = limit.map(|(_, bytes)| format!(", with a limit of {}", Unit::Bytes.format(bytes)));

    let words = format!("{count} processes of {service} were killed for lack of memory");
    Evidence::new(EvidenceKind::MemoryKills, service, words + &limit.unwrap_or_default())
        .with_remedy(format!("raise the memory limit of {service}, and deploy it again"))
}

pub(super) fn find(reader: &Reader<'_>) -> Vec<Harm> {
    let mut harms = Vec::new();
    for (kind, metric, count_min, pause_ms) in LOOPS {
        // A release resets the count of kills, and so ends their harm.
        let rising =
            format!("count by ({SERVICE}) (increase({metric}[{LEAD_MS}ms]) > 0 and {metric} > 0)");

        for (labels, _) in reader.query(&format!("topk({EXAMINED_MAX}, {rising})")) {
            let service = labels.get(SERVICE);
            let from_ms = reader.now_ms.saturating_sub(HISTORY_MS);

            // One exit of each instance is no loop.
            let counters = reader.counters(metric, &[(SERVICE, service)], ["task"], from_ms);
            let loops = counters.into_values().filter_map(|mut counter| {
                counter.increases.sort_by_key(|(at_ms, _)| *at_ms);
                let latest =
                    counter.increases.chunk_by(|a, b| b.0 - a.0 <= pause_ms).next_back()?;

                let count: f64 = latest.iter().map(|(_, count)| count).sum();
                let goes_on = latest.last()?.0 + LEAD_MS >= reader.now_ms;
                (goes_on && count >= count_min && latest.len() > 1).then_some((latest[0].0, count))
            });
            let Some((since_ms, count)) = loops.min_by_key(|(since_ms, _)| *since_ms) else {
                continue;
            };

            let words = format!("{service} has exited unexpectedly {count} times");
            let harm = Harm::new(kind, service, since_ms, words);
            harms.push(match kind {
                HarmKind::Kills => Harm {
                    facts: vec![describe_kills(reader, service, count).since(since_ms)],
                    ..harm
                },
                _ => harm,
            });
        }
    }
    harms
}
