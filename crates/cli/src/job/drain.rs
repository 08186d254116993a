//! `synod job drain`: empties a node, for example before a shutdown.

use super::follow::views;
use super::{show, within};
use crate::Outcome;
use crate::client::{Connect, show_in_line};
use clap::Args;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;
use synod_agent::note;
use synod_jobs::{Drain, Jobs, View, now_ms};

/// Polling interval for time-based conditions.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Maximum number of tasks listed by name; the rest are counted.
const NAMED: usize = 5;

/// Arguments of `synod job drain`.
#[derive(Args)]
pub(super) struct DrainArgs {
    /// The node's name (`synod job nodes`)
    node: String,
    /// Jobs do not run to their end there: their tasks begin anew elsewhere
    #[arg(long, conflicts_with = "off")]
    now: bool,
    /// The node takes tasks again
    #[arg(long)]
    off: bool,
    /// Return at once, and do not wait until it is empty
    #[arg(long)]
    detach: bool,
}

impl DrainArgs {
    pub async fn run(self, connect: &Connect, jobs: &Jobs) -> Outcome {
        let drain = (!self.off).then(|| Drain { now: self.now, ..Drain::default() });
        within(connect, jobs.drain(&self.node, drain)).await?;
        let name = show_in_line(self.node.as_bytes());
        if self.off {
            return said(connect, &self.node, false, &format!("{name} takes tasks again"));
        }
        if self.detach {
            return said(connect, &self.node, true, &format!("{name} gets nothing new"));
        }
        self.until_empty(connect, jobs).await?;
        let next =
            format!("{name} is empty; `synod job drain {name} --off` lets it take tasks again");
        said(connect, &self.node, true, &next)
    }

    async fn until_empty(&self, connect: &Connect, jobs: &Jobs) -> Outcome {
        let mut views = views(connect, jobs).await?;
        let (mut told, mut waits) = (usize::MAX, BTreeSet::new());
        loop {
            let view = views.borrow_and_update().clone();
            if !view.drains.contains_key(&self.node) {
                return Err(format!("somebody lets {} take tasks again", self.node));
            }
            let left = view.left_on(&self.node);
            if left.is_empty() {
                return Ok(());
            }
            if std::mem::replace(&mut told, left.len()) != left.len() {
                note(&words(&left));
            }
            for why in without_place(&view, &self.node) {
                if waits.insert(why.clone()) {
                    note(&why);
                }
            }
            tokio::select! {
                _ = views.changed() => {}
                () = tokio::time::sleep(LOOK_EVERY) => {}
            }
        }
    }
}

fn said(connect: &Connect, node: &str, drained: bool, words: &str) -> Outcome {
    match connect.json() {
        true => println!("{}", json!({ "node": node, "drained": drained })),
        false => println!("{words}"),
    }
    Ok(())
}

fn words(left: &[String]) -> String {
    let named: Vec<String> =
        left.iter().take(NAMED).map(|one| show_in_line(one.as_bytes())).collect();
    let more = left.len() - named.len();
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    format!("still there: {}{more}", named.join(", "))
}

/// Explains which services cannot move yet: no capacity elsewhere, or an unhealthy instance.
fn without_place(view: &View, node: &str) -> Vec<String> {
    let here: BTreeSet<&String> =
        view.grants.keys().filter(|(at, ..)| at == node).map(|(_, job, _)| job).collect();
    let services = here.into_iter().filter_map(|job| view.jobs.get(job));
    let waiting = services.filter(|known| known.record.job.stays).filter_map(|known| {
        let name = &known.record.job.name;
        if let Some(why) = view.why(known).or_else(|| view.why_not_moved(name, now_ms())) {
            let why = show::indented(&why.to_string(), "  ");
            return Some(format!("{name} has no place elsewhere yet\n{why}"));
        }
        let task = |number| view.task(name, number).filter(|task| !task.unwell.is_empty());
        let sick = (0..view.shown(&known.record)).find_map(task)?;
        let why = show_in_line(sick.unwell.as_bytes());
        Some(format!("{name} stays until its next instance is well: {why}"))
    });
    waiting.collect()
}
