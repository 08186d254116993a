//! The present state of one service's resources.

use crate::table::samples;
use crate::{Limit, StatedLimits, Subject, Table};
use std::collections::BTreeMap;
use synod_forecast::Resource;
use synod_jobs::digest::{ProgramUsage, TaskDigest};
use synod_promql::{Series, SeriesSource};

/// A program that fails at a limit frees a little, so samples seldom show all of it in use.
const REACHED_SHARE: f64 = 0.9;
const WINDOW_MS: u64 = 30_000;

/// One resource over the last 30 seconds.
#[derive(Clone, PartialEq, Debug)]
pub struct Row {
    pub subject: Subject,
    /// The highest use, or for CPU time the mean in cores.
    pub used: f64,
    pub limit: Option<Limit>,
    pub is_reached: bool,
    /// The program that holds most of it, or for connections the calling service. It may be unknown.
    pub holder: Option<String>,
}

/// Returns a counter's increase for each second. A new run begins at zero.
fn rate(series: &Series) -> Option<f64> {
    let pairs = || samples(series).zip(samples(series).skip(1));
    let increase: f64 = pairs().map(|((_, one), (_, next))| (next - one).max(0.0)).sum();
    let ms: u64 = pairs().map(|((one_ms, _), (next_ms, _))| next_ms - one_ms).sum();
    (ms > 0).then(|| increase * 1e3 / ms as f64)
}

fn holding_program(subject: &Subject, tasks: &[TaskDigest]) -> Option<String> {
    let task =
        tasks.iter().find(|task| task.job == subject.service && task.instance == subject.name)?;
    let amount: fn(&ProgramUsage) -> f64 = match subject.resource {
        Resource::Cpu => |program| program.cores,
        Resource::Memory => |program| program.resident_bytes as f64,
        Resource::OpenFiles => |program| program.open_files as f64,
        Resource::Processes => |program| program.processes.into(),
        _ => return None,
    };

    let top = task.programs.iter().max_by(|a, b| amount(a).total_cmp(&amount(b)))?;
    (amount(top) > 0.0).then(|| top.name.clone())
}

/// Returns a service's rows, by resource and name. `tasks` are the nodes' digests of the same time.
pub fn rows(
    source: &dyn SeriesSource,
    (service, stated): (&str, Option<&StatedLimits>),
    tasks: &[TaskDigest],
    now_ms: u64,
) -> Result<Vec<Row>, String> {
    let table = Table::read(source, stated.map(|own| (service, own)), Some(service), now_ms)?;
    let times_ms = (now_ms.saturating_sub(WINDOW_MS), now_ms);

    let mut uses = BTreeMap::new();
    table.read_samples(times_ms, &mut |subject, samples| {
        let peak = samples.map(|(_, value)| value).chain(uses.get(&subject).copied());
        uses.extend(peak.reduce(f64::max).map(|peak| (subject, peak)));
    })?;

    // A node without cgroups does not count processes.
    uses.retain(|subject, used| subject.resource != Resource::Processes || *used > 0.0);

    let rates = |metric| -> Result<BTreeMap<Subject, f64>, String> {
        let all = table.of_services(metric, "service", times_ms)?;
        let row =
            |one: &Series| Some((Subject::of_instance(Resource::Cpu, &one.labels), rate(one)?));
        Ok(all.iter().filter_map(row).collect())
    };
    uses.extend(rates("synod_task_cpu_seconds_total")?);
    let throttled = rates("synod_task_cpu_throttled_seconds_total")?;

    let callers = table.connections(now_ms)?.remove(service).unwrap_or_default();
    let top_caller = callers.into_iter().max_by(|a, b| a.1.total_cmp(&b.1));

    let row = |(subject, used): (Subject, f64)| {
        let limit = table.limit(&subject, used);

        // Bursts are held back although the mean is far below the limit.
        let is_throttled =
            throttled.get(&subject).is_some_and(|share| *share > 1.0 - REACHED_SHARE);
        let is_reached =
            limit.is_some_and(|limit| is_throttled || used >= REACHED_SHARE * limit.amount);

        let holder = match subject.resource {
            Resource::Connections => top_caller.clone().map(|(caller, _)| caller),
            _ => holding_program(&subject, tasks),
        };
        Row { subject, used, limit, is_reached, holder }
    };
    Ok(uses.into_iter().map(row).collect())
}
