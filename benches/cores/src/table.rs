//! Formats the results as Markdown tables.

use crate::CORES;
use crate::meter::{Sample, Work};

/// How many of [`CORES`] are Synod's.
const OURS: usize = 3;

/// Returns the header of one store's results.
pub fn figures(store: &str) -> String {
    format!(
        "\n{store}:\n\n\
         | bytes, in flight, a call | core | commands/s | CPU ns a command | allocations | messages | p50 µs | p99 µs |\n\
         |---|---|---|---|---|---|---|---|\n"
    )
}

/// Returns the header of the ratios.
pub fn ratios() -> String {
    let mut head = "\nCommands per CPU-second, Synod ÷ the best of the others; p99, Synod ÷ the least of the others:\n\n\
                    | bytes, in flight, a call |"
        .to_owned();
    for (name, _) in &CORES[..OURS] {
        head += &format!(" {name} | p99 |");
    }
    head + " no protocol |\n|---|" + &"---|".repeat(2 * OURS + 1) + "\n"
}

/// Formats one cell of the sweep: a row per core, and a row of ratios.
pub fn add(figures: &mut String, ratios: &mut String, work: &Work, samples: &[Vec<Sample>]) {
    let title = format!("{}, {}, {}", work.payload, work.in_flight, work.batch);
    for ((name, _), samples) in CORES.iter().zip(samples).filter(|(_, s)| !s.is_empty()) {
        let of = |of| Spread::of(samples, of);
        *figures += &format!(
            "| {title} | {name} | {} | {} | {:.2} | {:.3} | {:.1} | {:.1} |\n",
            of(|s| s.per_second).text(),
            of(|s| s.cpu_ns).text(),
            of(|s| s.allocations).median,
            of(|s| s.messages).median,
            of(|s| s.p50_us).median,
            of(|s| s.p99_us).median,
        );
    }
    let least = |side: &[Vec<Sample>], of: fn(&Sample) -> f64| {
        side.iter()
            .filter(|s| !s.is_empty())
            .map(|s| Spread::of(s, of).median)
            .fold(f64::INFINITY, f64::min)
    };
    let (cores, bare) = samples.split_at(samples.len() - 1);
    let (ours, others) = cores.split_at(OURS);
    *ratios += &format!("| {title} |");
    for core in ours {
        let core = std::slice::from_ref(core);
        let cpu = least(others, |s| s.cpu_ns) / least(core, |s| s.cpu_ns);
        let p99 = least(core, |s| s.p99_us) / least(others, |s| s.p99_us);
        *ratios += &format!(" **{cpu:.2}** | {p99:.2} |");
    }
    // The throughput that a core with zero overhead would reach.
    let most = least(others, |s| s.cpu_ns) / least(bare, |s| s.cpu_ns);
    *ratios += &format!(" {most:.2} |\n");
}

/// Returns the header of the failover times.
pub fn successions(rounds: u64) -> String {
    format!(
        "Each row covers {rounds} elections. Times are in simulated milliseconds.\n\n\
         | core | the others notice | median | p99 | least to most |\n|---|---|---|---|---|\n"
    )
}

/// Formats one row of failover times.
pub fn add_succession(table: &mut String, name: &str, closed: bool, mut ms: Vec<u64>) {
    ms.sort_unstable();
    let median = ms[ms.len() / 2];
    let p99 = ms[ms.len() * 99 / 100];
    let least = ms[0];
    let most = ms[ms.len() - 1];
    let notice = if closed { "a closed connection" } else { "its silence" };
    *table += &format!("| {name} | {notice} | {median} | {p99} | {least} to {most} |\n");
}

struct Spread {
    least: f64,
    median: f64,
    most: f64,
}

impl Spread {
    fn of(samples: &[Sample], of: fn(&Sample) -> f64) -> Spread {
        let mut all: Vec<f64> = samples.iter().map(of).collect();
        all.sort_unstable_by(f64::total_cmp);
        Spread { least: all[0], median: all[all.len() / 2], most: all[all.len() - 1] }
    }

    fn text(&self) -> String {
        format!("{:.0} ({:.0} to {:.0})", self.median, self.least, self.most)
    }
}
