//! Collects the secrets that applications give to their programs, and masks them in what a node
//! quotes: in messages, the diagnosis, lists of errors and the answers for assistants.
//!
//! **Invariant**: masking a text that the caller has chosen reveals no part of a secret, and confirms no
//! guess at a short one.
//!
//! **Must not know**: who may see which application.

use bytes::Bytes;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use synod_client::Entry;
use synod_jobs::{Entries, Job, JobSnapshot};
use synod_kv_coordination::file::{FILES, FilePath, Node};
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{JOB_RECORDS, prefix_range};
use synod_kv_services::{Error, Keyspace, Result};
use synod_notify::{Finding, Secrets, is_guessable, mask, mask_chosen};

/// The most files, and bytes, that are listed at each depth of an application's directory.
const LISTED_MAX: (usize, usize) = (1_000, 4 << 20);

/// Lists the files below an application's directory in this node's replica.
pub fn list_files(keyspace: &Keyspace, application: &str) -> Result<Vec<String>> {
    let (published, mut paths) = (keyspace.handle().published(), Vec::new());
    for depth in 2.. {
        let level = format!("{FILES}node/{depth:02}/");
        let range = prefix_range(format!("{level}{application}/").as_bytes());
        let found = published.page(&range, LISTED_MAX.0, LISTED_MAX.1)?;
        if found.is_empty() {
            break;
        }
        paths.extend(
            found.iter().map(|kv| String::from_utf8_lossy(&kv.key[level.len()..]).into_owned()),
        );
    }
    Ok(paths)
}

/// Reads a file from this node's replica. One that does not exist is empty.
pub fn read_file(keyspace: &Keyspace, path: &str) -> Result<Bytes> {
    let Ok(path) = path.parse::<FilePath>() else { return Ok(Bytes::new()) };
    let found = keyspace.handle().published().page(&single_key(path.key()), 1, usize::MAX)?;
    let Some(kv) = found.first() else { return Ok(Bytes::new()) };
    let node = Node::decode(kv).map_err(|e| Error::Corrupt(e.to_string()))?;
    keyspace.sealer().open(&kv.key, &node.contents)
}

#[derive(Default)]
pub struct KnownSecrets {
    by_application: BTreeMap<String, Secrets>,
    /// The applications that have a secret which this node cannot read.
    incomplete: BTreeSet<String>,
    /// Those that have a secret file which could be guessed.
    guessable: BTreeSet<String>,
}

impl KnownSecrets {
    /// Reads the secrets of every stored version of the jobs. A version that was rolled back is not
    /// stored, and may have used any file that `list` finds for its application.
    pub fn collect(
        jobs: &JobSnapshot,
        list: impl Fn(&str) -> Result<Vec<String>>,
        read: impl Fn(&str) -> Result<Bytes>,
    ) -> KnownSecrets {
        let (mut known, mut files) = (KnownSecrets::default(), BTreeSet::<(&str, String)>::new());
        for job in jobs.jobs.values().flat_map(|stored| stored.record.specs()) {
            let application = job.application_name();
            let secrets = known.by_application.entry(application.to_owned()).or_default();
            job.env.iter().for_each(|(name, value)| secrets.add_variable(name, value));
            secrets.add_command(&job.command);
            files.extend(job.files_to_mask().map(|path| (application, path)));
        }
        let failed = jobs.jobs.values().filter(|stored| stored.record.rollout.failed.is_some());
        for application in
            BTreeSet::from_iter(failed.map(|stored| stored.record.job.application_name()))
        {
            if let Ok(paths) = list(application) {
                files.extend(paths.into_iter().map(|path| (application, path)));
            } else {
                known.incomplete.insert(application.to_owned());
            }
        }
        for (application, path) in files {
            if let Ok(contents) = read(&path) {
                let secrets = known.by_application.entry(application.to_owned()).or_default();
                let text = String::from_utf8_lossy(&contents);
                secrets.add(&text);
                known.guessable.extend(is_guessable(&text).then(|| application.to_owned()));
            } else {
                known.incomplete.insert(application.to_owned());
            }
        }
        for (name, stored) in &jobs.jobs {
            if let Some(secrets) =
                known.by_application.get_mut(stored.record.job.application_name())
            {
                secrets.exempt(name);
            }
        }
        known
    }

    /// Reads the secrets of some jobs from this node's replica, which needs no quorum. Blocks.
    pub fn read(keyspace: &Keyspace, is_wanted: impl Fn(&Job) -> bool) -> Result<KnownSecrets> {
        let range = prefix_range(JOB_RECORDS.as_bytes());
        let mut entries = Entries::new();
        for pair in keyspace.handle().published().page(&range, usize::MAX, usize::MAX)? {
            let entry = Entry {
                value: pair.value,
                created: pair.create_revision,
                modified: pair.mod_revision,
                session: pair.lease,
            };
            entries.insert(pair.key, entry);
        }

        let mut jobs = JobSnapshot::from_entries(&entries);
        jobs.jobs.retain(|_, stored| is_wanted(&stored.record.job));

        let list = |application: &str| list_files(keyspace, application);
        Ok(KnownSecrets::collect(&jobs, list, |path| read_file(keyspace, path)))
    }

    /// Masks the sentences and quotes in a node's own report, with the secrets that were readable.
    pub fn mask_report(&self, report: &mut Value) {
        mask_prose(report, "", &Vec::from_iter(self.by_application.values()));
    }

    /// Masks texts that the caller has chosen, or says why that is not safe.
    pub fn mask_chosen(&self, texts: &[String]) -> std::result::Result<Vec<String>, String> {
        if let Some(application) = self.incomplete.first() {
            return Err(format!("this node cannot read a secret of {application}"));
        }
        if let Some(application) = self.guessable.first() {
            return Err(format!(
                "{application} has a secret so short that masking would let you guess it"
            ));
        }

        let known = Vec::from_iter(self.by_application.values());
        Ok(texts.iter().map(|text| mask_chosen(text, &known)).collect())
    }

    /// Masks a finding for its team, or for those who may see everything.
    pub fn mask(&self, finding: &mut Finding, is_for_team: bool) {
        if self.incomplete.contains(&finding.application) {
            finding.output.clear();
            finding.details = vec![
                "The details are left out, because the secrets to mask cannot be read.".into(),
            ];
        }
        let own = Vec::from_iter(self.by_application.get(&finding.application));
        // An incident may quote several applications. But a team must not be able to test guesses at
        // its neighbours' secrets.
        let quoted = match is_for_team {
            true => own.clone(),
            false => self.by_application.values().collect(),
        };
        for text in [&mut finding.title, &mut finding.output, &mut finding.remedy] {
            *text = mask(text, &own);
        }
        for text in &mut finding.details {
            *text = mask(text, &quoted);
        }
    }
}

/// Leaves names and kinds alone, because readers match them, and a password may be a common word.
fn mask_prose(value: &mut Value, field: &str, known: &[&Secrets]) {
    match value {
        _ if matches!(field, "cause" | "kind" | "blind_to") => {}
        Value::String(text) if text.contains(' ') || matches!(field, "message" | "reason") => {
            *text = mask(text, known)
        }
        Value::Array(items) => items.iter_mut().for_each(|item| mask_prose(item, field, known)),
        Value::Object(fields) => {
            fields.iter_mut().for_each(|(name, item)| mask_prose(item, name, known))
        }
        _ => {}
    }
}
