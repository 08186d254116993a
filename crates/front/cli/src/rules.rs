//! Checks local rule files and runs their unit tests.

use crate::CliResult;
use std::path::{Path, PathBuf};
use synod_cli_base::input;
use synod_cli_base::progress::Progress;
use synod_formats::decode_text;
use synod_monitor_rules::unit::{TestFile, run};
use synod_monitor_rules::{Language, RuleFile, duplicates, utf8_names};

/// promtool's exit code for lint warnings.
const EXIT_LINT: i32 = 3;

pub(crate) fn read(path: &Path) -> CliResult<String> {
    let display_path = path.display();
    let read = if path.as_os_str() == "-" {
        input::read(std::io::stdin(), input::DOCUMENT_BYTES_MAX)
    } else {
        input::read_document(path)
    };
    let bytes = read.map_err(|e| format!("{display_path}: {e}"))?;
    decode_text(&bytes).map_err(|error| format!("{display_path}: {error}"))
}

/// Parses a rule file, returning one message per error on failure.
fn load_rule_file(path: &Path, language: Language) -> Result<RuleFile, Vec<String>> {
    let name = path.display();
    let text = read(path).map_err(|error| vec![error])?;
    RuleFile::parse_in(&text, language)
        .map_err(|errors| errors.iter().map(|e| format!("{name}: {e}")).collect())
}

/// Runs `synod rules check`.
pub fn check(paths: &[PathBuf], language: Language, lint_fatal: bool) -> CliResult {
    let mut invalid = 0;
    let mut lint_warnings = 0;
    for path in paths {
        println!("Checking {}", path.display());
        let file = match load_rule_file(path, language) {
            Ok(file) => file,
            Err(errors) => {
                println!("  FAILED:");
                errors.iter().for_each(|e| println!("    {e}"));
                invalid += 1;
                continue;
            }
        };
        let count: usize = file.groups.iter().map(|g| g.rules.len()).sum();
        println!("  SUCCESS: {count} rules found");
        let duplicate_rules = duplicates([&file]);
        for (name, labels) in &duplicate_rules {
            println!("  there is more than one rule {name} with the labels {labels}");
        }
        let non_legacy_names = utf8_names([&file]);
        for name in &non_legacy_names {
            println!("  {name:?} is a valid name only in Prometheus 3.0 and later");
        }
        lint_warnings += duplicate_rules.len() + non_legacy_names.len();
    }
    if invalid > 0 {
        return Err(format!("{invalid} of {} files cannot be used", paths.len()));
    }
    if lint_fatal && lint_warnings > 0 {
        eprintln!("synod: {lint_warnings} lint warnings about rules or names");
        std::process::exit(EXIT_LINT);
    }
    Ok(())
}

/// Runs `synod rules test`.
pub fn test(paths: &[PathBuf]) -> CliResult {
    let mut failed = 0;
    for path in paths {
        println!("Unit Testing:  {}", path.display());
        let failures = test_file(path);
        if failures.is_empty() {
            println!("  SUCCESS");
        } else {
            println!("  FAILED:");
            for failure in &failures {
                println!("    {}", failure.replace('\n', "\n    "));
            }
            failed += 1;
        }
    }
    match failed {
        0 => Ok(()),
        _ => Err(format!("the tests of {failed} of {} files failed", paths.len())),
    }
}

fn test_file(path: &Path) -> Vec<String> {
    let file = match read(path).and_then(|text| TestFile::parse(&text).map_err(|e| e.to_string())) {
        Ok(file) => file,
        Err(error) => return vec![error],
    };
    let mut rules = Vec::new();
    let mut failures = Vec::new();
    for pattern in &file.rule_files {
        let base = path.parent().unwrap_or(Path::new(""));
        let pattern = base.join(pattern).display().to_string();
        let found: Vec<PathBuf> = match glob::glob(&pattern) {
            Ok(found) => found.flatten().collect(),
            Err(e) => return vec![format!("pattern {pattern:?}: {e}")],
        };
        if found.is_empty() {
            println!("  WARNING: no file match pattern {pattern}");
        }
        for path in found {
            match load_rule_file(&path, Language::PromQl) {
                Ok(file) => rules.push((path.display().to_string(), file)),
                Err(errors) => failures.extend(errors),
            }
        }
    }
    if !failures.is_empty() {
        return failures;
    }
    let progress = Progress::new("tests");
    let total = file.tests.len() as u64;
    for (i, test) in file.tests.iter().enumerate() {
        progress.show_count(i as u64, total);
        let name = match test.name.as_str() {
            "" => format!("test {} (line {})", i + 1, test.position.line),
            name => format!("test {name:?} (line {})", test.position.line),
        };
        let outcome = run(&file, test, &rules);
        failures.extend(outcome.failures.into_iter().map(|f| format!("{name}: {f}")));
    }
    if total > 20 {
        progress.finish();
    }
    failures
}
