//! Summarises the tables of the benchmarks in a short table and a chart.

use super::{PAGES, page_of, publish};
use Better::{Higher, Lower};
use Source::{Bold, Columns, Rows};
use std::fmt::Write;
use std::path::Path;

const CHART: &str = "docs/images/performance.svg";

#[derive(Clone, Copy)]
enum Better {
    Higher,
    Lower,
}

/// Where a section has its figures. A row is named by a part of its text, and a column by its header.
enum Source {
    /// Each row's bold ratio.
    Bold(Better),
    /// These columns of Synod's row and of the peer's.
    Columns(&'static str, &'static [(&'static str, Better)]),
    /// The times in one column, for pairs of Synod's row and the peer's.
    Rows(&'static str, &'static [(&'static str, &'static str)]),
}

const PROXY_COLUMNS: &[(&str, Better)] = &[("requests/s", Higher), ("MiB/s", Higher)];
const SERIES_COLUMNS: &[(&str, Better)] = &[
    ("samples per CPU s", Higher),
    ("KiB per series", Lower),
    ("bytes per sample", Lower),
    ("20 queries, s", Lower),
    ("ready after kill -9, s", Lower),
    ("samples scraped per CPU s", Higher),
];
const HADOOP_ROWS: &[(&str, &str)] =
    &[("| 200 | Synod", "| 200 | Hadoop"), ("| 2000 | Synod", "| 2000 | Hadoop")];
const SPARK_ROWS: &[(&str, &str)] =
    &[("| 200 | Synod", "| 200 | Spark"), ("| 2000 | Synod", "| 2000 | Spark")];
const RESTORE_ROWS: &[(&str, &str)] =
    &[("`synod keyspace snapshot restore`", "`etcdutl snapshot restore`")];

/// The lines of the summary: a title, the command that writes the section, and its figures.
const COMPARISONS: [(&str, &str, Source); 17] = [
    ("keys vs. etcd", "etcd", Bold(Higher)),
    ("keys vs. etcd, one large node", "many-keys", Bold(Higher)),
    ("restore vs. etcdutl", "takeover", Rows("cost", RESTORE_ROWS)),
    ("znodes vs. ZooKeeper", "zookeeper", Bold(Higher)),
    ("locks vs. ZooKeeper", "locks", Bold(Higher)),
    ("keys vs. Consul", "consul", Bold(Higher)),
    ("objects vs. MinIO", "objects", Bold(Higher)),
    ("backups vs. restic", "restic", Bold(Lower)),
    ("load balancing vs. HAProxy", "proxies", Columns("| HAProxy", PROXY_COLUMNS)),
    ("load balancing vs. nginx", "proxies", Columns("| nginx", &[("requests/s", Higher)])),
    ("HTTPS to a container vs. HAProxy", "visitors", Bold(Higher)),
    ("containers vs. Docker", "docker", Bold(Higher)),
    ("monitoring vs. Prometheus", "series", Columns("| Prometheus", SERIES_COLUMNS)),
    ("monitoring vs. VictoriaMetrics", "series", Columns("| VictoriaMetrics", SERIES_COLUMNS)),
    ("MapReduce vs. sort", "sort", Bold(Lower)),
    ("word count vs. Hadoop", "words", Rows("time, s", HADOOP_ROWS)),
    ("word count vs. Spark", "words", Rows("time, s", SPARK_ROWS)),
];

/// The ratios of one comparison, in ascending order. Above 1, Synod is better.
struct Summary {
    title: &'static str,
    link: String,
    commit: String,
    ratios: Vec<f64>,
}

fn cells(row: &str) -> impl Iterator<Item = &str> {
    row.split('|').map(str::trim)
}

/// Parses the number at the start of a text.
fn number(text: &str) -> Option<f64> {
    text.split(|c: char| !c.is_ascii_digit() && c != '.').next()?.parse().ok()
}

/// Reads a cell of a table, whose first line is its header.
fn cell(table: &[&str], row: &str, column: &str) -> Option<f64> {
    let column_index = cells(table.first()?).position(|header| header == column)?;
    number(cells(table.iter().find(|line| line.contains(row))?).nth(column_index)?)
}

fn advantage(ratio: f64, better: Better) -> f64 {
    match better {
        Higher => ratio,
        Lower => 1.0 / ratio,
    }
}

/// Returns `None` if the table lacks a figure.
fn read_ratios(table: &[&str], source: &Source) -> Option<Vec<f64>> {
    let ratios: Option<Vec<f64>> = match *source {
        Bold(better) => {
            let ratio = |row: &&str| Some(advantage(number(row.split_once("**")?.1)?, better));
            table.iter().skip(2).map(ratio).collect()
        }
        Columns(peer, columns) => {
            let ratio = |&(column, better): &(&str, Better)| {
                Some(advantage(
                    cell(table, "| Synod", column)? / cell(table, peer, column)?,
                    better,
                ))
            };
            columns.iter().map(ratio).collect()
        }
        Rows(column, rows) => {
            let ratio = |&(own, peer): &(&str, &str)| {
                Some(cell(table, peer, column)? / cell(table, own, column)?)
            };
            rows.iter().map(ratio).collect()
        }
    };
    ratios.filter(|ratios| ratios.iter().all(|ratio| ratio.is_normal()))
}

/// Summarises the first table of each section. A section without a table has no ratios.
fn summarize(root: &Path) -> Result<Vec<Summary>, String> {
    let mut summaries = Vec::new();
    for (title, command, source) in &COMPARISONS {
        let (name, page) = page_of(root, command)?;
        let marker = format!("<!-- compare {command}: begin -->");
        let (before, rest) = page.split_once(&marker).unwrap_or_default();
        let section = rest.split("<!--").next().unwrap_or_default();
        let lines = section.lines().skip_while(|line| !line.starts_with('|'));
        let table: Vec<&str> = lines.take_while(|line| line.starts_with('|')).collect();
        let ratios = if table.is_empty() { Some(Vec::new()) } else { read_ratios(&table, source) };
        let mut ratios = ratios
            .ok_or_else(|| format!("the table of `compare {command}` lacks a figure: {title}"))?;
        ratios.sort_by(f64::total_cmp);
        let heading = before.lines().rev().find(|line| line.starts_with("##"));
        let heading = heading.unwrap_or_default().trim_start_matches(['#', ' ']);
        let anchor = heading.to_lowercase().replace(',', "").replace(' ', "-");
        let link = format!("{}#{anchor}", if name == PAGES[0] { "" } else { name });
        let commit = section.split_once(" at ").map_or("", |(_, rest)| rest);
        let commit = commit.chars().take_while(char::is_ascii_hexdigit).collect();
        summaries.push(Summary { title, link, commit, ratios });
    }
    Ok(summaries)
}

impl Summary {
    /// Formats the lowest and the highest ratio.
    fn range(&self) -> String {
        let format = |ratio: f64| format!("{ratio:.*}", if ratio < 10.0 { 2 } else { 0 });
        match self.ratios[..] {
            [] => "not measured".into(),
            [only] => format(only),
            [low, .., high] => format!("{} to {}", format(low), format(high)),
        }
    }
}

fn table(summaries: &[Summary]) -> String {
    let mut text = String::from(
        "![The ratios of the table below, on a logarithmic axis](../images/performance.svg)\n\n\
         A ratio of 2 means that Synod has twice the other product's rate, or half its time or size. Below 1, the other product is better.\n\n\
         | comparison | range of ratios | ratios below 1 | measured at commit |\n|---|---|---|---|\n",
    );
    for summary in summaries {
        let Summary { title, link, commit, ratios } = summary;
        let losses = ratios.iter().filter(|ratio| **ratio < 1.0).count();
        let losses =
            if ratios.is_empty() { String::new() } else { format!("{losses} of {}", ratios.len()) };
        let _ = writeln!(text, "| [{title}]({link}) | {} | {losses} | {commit} |", summary.range());
    }
    text
}

/// The chart has a background of its own, since a page's theme may differ from the system's.
const STYLE: &str = "text{font:13px sans-serif;fill:#1f2328}rect{fill:#fff}line{stroke:#d8dee4}\
    .even{stroke:#57606a}.win{fill:#0969da}.loss{fill:#d15704}circle{fill-opacity:.75}\
    @media(prefers-color-scheme:dark){text{fill:#e6edf3}rect{fill:#0d1117}line{stroke:#30363d}\
    .even{stroke:#9198a1}.win{fill:#58a6ff}.loss{fill:#f0883e}}";

/// Draws a line of dots for each comparison, one dot for each ratio.
fn chart(summaries: &[Summary]) -> String {
    let width = 860;
    let left = 280.0;
    let right = 740.0;
    let top = 36;
    let step = 26;
    let measured: Vec<&Summary> = summaries.iter().filter(|s| !s.ratios.is_empty()).collect();
    let powers = measured.iter().flat_map(|summary| &summary.ratios).map(|ratio| ratio.log2());
    let (low, high) = powers.fold((-2f64, 2f64), |(low, high), p| (low.min(p), high.max(p)));
    let low = low.floor();
    let high = high.ceil();
    let x = |power: f64| left + (right - left) * (power - low) / (high - low);
    let bottom = top + step * measured.len();
    let height = bottom + 32;
    let mut lines = vec![
        format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}">"#
        ),
        format!(r#"<style>{STYLE}</style><rect width="{width}" height="{height}"/>"#),
        format!(
            r#"<text x="{:.0}" y="24" text-anchor="end">← peer is better</text>"#,
            x(0.0) - 8.0
        ),
        format!(r#"<text x="{:.0}" y="24">Synod is better →</text>"#, x(0.0) + 8.0),
    ];
    for power in low as i32..=high as i32 {
        let at = x(power.into());
        let factor = 1u64 << power.abs();
        let y = bottom + 18;
        let label = if power < 0 { format!("1/{factor}") } else { format!("{factor}×") };
        let class = if power == 0 { "even" } else { "grid" };
        lines.push(format!(
            r#"<line class="{class}" x1="{at:.0}" x2="{at:.0}" y1="{top}" y2="{bottom}"/><text x="{at:.0}" y="{y}" text-anchor="middle">{label}</text>"#
        ));
    }
    for (row, summary) in measured.into_iter().enumerate() {
        let y = top + step * row + step / 2;
        let title = summary.title;
        let range = summary.range();
        let baseline = y + 4;
        lines.push(format!(
            r#"<text x="{}" y="{baseline}" text-anchor="end">{title}</text><text x="{}" y="{baseline}">{range}</text>"#,
            left - 14.0,
            right + 14.0
        ));
        for ratio in &summary.ratios {
            let class = if *ratio < 1.0 { "loss" } else { "win" };
            let at = x(ratio.log2());
            lines.push(format!(r#"<circle class="{class}" cx="{at:.1}" cy="{y}" r="5"/>"#));
        }
    }
    lines.join("\n") + "\n</svg>\n"
}

/// `cargo xtask compare summary`.
pub fn summary(root: &Path) -> Result<(), String> {
    let summaries = summarize(root)?;
    std::fs::write(root.join(CHART), chart(&summaries)).map_err(|e| format!("{CHART}: {e}"))?;
    let text = table(&summaries);
    eprint!("{text}");
    publish(root, "summary", &text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_are_above_one_where_synod_is_better() {
        let table = [
            "| | rate | s | ratio |",
            "|---|---|---|---|",
            "| Synod | 300 | 4.0 s, 9 MiB | **0.50** (0.4 to 0.6) |",
            "| Peer 1.0 | 100 | 1.0 s | **4.00** |",
        ];
        assert_eq!(read_ratios(&table, &Bold(Lower)), Some(vec![2.0, 0.25]));
        let columns = Columns("| Peer", &[("rate", Higher), ("s", Lower)]);
        assert_eq!(read_ratios(&table, &columns), Some(vec![3.0, 0.25]));
        assert_eq!(read_ratios(&table, &Rows("s", &[("Synod", "Peer")])), Some(vec![0.25]));
        assert_eq!(read_ratios(&table, &Columns("| Other", &[("rate", Higher)])), None);
    }

    #[test]
    fn losses_are_counted_and_drawn() {
        let link = "#a".into();
        let commit = "1f".into();
        let ratios = vec![0.1, 3.0, 50.0];
        let summaries = [Summary { title: "keys", link, commit, ratios }];
        assert!(table(&summaries).ends_with("| [keys](#a) | 0.10 to 50 | 1 of 3 | 1f |\n"));
        let chart = chart(&summaries);
        assert_eq!(chart.matches(r#"<circle class="loss""#).count(), 1);
        assert!(chart.contains(">1/16<") && chart.contains(">64×<"), "{chart}");
    }

    #[test]
    fn every_table_of_the_page_can_be_read() {
        let summaries = summarize(&crate::root()).expect("the tables have the figures");
        assert!(summaries[0].link == "#beside-etcd" && !summaries[0].ratios.is_empty());
    }
}
