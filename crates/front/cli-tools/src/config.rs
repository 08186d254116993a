//! `synod config`: validates or translates other programs' configuration files offline.

use crate::CliResult;
use crate::zookeeper::zoo_cfg;
use clap::{Args, Subcommand};
use std::path::{Path, PathBuf};
use synod_monitor::config::{Config, LintReport};

/// Arguments of `synod config`.
#[derive(Args)]
pub struct ConfigArgs {
    #[command(subcommand)]
    command: ConfigCommand,
}

#[derive(Subcommand)]
enum ConfigCommand {
    /// Validate a prometheus.yml and the files it references, like promtool, and report options
    /// that have no effect in Synod
    Check {
        /// Prometheus configuration files
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Translate ZooKeeper's zoo.cfg into a node's settings, and report how each line is handled
    Zookeeper {
        /// ZooKeeper's configuration file
        file: PathBuf,
        /// ID of the server to translate [default: the file myid in its dataDir]
        #[arg(long)]
        id: Option<String>,
    },
}

/// Runs the command.
pub fn run(args: &ConfigArgs) -> CliResult {
    let files = match &args.command {
        ConfigCommand::Check { files } => files,
        ConfigCommand::Zookeeper { file, id } => return translate(file, id.clone()),
    };
    let invalid = files.iter().filter(|file| !check(file)).count();
    match invalid {
        0 => Ok(()),
        _ => Err(format!("{invalid} of {} files cannot be used", files.len())),
    }
}

fn translate(file: &Path, id: Option<String>) -> CliResult {
    let display_path = file.display();
    let bytes = synod_cli_base::input::read_document(file)
        .map_err(|e| format!("cannot read {display_path}: {e}"))?;
    // Java reads such files as Latin-1, so other bytes in a comment are no error.
    let text = synod_formats::decode_text(&bytes)
        .unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned());
    let read_myid =
        || std::fs::read_to_string(Path::new(zoo_cfg::data_dir(&text)?).join("myid")).ok();
    let id = id.or_else(read_myid);
    let settings = zoo_cfg::translate(&text, id.as_deref().map(str::trim));
    print!("{}", settings.map_err(|error| format!("{display_path}: {error}"))?);
    Ok(())
}

/// Prints the findings for a file, and returns whether it is valid.
fn check(file: &Path) -> bool {
    println!("Checking {}", file.display());
    let LintReport { errors, ignored, warnings, jobs, rule_files } = Config::lint(file);
    if errors.is_empty() {
        println!("  SUCCESS: {jobs} scrape jobs, {} rule files", rule_files.len());
        rule_files.iter().for_each(|(name, rules)| println!("  {name}: {rules} rules found"));
    } else {
        println!("  FAILED:");
        errors.iter().for_each(|error| println!("    {error}"));
        let text = synod_formats::decode_text(
            &synod_cli_base::input::read_document(file).unwrap_or_default(),
        );
        if text.unwrap_or_default().lines().any(|line| line.starts_with("groups:")) {
            println!("    this is a rule file: use {}", synod_advice::rules_check(file.display()));
        }
    }
    warnings.iter().for_each(|warning| println!("  WARNING: {warning}"));
    ignored.iter().for_each(|field| println!("  no effect: {field}"));
    errors.is_empty()
}
