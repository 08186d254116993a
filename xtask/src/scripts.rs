//! Lints and type-checks the non-Rust code: the console's pages and the Python scripts. Pinned tool
//! versions are installed into `target/lint`.

use crate::run;
use std::path::Path;

const JS_TOOLS: [&str; 3] = ["typescript@5.9.3", "eslint@9.39.1", "@types/node@20.19.9"];
const PYTHON_TOOLS: [&str; 2] = ["ruff==0.14.5", "mypy==1.18.2"];

const PAGES: &str = "crates/front/console/pages/console.js";
const TRIAL: &str = "crates/synod/tests/scenarios/trial";
const PROGRAMS: [&str; 23] = [
    "crates/front/cli/src/mapreduce/buckets.py",
    "crates/front/cli/src/mapreduce/spark.py",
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
    "crates/synod/tests/cluster/hadoop/course.py",
    "crates/synod/tests/reference",
    "crates/synod/tests/scenarios",
    "examples",
    "xtask/src/compare/deploys.py",
    "xtask/src/compare/restic.py",
    "xtask/src/compare/scheduler.py",
    "xtask/src/consul_api.py",
    "xtask/tests/debian",
    "xtask/tests/manual",
    "xtask/trial",
];

/// A Compose file with Python programs among its configs.
const TEMPLATE: &str = "deploy/postgres.yaml";

/// Python arguments that generate the package's messages and blocking client. With `--check`, they
/// verify that both are current.
const GENERATE: [&str; 3] = ["-B", "-m", "generate"];

/// `cargo xtask python`.
pub fn generate(root: &Path) -> Result<(), String> {
    run(&root.join("python"), "python3", &GENERATE)
}

/// Returns the name and the program of each config that is mounted as a Python file. Its lines keep
/// their numbers.
fn embedded_programs(compose: &str) -> Result<Vec<(&str, String)>, String> {
    const INDENT: &str = "      ";
    let mounts = compose.lines().filter(|line| line.ends_with(".py }"));
    let names = mounts.filter_map(|line| line.split_once("source: ")?.1.split(',').next());
    let mut programs = Vec::new();
    for name in names {
        let head = format!("  {name}:\n    content: |\n");
        let (before, rest) =
            compose.split_once(&head).ok_or_else(|| format!("config {name} has no content"))?;
        let mut lines = vec![""; before.lines().count() + head.lines().count()];
        let block = rest.lines().take_while(|line| line.is_empty() || line.starts_with(INDENT));
        lines.extend(block.map(|line| line.strip_prefix(INDENT).unwrap_or_default()));
        programs.push((name, lines.join("\n").replace("$$", "$")));
    }
    if programs.is_empty() { Err(format!("found no Python in {TEMPLATE}")) } else { Ok(programs) }
}

/// Writes the programs of [`TEMPLATE`] to a temporary directory.
fn extract_programs(root: &Path) -> std::io::Result<tempfile::TempDir> {
    let compose = std::fs::read_to_string(root.join(TEMPLATE))?;
    let dir = tempfile::tempdir()?;
    for (name, program) in embedded_programs(&compose).map_err(std::io::Error::other)? {
        std::fs::write(dir.path().join(format!("{name}.py")), program)?;
    }
    Ok(dir)
}

/// Runs all linters and type checkers.
pub fn check(root: &Path) -> Result<(), String> {
    run(root, "python3", &["-B", "xtask/tests/manual/check.py"])?;
    let tools = root.join("target/lint");
    std::fs::create_dir_all(&tools).map_err(|e| format!("{}: {e}", tools.display()))?;
    let pages = tools.join(JS_TOOLS.join("-").replace('/', "-"));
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
    run(
        &root.join("crates/front/console"),
        &of_pages("eslint"),
        &["--max-warnings", "0", "pages"],
    )?;

    let trial = root.join(TRIAL);
    let types = pages.join("node_modules/@types").display().to_string();
    let rules = root.join("crates/front/console/eslint.config.mjs").display().to_string();
    run(&trial, &of_pages("tsc"), &["--typeRoots", &types])?;
    run(&trial, &of_pages("eslint"), &["--max-warnings", "0", "--config", &rules, "."])?;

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
    let extracted = extract_programs(root).map_err(|e| format!("{TEMPLATE}: {e}"))?;
    let dir = extracted.path().display().to_string();
    // Users read the template, so its imports may share a line.
    run(root, &of_python("ruff"), &["check", "--quiet", "--no-cache", "--ignore=E401", &dir])?;
    let untyped = "--disable-error-code=import-untyped";
    run(root, &of_python("mypy"), &["--strict", "--ignore-missing-imports", untyped, &dir])?;
    // The Python package has stricter rules, in `python/pyproject.toml`.
    let package = root.join("python");
    run(&package, "python3", &[&GENERATE[..], &["--check"]].concat())?;
    run(&package, &of_python("ruff"), &["format", "--check", "--quiet", "--no-cache"])?;
    run(&package, &of_python("ruff"), &["check", "--quiet", "--no-cache"])?;
    run(&package, &of_python("mypy"), &["--cache-dir", "../target/lint/package"])
}
