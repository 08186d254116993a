//! Classifies a finished test by its exit status and output.

/// Begins the message of `synod_testkit::skip`. A test that leaves out a part prints such a line.
const SKIP_MARKER: &str = "SKIPPED: ";
/// The size of an [`excerpt`].
const EXCERPT_LINES: usize = 12;
const EXCERPT_LINE_BYTES: usize = 600;

#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    Passed,
    Failed,
    /// A prerequisite of the test, or of a part of it, is missing.
    Skipped(String),
    /// The test has `#[ignore]`: it runs only on request.
    Ignored(String),
}

impl Outcome {
    pub fn from_output(success: bool, output: &str) -> Outcome {
        let lines: Vec<&str> = output.lines().collect();
        // A panic's message is on the line after its location.
        let panics = || lines.windows(2).filter(|two| two[0].contains(" panicked at "));
        let only_skips = panics().count() > 0 && panics().all(|p| p[1].starts_with(SKIP_MARKER));
        if !success && !only_skips {
            return Outcome::Failed;
        }
        if let Some(skipped) = Outcome::skipped(output) {
            return skipped;
        }
        if output.contains("test result: ok. 1 passed") {
            return Outcome::Passed;
        }
        match output.split_once(" ... ignored") {
            Some((_, rest)) => {
                let reason = rest.lines().next().unwrap_or_default().trim_start_matches(", ");
                Outcome::Ignored(reason.to_owned())
            }
            // The process ended before the test did.
            None => Outcome::Failed,
        }
    }

    /// Classifies a scenario, which has only its status.
    pub fn of_script(success: bool, output: &str) -> Outcome {
        if success { Outcome::skipped(output).unwrap_or(Outcome::Passed) } else { Outcome::Failed }
    }

    fn skipped(output: &str) -> Option<Outcome> {
        let reasons: Vec<&str> =
            output.lines().filter_map(|l| l.strip_prefix(SKIP_MARKER)).collect();
        (!reasons.is_empty()).then(|| Outcome::Skipped(reasons.join("; ")))
    }

    pub fn label(&self) -> &'static str {
        match self {
            Outcome::Passed => "ok",
            Outcome::Failed => "FAILED",
            Outcome::Skipped(_) | Outcome::Ignored(_) => "skipped",
        }
    }
}

/// Quotes a failed test's first panic, or else the end of its output. Each line begins with a line break.
pub fn excerpt(output: &str) -> String {
    let lines: Vec<&str> = output.lines().filter(|line| !line.trim().is_empty()).collect();
    let panic = lines.iter().position(|line| line.contains(" panicked at "));
    let first = panic.unwrap_or(lines.len().saturating_sub(EXCERPT_LINES));

    let quote =
        |line: &&str| format!("\n    | {}", &line[..line.floor_char_boundary(EXCERPT_LINE_BYTES)]);
    lines[first..].iter().take(EXCERPT_LINES).map(quote).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSED: &str = "test a ... ok\n\ntest result: ok. 1 passed; 0 failed\n";
    const SKIP: &str = "thread 'a' (7) panicked at a.rs:1:1:\nSKIPPED: needs root\n";
    const PANIC: &str = "thread 'a' (7) panicked at a.rs:2:1:\nassertion failed\n";

    #[test]
    fn skip_never_counts_as_a_pass() {
        assert_eq!(Outcome::from_output(true, PASSED), Outcome::Passed);
        assert_eq!(Outcome::from_output(false, SKIP), Outcome::Skipped("needs root".into()));
        let in_part = format!("SKIPPED: needs dig\n{PASSED}");
        assert_eq!(Outcome::from_output(true, &in_part), Outcome::Skipped("needs dig".into()));
        let ignored = "test a ... ignored, interactive\n\ntest result: ok. 0 passed; 0 failed\n";
        assert_eq!(Outcome::from_output(true, ignored), Outcome::Ignored("interactive".into()));
        assert_eq!(Outcome::from_output(true, "running 1 test\n"), Outcome::Failed);
    }

    #[test]
    fn excerpt_has_the_panic_or_the_last_lines() {
        let logs = "a node's line\n".repeat(100);
        let quoted = excerpt(&format!("{logs}{PANIC}{logs}"));
        assert!(quoted.starts_with("\n    | thread 'a' (7) panicked"), "{quoted}");
        assert_eq!(quoted.matches('\n').count(), EXCERPT_LINES);

        let quoted = excerpt(&format!("{logs}AssertionError: {}\n", "é".repeat(9_000)));
        assert!(quoted.contains("AssertionError") && quoted.len() < 1_000, "{quoted}");
    }

    #[test]
    fn script_passes_only_if_it_succeeds_whole() {
        assert_eq!(Outcome::of_script(true, ""), Outcome::Passed);
        assert_eq!(Outcome::of_script(true, "SKIPPED: a part"), Outcome::Skipped("a part".into()));
        assert_eq!(Outcome::of_script(false, "SKIPPED: a part"), Outcome::Failed);
    }

    #[test]
    fn skip_does_not_hide_a_failure() {
        assert_eq!(Outcome::from_output(false, &format!("{SKIP}{PANIC}")), Outcome::Failed);
        assert_eq!(
            Outcome::from_output(false, &format!("SKIPPED: a part\n{PANIC}")),
            Outcome::Failed
        );
        assert_eq!(Outcome::from_output(false, "SKIPPED: a part\n"), Outcome::Failed);
    }
}
