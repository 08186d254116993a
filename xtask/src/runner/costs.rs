//! Keeps each test's latest wall and CPU time in `target/test-costs.tsv`, and lists the costliest.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;
use std::time::Duration;

const FILE: &str = "target/test-costs.tsv";
const HEADER: &str = "wall_s\tcpu_s\ttest";

#[derive(Clone, Copy, Default, PartialEq, Debug)]
pub struct Cost {
    pub wall: Duration,
    /// The time of the test's process, and of all that it has started.
    pub cpu: Duration,
}

/// The costs of tests or of suites, by name.
#[derive(Default, PartialEq, Debug)]
pub struct Costs(pub BTreeMap<String, Cost>);

impl Costs {
    fn parse(text: &str) -> Option<Costs> {
        let seconds = |field: &str| Duration::try_from_secs_f64(field.parse().ok()?).ok();
        let row = |line: &str| {
            let mut fields = line.splitn(3, '\t');
            let cost = Cost { wall: seconds(fields.next()?)?, cpu: seconds(fields.next()?)? };
            Some((fields.next()?.to_owned(), cost))
        };
        text.lines().skip(1).map(row).collect::<Option<_>>().map(Costs)
    }

    pub(super) fn read(root: &Path) -> Result<Costs, String> {
        match std::fs::read_to_string(root.join(FILE)) {
            Ok(text) => Costs::parse(&text).ok_or_else(|| format!("{FILE} is damaged: delete it")),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Costs::default()),
            Err(error) => Err(format!("cannot read {FILE}: {error}")),
        }
    }

    /// Stores these costs, and keeps those of the other tests.
    pub fn record(&self, root: &Path) -> Result<(), String> {
        let mut all = Costs::read(root)?;
        all.0.extend(self.0.clone());

        let mut text = format!("{HEADER}\n");
        for (test, Cost { wall, cpu }) in &all.0 {
            let _ = writeln!(text, "{:.2}\t{:.2}\t{test}", wall.as_secs_f64(), cpu.as_secs_f64());
        }

        // Another run may read the file meanwhile.
        let write = || -> std::io::Result<()> {
            let dir = root.join("target");
            std::fs::create_dir_all(&dir)?;
            let staged = tempfile::NamedTempFile::new_in(dir)?;
            std::fs::write(&staged, &text)?;
            staged.persist(root.join(FILE))?;
            Ok(())
        };
        write().map_err(|error| format!("cannot write {FILE}: {error}"))
    }

    /// Adds up the tests of each top-level module.
    fn by_suite(&self) -> Costs {
        let mut suites = BTreeMap::<String, Cost>::new();
        for (test, cost) in &self.0 {
            let split = test.split_once("::").or_else(|| test.rsplit_once(' '));
            let suite = split.map_or(test.as_str(), |(suite, _)| suite);

            let sum = suites.entry(suite.to_owned()).or_default();
            sum.wall += cost.wall;
            sum.cpu += cost.cpu;
        }
        Costs(suites)
    }

    /// Returns a table of the `count` entries with the most wall time, and the `count` with the most
    /// CPU time.
    pub fn table(&self, subject: &str, count: usize) -> String {
        let mut rows: Vec<(&String, &Cost)> = self.0.iter().collect();
        rows.sort_by_key(|(_, cost)| std::cmp::Reverse(cost.cpu));
        let mut others = rows.split_off(count.min(rows.len()));

        let mut walls: Vec<Duration> = self.0.values().map(|cost| cost.wall).collect();
        walls.sort_by_key(|wall| std::cmp::Reverse(*wall));
        let first_unlisted = walls.get(count).copied().unwrap_or_default();
        others.retain(|(_, cost)| cost.wall > first_unlisted);
        rows.extend(others);

        let all =
            Cost { wall: walls.iter().sum(), cpu: self.0.values().map(|cost| cost.cpu).sum() };
        let sum = format!("all {} together", self.0.len());
        rows.push((&sum, &all));

        let mut table = format!("{:>9} {:>9}  costliest {subject}\n", "CPU s", "wall s");
        for (name, Cost { wall, cpu }) in rows {
            let _ = writeln!(table, "{:9.1} {:9.1}  {name}", cpu.as_secs_f64(), wall.as_secs_f64());
        }
        table
    }
}

/// `cargo xtask costs`: lists the costliest recorded tests and suites whose names have all `words`.
pub fn print(root: &Path, words: &[&str]) -> Result<(), String> {
    const LISTED: usize = 20;

    let mut costs = Costs::read(root)?;
    costs.0.retain(|test, _| words.iter().all(|word| test.contains(word)));
    if costs.0.is_empty() {
        return Err(format!("{FILE} has no such test: `cargo xtask test` records those that pass"));
    }

    print!("{}\n{}", costs.table("tests", LISTED), costs.by_suite().table("suites", LISTED));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each row has a name, wall seconds and CPU seconds.
    fn costs(rows: &[(&str, u64, u64)]) -> Costs {
        let rows = rows.iter().map(|&(name, wall, cpu)| {
            (name.into(), Cost { wall: Duration::from_secs(wall), cpu: Duration::from_secs(cpu) })
        });
        Costs(rows.collect())
    }

    #[test]
    fn run_replaces_only_the_costs_of_its_own_tests() {
        let root = tempfile::tempdir().unwrap();
        costs(&[("p t a", 1, 2), ("p t b", 3, 4)]).record(root.path()).unwrap();
        costs(&[("p t b", 5, 6)]).record(root.path()).unwrap();

        assert_eq!(Costs::read(root.path()), Ok(costs(&[("p t a", 1, 2), ("p t b", 5, 6)])));
    }

    #[test]
    fn table_has_the_busiest_and_the_slowest() {
        let all = costs(&[("busy", 5, 9), ("cheap", 1, 1), ("sleepy", 60, 0)]);
        let table = all.table("tests", 1);
        let rows: Vec<Vec<&str>> =
            table.lines().skip(1).map(|row| row.split_whitespace().take(3).collect()).collect();

        assert_eq!(
            rows,
            [["9.0", "5.0", "busy"], ["0.0", "60.0", "sleepy"], ["10.0", "66.0", "all"]]
        );
    }

    #[test]
    fn suite_is_a_top_level_module() {
        let tests = costs(&[("p t a::x", 1, 2), ("p t a::b::y", 3, 4), ("p t z", 5, 6)]);
        assert_eq!(tests.by_suite(), costs(&[("p t a", 4, 6), ("p t", 5, 6)]));
    }
}
