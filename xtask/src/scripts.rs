//! Lints and type-checks the non-Rust code: the console's pages and the Python scripts. Pinned tool
//! versions are installed into `target/lint`.

use crate::run;
use std::path::Path;

const JS_TOOLS: [&str; 2] = ["typescript@5.9.3", "eslint@9.39.1"];
const PYTHON_TOOLS: [&str; 2] = ["ruff==0.14.5", "mypy==1.18.2"];

const PAGES: &str = "crates/console/pages/console.js";
const PROGRAMS: [&str; 25] = [
    "crates/cli/src/mapreduce/buckets.py",
    "crates/cli/src/mapreduce/spark.py",
    "crates/synod/tests/cluster/common/counting.py",
    "crates/synod/tests/cluster/common/push.py",
    "crates/synod/tests/cluster/common/rolling.py",
    "crates/synod/tests/cluster/common/running_zk.py",
    "crates/synod/tests/cluster/common/same_tree.py",
    "crates/synod/tests/cluster/common/sasl.py",
    "crates/synod/tests/cluster/common/through.py",
    "crates/synod/tests/cluster/common/trees.py",
    "crates/synod/tests/cluster/common/wire.py",
    "crates/synod/tests/cluster/console",
    "crates/synod/tests/cluster/consul",
    "crates/synod/tests/cluster/hadoop/course.py",
    "crates/synod/tests/cluster/memory_budgets",
    "crates/synod/tests/cluster/observability",
    "crates/synod/tests/reference",
    "crates/synod/tests/scenarios",
    "xtask/src/compare/deploys.py",
    "xtask/src/compare/restic.py",
    "xtask/src/compare/scheduler.py",
    "xtask/src/consul_api.py",
    "xtask/tests/debian",
    "xtask/tests/manual",
    "xtask/trial",
];

/// Python arguments that generate the package's messages and blocking client. With `--check`, they
/// verify that both are current.
const GENERATE: [&str; 3] = ["-B", "-m", "generate"];

/// `cargo xtask python`.
pub fn generate(root: &Path) -> Result<(), String> {
    run(&root.join("python"), "python3", &GENERATE)
}

/// Runs all linters and type checkers.
pub fn check(root: &Path) -> Result<(), String> {
    let tools = root.join("target/lint");
    std::fs::create_dir_all(&tools).map_err(|e| format!("{}: {e}", tools.display()))?;
    let pages = tools.join(JS_TOOLS.join("-"));
    if !pages.join("node_modules").exists() {
        let into = pages.display().to_string();
        let install = ["install", "--no-audit", "--no-fund", "--silent", "--prefix", &into];
        run(root, "npm", &[&install[..], &JS_TOOLS].concat())?;
    }
    let of_pages = |name: &str| pages.join("node_modules/.bin").join(name).display().to_string();
    let strict = "--noEmit --allowJs --checkJs --strict --noUncheckedIndexedAccess --target es2022 \
                  --module es2022 --moduleResolution bundler --lib es2022,dom,dom.iterable";
    // This module imports all other pages.
    run(
        root,
        &of_pages("tsc"),
        &[&strict.split_whitespace().collect::<Vec<_>>()[..], &[PAGES]].concat(),
    )?;
    run(&root.join("crates/console"), &of_pages("eslint"), &["--max-warnings", "0", "pages"])?;

    let python = tools.join(PYTHON_TOOLS.join("-"));
    let of_python = |name: &str| python.join("bin").join(name).display().to_string();
    if !python.join("bin/mypy").exists() {
        run(root, "python3", &["-m", "venv", &python.display().to_string()])?;
        let install = ["install", "--quiet", "--disable-pip-version-check"];
        run(root, &of_python("pip"), &[&install[..], &PYTHON_TOOLS].concat())?;
    }
    run(root, &of_python("ruff"), &[&["check", "--quiet", "--no-cache"][..], &PROGRAMS].concat())?;
    for program in PROGRAMS {
        run(root, &of_python("mypy"), &["--strict", "--ignore-missing-imports", program])?;
    }
    // The Python package has stricter rules, in `python/pyproject.toml`.
    let package = root.join("python");
    run(&package, "python3", &[&GENERATE[..], &["--check"]].concat())?;
    run(&package, &of_python("ruff"), &["format", "--check", "--quiet", "--no-cache"])?;
    run(&package, &of_python("ruff"), &["check", "--quiet", "--no-cache"])?;
    run(&package, &of_python("mypy"), &["--cache-dir", "../target/lint/package"])
}
