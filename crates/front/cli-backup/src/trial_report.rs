//! Shows the results of trials.

use serde_json::{Value, json};
use std::collections::BTreeMap;
use synod_backup::trials::{Trials, VolumeTrials, WAL_KIND};
use synod_backup::{InstanceVolumes, Manifest, Repository};
use synod_cli::client::table;
use synod_cli_base::{line, note};
use synod_formats::format_age;
use synod_operations::summary::{self, kind_of};
use synod_operations::trial::concerns;

pub(super) fn to_json(trials: &VolumeTrials) -> Value {
    let VolumeTrials { volume, kind, application, service, last, last_worked, .. } = trials;
    json!({
        "volume": volume, "kind": kind, "application": application, "service": service,
        "last": last, "last_worked": last_worked,
    })
}

pub(super) fn print(volumes: &[VolumeTrials]) {
    let time = |ms| format!("{:.16}Z", synod_formats::format_timestamp_ms(ms));
    let rows = volumes.iter().map(|VolumeTrials { volume, kind, last, last_worked, .. }| {
        let worked = last_worked.as_ref().map(|one| (time(one.began_ms), format_age(one.took_ms)));
        let (worked, took) = worked.unwrap_or(("never".into(), "-".into()));
        let tried = if last.began_ms == 0 { "never".into() } else { time(last.began_ms) };
        [volume.clone(), kind.clone(), tried, last.outcome.name().into(), worked, took]
    });
    let head = ["VOLUME", "COPY", "LAST TRIAL", "RESULT", "LAST WORKED", "TOOK"];
    table::print(head, Vec::from_iter(rows));
    for VolumeTrials { volume, kind, last, .. } in volumes {
        last.notes.iter().for_each(|text| line!("{volume} ({kind}): {text}"));
    }
}

/// The trials in `synod backup list`: by cluster, its last listed backup and its results if they are readable.
#[derive(Default)]
pub(super) struct Listing(BTreeMap<String, (Vec<InstanceVolumes>, Option<Trials>)>);

impl Listing {
    /// Adds the next backup, and returns it as JSON, with the latest trial of each volume.
    pub fn add(&mut self, repository: &Repository, backup: &Manifest) -> Value {
        if backup.application().is_some() {
            return summary::to_json(backup);
        }
        let (volumes, trials) = self.0.entry(backup.cluster.clone()).or_insert_with(|| {
            let warn = |e| note(&format!("warning: cannot read the results of trials: {e}"));
            (Vec::new(), repository.trials(&backup.cluster).map_err(warn).ok())
        });
        volumes.clone_from(&backup.volumes);
        let mut line = summary::to_json(backup);
        for (index, saved) in backup.volumes.iter().enumerate() {
            let found = trials.iter().flat_map(|all| &all.volumes).find(|one| concerns(one, saved));
            line["volumes"][index]["trial"] = found.map(to_json).into();

            let mut all = trials.iter().flat_map(|all| &all.volumes);
            if let Some(replay) = all.find(|it| it.kind == WAL_KIND && it.service == saved.service)
            {
                line["volumes"][index]["wal_trial"] = to_json(replay);
            }
        }
        line
    }

    pub fn print(self) {
        for (cluster, (volumes, trials)) in self.0 {
            let Some(mut trials) = trials else { continue };
            trials.volumes.retain(|one| {
                one.last.outcome.is_problem()
                    || one.kind == WAL_KIND
                    || volumes.iter().any(|saved| concerns(one, saved))
            });
            for saved in volumes.iter().filter(|saved| saved.dump().is_some()) {
                let kind = kind_of(saved);
                for (name, volume) in saved.names.iter().zip(saved.labels()) {
                    if trials.find(name, kind).or(trials.find(&volume, kind)).is_none() {
                        let untried =
                            VolumeTrials { volume, kind: kind.into(), ..Default::default() };
                        trials.record(untried, &Default::default());
                    }
                }
            }
            if !trials.volumes.is_empty() {
                println!();
                line!("Trials of cluster {cluster}:");
                print(&trials.volumes);
            }
        }
    }
}
