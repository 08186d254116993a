//! Decides whose records an export has, and whether its sender may speak for them.

use crate::fields::{shortened, text};
use std::collections::BTreeMap;
use synod_events::{Error, Kind, Labels, label};
use synod_jobs_records::{DEFAULT_APPLICATION, qualified_name};
use synod_monitor::otlp::KeyValue;

/// The value of the label `stream`, which tells whole records from lines of output.
const STREAM: &str = synod_event_service::RECORD_STREAM;
const NAME_BYTES_MAX: usize = 100;
/// A namespace and an environment must fit into an application's name together.
const PART_BYTES_MAX: usize = 54;
/// The environments that have no suffix in their application's name.
const PRODUCTION: [&str; 2] = ["production", "prod"];

pub(crate) enum Sender {
    /// A container, with the labels that its machine gave it.
    Container(Labels),
    Outside(Credential),
}

pub(crate) struct Credential {
    /// Returns whether it may write an application.
    pub may_write: Box<dyn Fn(&str) -> bool + Send>,
    pub may_push_series: bool,
    /// The application of each job in the cluster.
    pub owners: BTreeMap<String, String>,
    pub has_events: Box<dyn Fn(&str) -> bool + Send>,
}

impl Sender {
    /// Returns the labels of a resource's records.
    pub fn labels(&self, kind: Kind, resource: &[KeyValue]) -> Result<Labels, Error> {
        let mut labels = match self {
            Sender::Container(labels) => labels.clone(),
            Sender::Outside(credential) => credential.labels(kind, resource)?,
        };

        if kind == Kind::Log {
            labels.insert(label::STREAM.into(), STREAM.into());
        }
        Ok(labels)
    }

    /// Returns the service that a client span of an application counts for, if no server reports it.
    pub fn peer(&self, application: &str, name: &str) -> Option<String> {
        // A container's calls are recorded already, under the names that Synod knows.
        let Sender::Outside(credential) = self else { return None };

        let name = shortened(name, NAME_BYTES_MAX);
        let is_job = credential.owners.get(name).is_some_and(|owner| owner != DEFAULT_APPLICATION);
        let service = if is_job { name.to_owned() } else { credential.service(application, name) };

        let owner = credential.owners.get(&service).map_or(application, String::as_str);
        (credential.may_push_series || (credential.may_write)(owner)).then_some(service)
    }
}

impl Credential {
    fn labels(&self, kind: Kind, resource: &[KeyValue]) -> Result<Labels, Error> {
        let (application, service) = self.identify(resource);

        let is_deployed = self.owners.values().any(|owner| *owner == application);
        let may_push = self.may_push_series && (kind == Kind::Span || !is_deployed);
        if !may_push && !(self.may_write)(&application) {
            return Err(Error::Denied(format!(
                "permission denied: you may not write application {application}, which service \
                 {service} belongs to: set service.namespace to one of your applications"
            )));
        }

        let mut labels = Labels::from([
            (label::APPLICATION.into(), application),
            (label::SERVICE.into(), service),
        ]);
        if let Some(instance) = text(resource, &["service.instance.id", "host.name"]) {
            labels.insert(label::INSTANCE.into(), shortened(instance, NAME_BYTES_MAX).into());
        }
        Ok(labels)
    }

    /// Returns a resource's application and service, by the names that a deployment would give them.
    fn identify(&self, resource: &[KeyValue]) -> (String, String) {
        let name = text(resource, &["service.name"]).unwrap_or("unknown_service");
        let name = shortened(name, NAME_BYTES_MAX);

        let namespace = text(resource, &["service.namespace"]).map(name_part);
        let project =
            namespace.or_else(|| self.deployed_in(name)).unwrap_or(DEFAULT_APPLICATION.into());

        let environment =
            text(resource, &["deployment.environment.name", "deployment.environment"]);
        let environment = environment.map(|name| name_part(&name.to_ascii_lowercase()));
        let application = match environment.filter(|name| !PRODUCTION.contains(&name.as_str())) {
            Some(environment) if project == DEFAULT_APPLICATION => environment,
            Some(environment) if !project.ends_with(&format!("-{environment}")) => {
                format!("{project}-{environment}")
            }
            _ => project.clone(),
        };

        let short = [&application, &project].into_iter().filter(|it| *it != DEFAULT_APPLICATION);
        let short = short.into_iter().find_map(|prefix| name.strip_prefix(&format!("{prefix}-")));
        let service = self.service(&application, short.unwrap_or(name));

        // `shop` with `staging-web` spells a job of `shop-staging`.
        (self.owners.get(&service).cloned().unwrap_or(application), service)
    }

    /// Returns the full name of an application's service, under which its series are stored.
    fn service(&self, application: &str, name: &str) -> String {
        let full = qualified_name(application, name);
        if application == DEFAULT_APPLICATION || self.owners.contains_key(&full) {
            return full;
        }

        // `b-c` of `a` spells `c` of `a-b`. As with jobs, the longer application has the name.
        let ends = full.match_indices('-').map(|(end, _)| end);
        match ends.filter(|end| *end > application.len()).any(|end| (self.has_events)(&full[..end]))
        {
            true => format!("{application}/{}", &full[application.len() + 1..]),
            false => full,
        }
    }

    /// Returns the application that has a job of this name, or the sender's only project that has
    /// such a service.
    fn deployed_in(&self, name: &str) -> Option<String> {
        if let Some(owner) = self.owners.get(name) {
            return Some(owner.clone());
        }

        let has_service = |(job, owner): &(&String, &String)| {
            let rest = job.strip_prefix(owner.as_str()).and_then(|rest| rest.strip_prefix('-'));
            rest == Some(name) && (self.may_write)(owner)
        };
        let owners = Vec::from_iter(self.owners.iter().filter(has_service).map(|(_, owner)| owner));

        let project = *owners.iter().min_by_key(|owner| owner.len())?;
        let prefix = format!("{project}-");
        let is_only = owners.iter().all(|owner| *owner == project || owner.starts_with(&prefix));
        is_only.then(|| project.clone())
    }
}

/// Makes a text fit into an application's name. Different texts stay different.
fn name_part(text: &str) -> String {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    if text.len() <= PART_BYTES_MAX && text.chars().all(is_allowed) && !text.starts_with('.') {
        return text.to_owned();
    }

    let words = text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let readable = String::from_iter(words.flat_map(|word| [word, "-"]));
    format!(
        "{}{:08x}",
        shortened(&readable, PART_BYTES_MAX),
        synod_base::hash64(&[text.as_bytes()]) as u32
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_monitor::otlp::{AnyValue, Value};

    fn sender(writes: &'static [&str], may_push_series: bool) -> Sender {
        let jobs =
            [("shop-orders", "shop"), ("shop-staging-orders", "shop-staging"), ("lone", "default")];
        Sender::Outside(Credential {
            may_write: Box::new(move |application| writes.contains(&application)),
            may_push_series,
            owners: jobs.map(|(job, owner)| (job.into(), owner.into())).into(),
            has_events: Box::new(|application| ["a", "a-b"].contains(&application)),
        })
    }

    /// Takes `NAME,NAMESPACE,ENVIRONMENT`, and returns `APPLICATION SERVICE` unless it is denied.
    fn identify(sender: &Sender, kind: Kind, resource: &str) -> Option<String> {
        let keys = ["service.name", "service.namespace", "deployment.environment.name"];
        let pair = |(key, text): (&str, &str)| KeyValue {
            key: key.into(),
            value: Some(AnyValue { value: Some(Value::Text(text.into())) }),
        };

        let resource = Vec::from_iter(keys.into_iter().zip(resource.split(',')).map(pair));
        let labels = sender.labels(kind, &resource).ok()?;
        Some(format!("{} {}", labels[label::APPLICATION], labels[label::SERVICE]))
    }

    #[test]
    fn deployed_services_keep_their_names_and_environments_stay_apart() {
        let sender = sender(&["shop", "shop-staging"], true);
        for (resource, expected) in [
            ("orders", "shop shop-orders"),
            ("shop-orders", "shop shop-orders"),
            ("orders,shop,Production", "shop shop-orders"),
            ("orders,,staging", "shop-staging shop-staging-orders"),
            ("shop-orders,shop,staging", "shop-staging shop-staging-orders"),
            ("shop-staging-orders,,staging", "shop-staging shop-staging-orders"),
            ("orders,bank", "bank bank-orders"),
            ("c,a-b", "a-b a-b-c"),
            ("b-c,a", "a a/b-c"),
            ("a-b-c,a", "a a/b-c"),
            ("d-c,a", "a a-d-c"),
            ("mail", "default mail"),
            ("mail,,staging", "staging staging-mail"),
        ] {
            assert_eq!(identify(&sender, Kind::Span, resource).unwrap(), expected, "{resource}");
        }

        assert_ne!(name_part("商店"), name_part("银行"));
        assert!(name_part("../a b").starts_with("a-b-"));
    }

    #[test]
    fn logs_of_a_deployed_application_need_a_right_on_it() {
        let pusher = sender(&[], true);
        assert!(identify(&pusher, Kind::Span, "orders,shop").is_some());
        assert!(identify(&pusher, Kind::Log, "orders,bank").is_some());
        for resource in ["orders,shop", "new,shop", "shop-orders", "lone"] {
            assert_eq!(identify(&pusher, Kind::Log, resource), None, "{resource}");
        }

        let team = sender(&["shop"], false);
        assert!(identify(&team, Kind::Log, "new,shop").is_some());
        for resource in ["orders,bank", "orders,shop,staging", "staging-orders,shop", "mail"] {
            assert_eq!(identify(&team, Kind::Span, resource), None, "{resource}");
        }
        assert_eq!(team.peer("shop", "postgresql").unwrap(), "shop-postgresql");
        assert_eq!(team.peer("shop", "shop-staging-orders"), None);
    }
}
