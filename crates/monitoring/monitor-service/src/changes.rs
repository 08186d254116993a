//! Checks a change of a document, and stores it.

use crate::catalog::Contents;
use crate::loader::Parsed;
use crate::store::{Basis, Record};
use crate::{Service, invalid, unavailable};
use std::sync::Arc;
use synod_api_records::monitoring::{
    APPLICATION_DOCUMENTS_MAX, Action, ChangeRequest, ChangeResponse, DOCUMENTS_MAX, DocumentId,
    Kind, NodeReport, Retention,
};
use synod_facts::{Error, ErrorKind};
use synod_formats::format_bytes;
use synod_kv_state::TxnRequest;
use synod_monitor::config::Job;
use synod_monitor::{StoredRetention, parse_scrape_configs};
use synod_promql::format_duration;

/// How often a change competes with others of its owner.
const ATTEMPTS_MAX: usize = 10;

/// A change, and what the cluster looks like.
struct Draft {
    request: Arc<ChangeRequest>,
    user: Option<String>,
    contents: Contents,
    /// The nodes' reports, for a change of the retention.
    nodes: Arc<Vec<NodeReport>>,
}

fn conflict(reason: String) -> Error {
    Error::new(ErrorKind::Conflict, reason)
}

impl Service {
    /// Stores a change, unless it is a dry run, or has a loss that the user has not confirmed.
    pub(crate) async fn change(
        self: &Arc<Self>,
        request: ChangeRequest,
        user: Option<String>,
    ) -> Result<ChangeResponse, Error> {
        let is_retention = request.id.kind == Kind::Retention;
        let nodes = Arc::new(if is_retention { self.node_reports().await } else { Vec::new() });
        let request = Arc::new(request);

        for _ in 0..ATTEMPTS_MAX {
            self.store
                .0
                .barrier()
                .await
                .map_err(|e| unavailable(format!("nothing was changed: {e}")))?;
            let application = request.id.application.clone();
            let basis = self.run_blocking(move |it| it.store.basis(application.as_deref())).await?;

            let contents = self.contents().await?;
            let draft = Draft {
                request: request.clone(),
                user: user.clone(),
                contents,
                nodes: nodes.clone(),
            };
            let (response, txn) = self.run_blocking(move |it| it.plan(&draft, &basis)).await?;

            let may_write = !request.dry_run && (response.loss.is_none() || request.is_confirmed);
            let Some(txn) = txn.filter(|_| may_write) else { return Ok(response) };
            if self.store.commit(txn).await? {
                return Ok(response);
            }
        }
        Err(unavailable("nothing was changed, because other changes keep arriving: try again"))
    }

    /// Returns the response, and the transaction if there is anything to write.
    fn plan(
        &self,
        draft: &Draft,
        basis: &Basis,
    ) -> Result<(ChangeResponse, Option<TxnRequest>), Error> {
        let ChangeRequest { id, action, seen, .. } = &*draft.request;
        let tenure_ms = match &id.application {
            None => 0,
            Some(name) => self.tenure_ms(name)?.ok_or_else(|| {
                Error::new(
                    ErrorKind::NotFound,
                    format!("there is no application {name}: deploy it first"),
                )
            })?,
        };

        let is_own =
            |record: &Option<Record>| !record.as_ref().is_some_and(|it| it.precedes(tenure_ms));
        let own = || basis.documents.iter().filter(|(_, record)| is_own(record));
        let old = own().find(|(other, _)| other == id).map(|(_, record)| record.as_ref());
        check_seen(id, *seen, old)?;

        let applying = draft.contents.entries.get(id);
        let is_released = applying.is_some_and(|entry| entry.document.release.is_some());
        if is_released && (old.is_none() || matches!(action, Action::Set(_))) {
            return Err(conflict(format!(
                "{id} comes with the application's releases: change it in the Compose file's directory, and deploy"
            )));
        }

        // An unreadable entry of the history may have been discarded.
        let versions =
            basis.documents.iter().filter_map(|(_, record)| Some(record.as_ref()?.version));
        let version = versions.fold(basis.last_version, u64::max) + 1;
        let mut response = ChangeResponse {
            id: id.clone(),
            version,
            is_changed: true,
            loss: None,
            warnings: Vec::new(),
        };

        let text = match action {
            Action::Remove if old.is_none() => {
                return Err(Error::new(ErrorKind::NotFound, format!("there is no {id}")));
            }
            Action::Remove => {
                if id.kind == Kind::Retention {
                    response.loss = draft.loss_by(StoredRetention::default());
                }
                None
            }
            Action::Set(text) => {
                let limit =
                    id.application.as_ref().map_or(DOCUMENTS_MAX, |_| APPLICATION_DOCUMENTS_MAX);
                if old.is_none() && own().count() >= limit {
                    return Err(conflict(format!("the limit of {limit} stored files is reached")));
                }

                let same =
                    old.flatten().filter(|old| self.store.text_of(old).is_ok_and(|it| it == *text));
                if let Some(same) = same {
                    return Ok((
                        ChangeResponse { version: same.version, is_changed: false, ..response },
                        None,
                    ));
                }

                let parsed =
                    Parsed::new(id, text).map_err(|reason| invalid(format!("{id}: {reason}")))?;
                if let Parsed::Retention(retention) = parsed {
                    response.loss = draft.loss_by(retention);
                }

                response.warnings = draft.review(parsed)?;
                if id.kind == Kind::Scrape && !self.store.seals() {
                    let warning = "any passwords in it are stored in clear text, because sealing is not enabled";
                    response.warnings.push(warning.into());
                }
                Some(self.store.encode(id, text)?)
            }
        };

        let (user, at_ms) = (draft.user.clone(), synod_clock::now_ms());
        let record = Record { id: id.clone(), version, at_ms, user, tenure_ms, text };
        Ok((response, Some(basis.transaction(&record))))
    }
}

/// `old` is the document, if it exists, with its record, if that can be read.
fn check_seen(
    id: &DocumentId,
    seen: Option<u64>,
    old: Option<Option<&Record>>,
) -> Result<(), Error> {
    let version = old.map_or(Some(0), |record| record.map(|record| record.version));
    match seen {
        None => Ok(()),
        _ if seen == version => Ok(()),
        Some(0) => Err(conflict(format!("{id} exists already: open it, or choose another name"))),
        Some(seen) => Err(conflict(format!(
            "nothing was changed, because someone has changed {id} since version {seen}: look at it again"
        ))),
    }
}

impl Draft {
    /// Returns the warnings about a document that may be stored.
    fn review(&self, parsed: Parsed) -> Result<Vec<String>, Error> {
        let id = &self.request.id;
        match parsed {
            Parsed::Rules(file) if file.groups.iter().all(|group| group.rules.is_empty()) => {
                Err(invalid(format!("{id} has no rules")))
            }
            Parsed::Rules(file) => {
                let twice = synod_monitor_rules::duplicates([&*file]).into_iter();
                Ok(twice
                    .map(|(name, labels)| {
                        format!("there is more than one rule {name} with the labels {labels}")
                    })
                    .collect())
            }
            Parsed::Scrape(jobs, ignored) => {
                self.check_jobs(&jobs)?;
                Ok(ignored
                    .iter()
                    .map(|field| format!("{field} is not supported, and is ignored"))
                    .collect())
            }
            Parsed::Retention(retention) => {
                let sizes = self
                    .nodes
                    .iter()
                    .filter_map(|node| Some(node.config.as_ref()?.own_retention.bytes));
                let smallest = sizes.filter(|bytes| *bytes > 0 && retention.bytes.is_none()).min();
                Ok(Vec::from_iter(smallest.map(|bytes| {
                    format!(
                        "a node still deletes its oldest samples beyond {}, unless you set a size",
                        format_bytes(bytes)
                    )
                })))
            }
        }
    }

    fn check_jobs(&self, jobs: &[Job]) -> Result<(), Error> {
        let own = &self.request.id;
        if jobs.is_empty() {
            return Err(invalid(format!("{own} has no scrape_configs")));
        }

        let others =
            self.contents.entries.iter().filter(|(id, _)| id.kind == Kind::Scrape && *id != own);
        for (id, entry) in others {
            let parsed = entry.text.as_deref().and_then(|text| parse_scrape_configs(text).ok());
            let taken = parsed.map(|(taken, _)| taken).unwrap_or_default();

            if let Some(job) = jobs.iter().find(|job| taken.iter().any(|it| it.name == job.name)) {
                return Err(conflict(format!("{id} has a job {:?} already", job.name)));
            }
        }
        Ok(())
    }

    fn loss_by(&self, new: StoredRetention) -> Option<String> {
        let old = match self.contents.entries.get(&self.request.id) {
            None => Some(StoredRetention::default()),
            Some(entry) if entry.document.error.is_some() => None,
            Some(entry) => entry.text.as_deref().and_then(|text| StoredRetention::parse(text).ok()),
        };

        possible_loss(old, new, &self.nodes)
    }
}

fn applied(stored: StoredRetention, own: Retention) -> Retention {
    let time_ms = stored.time.map_or(own.time_ms, |time| time.as_millis() as u64);
    Retention { time_ms, bytes: stored.bytes.unwrap_or(own.bytes) }
}

/// Says why a change of the retention may delete samples. `old` is `None` if it cannot be read.
fn possible_loss(
    old: Option<StoredRetention>,
    new: StoredRetention,
    nodes: &[NodeReport],
) -> Option<String> {
    let Some(old) = old else {
        return Some(
            "the present retention cannot be read, so this may delete samples for good".into(),
        );
    };
    let describe = |Retention { time_ms, bytes }| match (format_duration(time_ms as i64), bytes) {
        (time, 0) => time,
        (time, bytes) => format!("{time} or {}", format_bytes(bytes)),
    };

    nodes.iter().find_map(|NodeReport { node, config, .. }| {
        let Some(config) = config else {
            return Some(format!(
                "{node} does not say what it keeps, so this may delete samples for good"
            ));
        };

        let [before, after] = [old, new].map(|stored| applied(stored, config.own_retention));
        after.keeps_less_than(before).then(|| {
            let [before, after] = [before, after].map(describe);
            format!(
                "{node} would keep {after} instead of {before}, and delete older samples for good"
            )
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_api_records::monitoring::NodeConfig;

    #[test]
    fn retention_needs_a_confirmation_if_any_node_may_keep_less() {
        let node = |days: Option<u64>| {
            let config = days.map(|days| {
                let retention = Retention { time_ms: days * 86_400_000, bytes: 1 << 30 };
                let (files, failures) = Default::default();
                NodeConfig { files, own_retention: retention, retention, failures }
            });
            NodeReport { node: "n".into(), config, warnings: Vec::new() }
        };
        let stored = |text| StoredRetention::parse(text).unwrap_or_default();

        for (old, new, days, is_loss) in [
            ("", "time: 30d", [Some(15), Some(30)], false),
            ("", "time: 30d", [Some(15), Some(90)], true),
            ("", "time: 30d", [Some(15), None], true),
            ("time: 90d", "", [Some(15), Some(15)], true),
            ("size: 9GB", "time: 1y", [Some(15), Some(15)], true),
            ("size: 9GB", "{time: 1y, size: '0'}", [Some(15), Some(15)], false),
        ] {
            let loss = possible_loss(Some(stored(old)), stored(new), &days.map(node));
            assert_eq!(loss.is_some(), is_loss, "{old} to {new}: {loss:?}");
        }
        assert!(possible_loss(None, stored("time: 9y"), &[]).is_some());
    }
}
