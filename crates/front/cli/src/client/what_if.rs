//! The part of `synod doctor` that says what the loss of each machine would do.

use super::ConnectArgs;
use super::explain::labelled;
use super::node_http::get_json;
use crate::CliResult;
use synod_cli_base::{printable, scoped};
use synod_jobs_rules::what_if::{LossReport, MachineLoss, WHAT_IF_PATH};

/// Maximum machines in the default output.
const MACHINES_SHOWN: usize = 5;
const LABEL_WIDTH: usize = 8;
const INCOMPLETE: &str = "Some records cannot be read, and are left out. See `synod explain`.\n";

/// Fetches the report for all machines, or for one.
pub(super) async fn fetch(connect: &ConnectArgs, machine: Option<&str>) -> CliResult<LossReport> {
    let encode = |name: &str| String::from_iter(name.bytes().map(|byte| format!("%{byte:02X}")));
    let query = machine.map_or(String::new(), |name| format!("?machine={}", encode(name)));
    let mut report: LossReport = get_json(connect, &format!("{WHAT_IF_PATH}{query}")).await?;

    for fix in report.machines.iter_mut().flat_map(|loss| &mut loss.fixes) {
        *fix = scoped(fix);
    }
    Ok(report)
}

/// Runs `synod doctor --what-if`.
pub(super) async fn run(connect: &ConnectArgs, machine: Option<&str>) -> CliResult {
    let report = fetch(connect, machine).await.map_err(|reasons| {
        format!("no node gave a prediction. It needs permission to see jobs:\n{reasons}")
    })?;
    if let Some(name) = machine.filter(|_| report.machines.is_empty()) {
        return Err(format!(
            "no machine named {name:?} is up; `synod machine list` shows them all"
        ));
    }

    match connect.is_json() {
        true => println!("{}", serde_json::json!(report)),
        false => print!("{}", format_full(&report)),
    }
    Ok(())
}

/// Formats one line for each machine. The result is empty for a cluster without services and volumes.
pub(super) fn format_brief(report: &LossReport) -> String {
    if report.machines.iter().all(|loss| loss.services.is_empty() && loss.volumes.is_empty()) {
        return String::new();
    }

    // A machine that needs no fix is the least interesting.
    let mut machines = Vec::from_iter(&report.machines);
    machines.sort_by_key(|loss| loss.fixes.is_empty());

    let mut out = "\nIf a machine dies (`synod doctor --what-if` has the details and the fixes):\n"
        .to_owned();
    for loss in machines.iter().take(MACHINES_SHOWN) {
        out += &format!("  {}: {}\n", printable(&loss.machine), printable(&loss.summary));
    }
    if let more @ 1.. = machines.len().saturating_sub(MACHINES_SHOWN) + report.omitted {
        out += &format!("  and {more} more\n");
    }
    if report.is_incomplete {
        out += INCOMPLETE;
    }
    out
}

fn format_machine(loss: &MachineLoss) -> String {
    let lines = |label: &str, lines: Vec<String>| {
        labelled(label, LABEL_WIDTH, lines.iter().map(|line| printable(line)))
    };
    let services = loss.services.iter().map(|part| format!("{} {}", part.service, part.summary));
    let volumes = loss.volumes.iter().map(|part| format!("{} {}", part.volume, part.summary));
    let quorum = if loss.keeps_quorum { "kept" } else { "LOST" };
    let room = match (loss.fits, &loss.overfull[..]) {
        _ if !loss.keeps_quorum => Vec::new(),
        (true, _) => vec!["the rest fits".to_owned()],
        (false, []) => vec!["the rest does not fit".to_owned()],
        (false, nodes) => vec![format!("too little memory for the peaks on {}", nodes.join(", "))],
    };

    [
        format!("If the machine of {} dies:\n", printable(&loss.nodes.join(", "))),
        lines("quorum", vec![quorum.to_owned()]),
        lines("services", services.collect()),
        lines("data", volumes.collect()),
        lines("room", room),
        lines("fix", loss.fixes.clone()),
    ]
    .concat()
}

fn format_full(report: &LossReport) -> String {
    let mut parts = Vec::from_iter(report.machines.iter().map(format_machine));
    if report.omitted > 0 {
        parts.push(format!("{} more machines are left out. Name one to see it.\n", report.omitted));
    }
    if !report.unmeasured.is_empty() {
        let names = printable(&report.unmeasured.join(", "));
        parts.push(format!(
            "These services have no measurement yet, and may need more memory: {names}\n"
        ));
    }
    if report.is_incomplete {
        parts.push(INCOMPLETE.into());
    }
    parts.join("\n")
}
