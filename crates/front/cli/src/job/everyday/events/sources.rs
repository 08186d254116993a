//! Finds the applications and services whose events a command line names.
//!
//! A name is a job's if there is such a job. Otherwise it is looked up among the events, which covers
//! programs that run elsewhere, and a cluster without a quorum.

use crate::CliResult;
use crate::job::event_feed::Feed;
use crate::job::everyday::target::{Finder, Intent, Selection, Target};
use std::collections::BTreeSet;
use synod_events::{Answer, Error, Gap, Kind, Request, Selector, Want, label};
use synod_jobs_records::{DEFAULT_APPLICATION, qualified_name};

/// The events that one word names.
pub(in crate::job::everyday) struct Source {
    pub application: String,
    /// The full names of its jobs or services. There is at least one.
    pub names: Vec<String>,
    /// Whether the word names the whole application.
    pub is_application: bool,
    pub instance: Option<u32>,
    /// Its jobs, if the cluster runs it.
    pub jobs: Option<Selection>,
}

impl From<Selection> for Source {
    fn from(selection: Selection) -> Source {
        Source {
            application: selection.jobs[0].application().to_owned(),
            names: selection.jobs.iter().map(|job| job.name.clone()).collect(),
            is_application: selection.is_application,
            instance: selection.instance,
            jobs: Some(selection),
        }
    }
}

impl Source {
    /// Applies Compose's `--index`, which counts from 1.
    pub fn with_index(mut self, index: Option<u32>) -> CliResult<Source> {
        match (self.jobs.take(), index) {
            (Some(jobs), _) => jobs.with_index(index).map(Source::from),
            (None, None) => Ok(self),
            (None, Some(_)) => Err("--index needs a job: name the instance, as in web/0".into()),
        }
    }
}

/// The pairs of an application and a service that have events.
struct Senders {
    pairs: BTreeSet<(String, String)>,
    /// The reason why some may be missing, if a node does not answer.
    outage: Option<String>,
}

impl Senders {
    async fn read(finder: &Finder, application: Option<&str>) -> CliResult<Senders> {
        let kinds = [Kind::Log, Kind::Span].map(Kind::name);
        let selector = Selector::all_kinds()
            .any_of(label::KIND, kinds)
            .optional_label(label::APPLICATION, application)
            // With a quorum, the runs of jobs have been ruled out.
            .optional_label(label::RUN, finder.has_quorum.then_some(""));

        let request =
            Request { query: selector.to_string(), want: Want::Streams, ..Request::default() };
        let feed = Feed::open(&finder.connect, None, None).await;
        let Answer { streams, gaps, .. } = match feed.reader().query(&request).await {
            // Another team's application looks like one that does not exist.
            Err(Error::Denied(_)) if finder.has_quorum => Answer::default(),
            answer => answer.map_err(|e| e.to_string())?,
        };

        let pairs = streams.into_iter().filter_map(|mut labels| {
            Some((
                labels.remove(label::APPLICATION)?,
                labels.remove(label::SERVICE).unwrap_or_default(),
            ))
        });
        let outage = gaps.into_iter().find(|report| matches!(report.gap, Gap::Unreachable { .. }));
        Ok(Senders { pairs: pairs.collect(), outage: outage.map(|report| report.message) })
    }

    fn application(&self, name: &str) -> Option<Source> {
        let own = self.pairs.iter().filter(|(application, _)| application == name);
        let names = Vec::from_iter(own.map(|(_, service)| service.clone()));

        (!names.is_empty()).then(|| Source {
            application: name.to_owned(),
            names,
            is_application: true,
            instance: None,
            jobs: None,
        })
    }

    /// Returns what a name can stand for. `is_inside` says that all senders are of the implied or named
    /// application.
    fn matches(&self, target: &Target<'_>, is_inside: bool, intent: Intent) -> Vec<Source> {
        let Target { name, instance, .. } = *target;
        let may_be_application = target.application.is_none() && instance.is_none();
        let application = self.application(name).filter(|_| may_be_application);
        if application.is_some() && intent == Intent::Read {
            return Vec::from_iter(application);
        }

        let may_be_short = is_inside || intent == Intent::Read;
        let services = self.pairs.iter().filter(|(application, service)| {
            // The second form is for a name that would spell another application's service.
            let full_names = [qualified_name(application, name), format!("{application}/{name}")];
            service == name || may_be_short && full_names.contains(service)
        });
        let services = services.map(|(application, service)| Source {
            application: application.clone(),
            names: vec![service.clone()],
            is_application: false,
            instance,
            jobs: None,
        });
        application.into_iter().chain(services).collect()
    }
}

/// Looks a word up among the events.
async fn find_sender(finder: &Finder, word: &str) -> CliResult<Option<Source>> {
    let target = Target::parse(word)?;
    if target.application.is_none() {
        finder.check_selected()?;
    }

    let owner = target.application.or(finder.application().ok());
    let senders = Senders::read(finder, owner).await?;
    let mut found = senders.matches(&target, owner.is_some(), finder.intent);

    if found.is_empty()
        && owner.is_some()
        && target.application.is_none()
        && finder.may_look_elsewhere()
    {
        found = Senders::read(finder, None).await?.matches(&target, false, finder.intent);
    }
    if found.len() > 1 {
        let full_name = |source: &Source| match source.is_application {
            true => format!("-p {}", source.application),
            false => format!("{}/{}", source.application, source.names[0]),
        };
        let names = Vec::from_iter(found.iter().map(full_name)).join(", ");
        return Err(format!("{word} is ambiguous: use one of {names}"));
    }

    if let Some(outage) = senders.outage.filter(|_| found.is_empty()) {
        return Err(format!("no job or event has the name {word:?}, but {outage}"));
    }
    Ok(found.pop())
}

async fn find(finder: &Finder, word: &str) -> CliResult<Source> {
    if !finder.has_quorum {
        let missing = || format!("no events of {word:?} can be read without a quorum");
        return find_sender(finder, word).await?.ok_or_else(missing);
    }

    match finder.find(word).await {
        Ok(selection) => Ok(selection.into()),
        // A name that several jobs have must not fall to a sender.
        Err(reason) if finder.has_jobs_named(word).await? => Err(reason),
        Err(reason) => find_sender(finder, word).await?.ok_or(reason),
    }
}

/// Returns the source of each word. Without words, it returns the current application, or else all.
pub(in crate::job::everyday) async fn find_sources(
    finder: &Finder,
    words: &[String],
) -> CliResult<Vec<Source>> {
    let lone = finder.lone_service().map(|job| synod_advice::service(DEFAULT_APPLICATION, job));
    let mut sources = Vec::new();
    for word in words.iter().chain(lone.iter().filter(|_| words.is_empty())) {
        sources.push(find(finder, word).await?);
    }
    if !sources.is_empty() {
        return Ok(sources);
    }

    finder.check_selected()?;
    let deployed = match finder.has_quorum {
        true => finder.find_all(&[]).await,
        false => Err("no events can be read without a quorum".into()),
    };
    if deployed.as_ref().is_ok_and(|selections| !selections.is_empty()) {
        return Ok(deployed?.into_iter().map(Source::from).collect());
    }

    let senders = Senders::read(finder, finder.application().ok()).await?;
    let applications = BTreeSet::from_iter(senders.pairs.iter().map(|(name, _)| name));
    sources.extend(applications.into_iter().filter_map(|name| senders.application(name)));
    if sources.is_empty() { deployed.map(|_| sources) } else { Ok(sources) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_reader_finds_a_service_by_its_short_name_in_any_application() {
        let pairs = [("shop", "shop-web"), ("blog", "blog-web"), ("blog", "blog"), ("shop", "pay")];
        let senders = Senders {
            pairs: pairs.map(|(a, b)| (a.to_owned(), b.to_owned())).into(),
            outage: None,
        };
        let found = |word, intent| {
            let sources = senders.matches(&Target::parse(word).unwrap(), false, intent);
            Vec::from_iter(sources.iter().map(|source| source.names.join("+")))
        };

        assert_eq!(found("web", Intent::Read), ["blog-web", "shop-web"]);
        assert_eq!(found("blog", Intent::Read), ["blog+blog-web"]);
        assert_eq!(found("pay", Intent::Change), ["pay"]);
        assert_eq!(found("web", Intent::Change), [""; 0]);
        assert_eq!(found("blog", Intent::Change), ["blog+blog-web", "blog"]);
    }
}
