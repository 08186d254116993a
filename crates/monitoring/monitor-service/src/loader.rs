//! Every node's loop, which hands the cluster's documents to its monitor.

use crate::Service;
use crate::catalog::{Contents, Entry};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use synod_api_records::monitoring::{DocumentId, Kind};
use synod_monitor::config::Job;
use synod_monitor::{Monitor, StoredConfig, StoredRetention, StoredRules, parse_scrape_configs};
use synod_monitor_rules::RuleFile;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What a document's text means to the monitor.
#[derive(Clone)]
pub(crate) enum Parsed {
    Rules(Arc<RuleFile>),
    /// The jobs, and the fields that Synod ignores.
    Scrape(Vec<Job>, Vec<String>),
    Retention(StoredRetention),
}

impl Parsed {
    pub fn new(id: &DocumentId, text: &str) -> Result<Parsed, String> {
        id.check_size(text)?;
        match id.kind {
            Kind::Rules | Kind::LogRules => Ok(Parsed::Rules(Arc::new(id.parse_rules(text)?))),
            Kind::Scrape => {
                parse_scrape_configs(text).map(|(jobs, rest)| Parsed::Scrape(jobs, rest))
            }
            Kind::Retention => StoredRetention::parse(text).map(Parsed::Retention),
            Kind::Dashboard => Err("only a release brings a dashboard: import others with \
                                    `synod monitor dashboard import`"
                .into()),
        }
    }
}

/// A document's last text, and the last meaning that any of its texts had.
#[derive(Default)]
struct Loaded {
    text: Option<Arc<str>>,
    parsed: Option<Parsed>,
    error: Option<String>,
}

/// Turns the catalog's contents into a monitor's configuration. It does no I/O.
#[derive(Default)]
struct Loader(BTreeMap<DocumentId, Loaded>);

impl Loader {
    /// `is_current` says that the replica has caught up with the cluster since this node started.
    fn load(&mut self, contents: Contents, is_current: bool) -> StoredConfig {
        let retention = Some(StoredRetention::default());
        let mut config =
            StoredConfig { owners: contents.owners, retention, ..StoredConfig::default() };
        let releases = contents.unreadable_releases.into_iter();
        config.failures.extend(releases.map(|(name, why)| (format!("the release of {name}"), why)));

        let mut before = std::mem::take(&mut self.0);
        for (id, Entry { document, text }) in contents.entries {
            if id.kind == Kind::Dashboard {
                continue;
            }

            let mut loaded = before.remove(&id).unwrap_or_default();
            if let Some(new) = text.as_ref().filter(|_| text != loaded.text) {
                let parsed = Parsed::new(&id, new);
                loaded.error = parsed.as_ref().err().cloned();
                loaded.parsed = parsed.ok().or(loaded.parsed);
                loaded.text = text;
            }

            let name = id.to_string();
            match loaded.parsed.clone() {
                Some(Parsed::Rules(file)) => {
                    let (name, application) = (name.clone(), id.application.clone());
                    config.rules.push(StoredRules { name, application, file });
                }
                Some(Parsed::Scrape(jobs, _)) => {
                    config.jobs.extend(jobs.into_iter().map(|job| (name.clone(), job)));
                }
                Some(Parsed::Retention(retention)) => config.retention = Some(retention),
                None => {}
            }

            if let Some(error) = document.error.or(loaded.error.clone()) {
                // The retention that cannot be read may be longer than the last one.
                config.retention.take_if(|_| id.kind == Kind::Retention);
                config.failures.insert(name, error);
            }
            self.0.insert(id, loaded);
        }

        // A replica that is being rebuilt lacks the retention, although the cluster has one.
        config.retention.take_if(|_| !is_current);
        config
    }
}

pub(crate) async fn run(service: Arc<Service>, monitor: Monitor) {
    let keyspace = service.store.0.clone();
    let catching_up = synod_kv_services::access::spawn_as_member(async move {
        while keyspace.barrier().await.is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });

    let mut loader = Loader::default();
    let mut failures = BTreeMap::new();
    let mut loaded = None;
    loop {
        let is_current = catching_up.is_finished();
        let state = (service.store.0.handle().published().revision(), is_current);

        // A sealed document may become readable without a write.
        if loaded != Some(state) || !failures.is_empty() {
            let outcome = match service.contents().await {
                Ok(contents) => {
                    let monitor = monitor.clone();
                    let load = move || {
                        let config = loader.load(contents, is_current);
                        let failures = config.failures.clone();
                        monitor.set_stored(config);
                        (loader, failures)
                    };
                    let done = synod_task::spawn_blocking(load).await;
                    loaded = done.is_ok().then_some(state);

                    let latest;
                    (loader, latest) = done.unwrap_or_default();
                    latest
                }
                Err(error) => [("all".to_owned(), error.to_string())].into(),
            };

            for (file, error) in outcome.iter().filter(|it| !failures.contains_key(it.0)) {
                tracing::warn!(file, error, "cannot load the monitor's stored configuration");
            }
            failures = outcome;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_api_records::monitoring::Document;

    /// Returns contents with one document, which cannot be read if it has no text.
    fn contents(path: &str, text: Option<&str>) -> Contents {
        let id = DocumentId::parse(None, path).unwrap();
        let error = text.is_none().then(|| "damaged".to_owned());

        let document = Document { error, ..Document::new(id.clone()) };
        let entries = [(id, Entry { document, text: text.map(Arc::from) })].into();
        Contents { entries, ..Contents::default() }
    }

    #[test]
    fn rules_go_on_while_their_next_version_is_unusable() {
        let mut loader = Loader::default();
        let first = loader.load(contents("rules/a", Some("groups: [{name: a}]")), true);
        assert!(first.failures.is_empty());

        for text in [None, Some("groups: [{name: a, newer_field: 1}]")] {
            let next = loader.load(contents("rules/a", text), true);
            assert!(Arc::ptr_eq(&next.rules[0].file, &first.rules[0].file));
            assert_eq!(Vec::from_iter(next.failures.keys()), ["rules/a"]);
        }
        assert!(loader.load(Contents::default(), true).rules.is_empty());
    }

    #[test]
    fn retention_is_unknown_unless_it_was_read_from_a_current_replica() {
        let mut loader = Loader::default();
        let mut retention = |contents, is_current| loader.load(contents, is_current).retention;
        let stored = |text| contents("retention/series", text);

        assert_eq!(retention(Contents::default(), false), None);
        assert_eq!(retention(Contents::default(), true), Some(StoredRetention::default()));
        assert_eq!(retention(stored(Some("size: 1KB")), true).unwrap().bytes, Some(1_024));
        assert_eq!(retention(stored(None), true), None);
        assert_eq!(retention(stored(Some("size: many")), true), None);
    }
}
