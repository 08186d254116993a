//! `synod application`: shows and sets the quotas and privileges of applications.

use super::compose::environment::{
    EnvironmentFlag, application_or_environment, check_is_environment,
};
use super::spec_args::parse_seconds;
use super::{follow, with_timeout};
use crate::CliResult;
use crate::client::ConnectArgs;
use clap::{Args, Subcommand};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use synod_cli_base::input::Confirmation;
use synod_cli_base::note;
use synod_facts::ErrorKind;
use synod_formats::format_bytes;
use synod_jobs_client::JobClient;
use synod_jobs_records::api::{ApplicationStatus, DiscardRequest, ForgetRequest, methods};
use synod_jobs_records::releases::Intent;
use synod_jobs_records::spec::units::{parse_bytes, parse_cores};
use synod_jobs_records::{Application, JobChange, JobWrite, QuotaKind};
use synod_oci::ContainerOptions;

/// Arguments of `synod application`.
#[derive(Args)]
pub struct ApplicationArgs {
    #[command(subcommand)]
    command: Option<ApplicationCommand>,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum ApplicationCommand {
    /// List the applications, with what they use of their quotas (the default)
    List,
    /// Show an application's owners, quotas, usage and privileges
    Show {
        /// Application name
        name: Option<String>,
        #[command(flatten)]
        environment: EnvironmentFlag,
    },
    /// List what is running out, such as memory or disk space, and when
    Forecasts {
        /// Application name [default: all, and the machines' disks]
        name: Option<String>,
    },
    /// List the restarts and rollbacks that Synod has made by itself, or pause them
    Remedies(super::remedies::RemediesArgs),
    /// Set an application's quotas and privileges. What you omit stays as it is, and `none` removes a
    /// quota
    Set(Box<SetArgs>),
    /// Remove all of an application's quotas and privileges. Its jobs and data stay
    Reset {
        /// Application name
        name: String,
    },
    /// Delete the jobs and releases of a stopped application, so that the next team with its name sees
    /// neither them nor their logs. Its volumes, files and images stay
    Forget {
        /// Application name
        name: String,
    },
    /// Stop an application, and delete its jobs, routes, certificates, releases and secrets
    Remove {
        /// Application name
        name: Option<String>,
        #[command(flatten)]
        environment: EnvironmentFlag,
        /// Also delete its volumes. Without this, an application with volumes keeps them, and its secrets
        #[arg(long)]
        volumes: bool,
        /// Show what would be deleted, without changing anything
        #[arg(long)]
        dry_run: bool,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Delete a record, such as that of a job, a volume or a route, that `synod explain` reports as unreadable
    Discard {
        /// The record's key, such as synod/job/job/shop-web
        key: String,
    },
}

#[derive(Args)]
struct SetArgs {
    /// Application name
    name: String,
    /// Memory that its jobs may reserve, such as 8GiB
    #[arg(long, value_name = "SIZE")]
    memory: Option<String>,
    /// Cores that its jobs may reserve, such as 2.5
    #[arg(long, value_name = "CORES")]
    cpu: Option<String>,
    /// Jobs and services that it may have at once
    #[arg(long, value_name = "COUNT")]
    jobs: Option<String>,
    /// Size of its secret files
    #[arg(long, value_name = "SIZE")]
    files: Option<String>,
    /// Size of its images in the registry
    #[arg(long, value_name = "SIZE")]
    images: Option<String>,
    /// Size of its volumes and of its containers' writable layers
    #[arg(long, value_name = "SIZE")]
    volumes: Option<String>,
    /// Size of its part of the log archive
    #[arg(long, value_name = "SIZE")]
    logs: Option<String>,
    /// Series that are scraped from its services
    #[arg(long, value_name = "COUNT")]
    series: Option<String>,
    /// Size of its containers' etcd keys and of its secret files, with their old versions
    #[arg(long, value_name = "SIZE")]
    keys: Option<String>,
    /// Time that its dumps may take in one backup [default: 2h]
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    dump_time: Option<u64>,
    /// Size that its dumps may have in one backup [default: 256GiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    dump_size: Option<u64>,
    /// Capabilities that its team may add to Docker's defaults, such as NET_ADMIN,SYS_PTRACE [default: none]
    #[arg(long, value_name = "LIST")]
    capabilities: Option<String>,
    /// Ports that its team may publish on the machines, such as dynamic,8080-8089; or none [default: any]
    #[arg(long, value_name = "LIST")]
    host_ports: Option<String>,
    /// Let its containers reach link-local addresses, such as a cloud's metadata service [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    link_local: Option<bool>,
}

fn parse_size(text: &str) -> CliResult<u64> {
    parse_bytes(text).map_err(|_| format!("{text:?} is not a size such as 300MiB or 2GiB"))
}

fn list_items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(move |_| text != "none")
}

fn parse_capabilities(text: &str) -> CliResult<BTreeSet<String>> {
    let parse = |name: &str| {
        let name = name.to_ascii_uppercase().trim_start_matches("CAP_").to_owned();
        match ContainerOptions::may_add(&format!("CAP_{name}")) {
            true => Ok(name),
            false => Err(format!("--capabilities: no container can have the capability {name:?}")),
        }
    };
    list_items(text).map(parse).collect()
}

fn parse_host_ports(text: &str) -> CliResult<Option<Vec<(u16, u16)>>> {
    let parse = |item: &str| {
        let (first, last) = item.split_once('-').unwrap_or((item, item));
        let range = first
            .parse()
            .ok()
            .zip(last.parse().ok())
            .filter(|(first, last)| (1..=*last).contains(first));
        range.or((item == "dynamic").then_some((0, 0))).ok_or_else(|| {
            format!("--host-ports: {item:?} is not a port, a range such as 8080-8089, or `dynamic`")
        })
    };
    (text != "any").then(|| list_items(text).map(parse).collect()).transpose()
}

fn format_host_ports(ranges: &[(u16, u16)]) -> Vec<String> {
    let format = |range: &(u16, u16)| match range {
        (0, 0) => "dynamic".into(),
        (first, last) if first == last => first.to_string(),
        (first, last) => format!("{first}-{last}"),
    };
    ranges.iter().map(format).collect()
}

impl SetArgs {
    fn apply(&self, mut record: Application) -> CliResult<Application> {
        let SetArgs { memory, cpu, jobs, files, images, volumes, logs, series, keys, .. } = self;
        for (kind, text) in QuotaKind::ALL
            .into_iter()
            .zip([memory, cpu, jobs, files, images, volumes, logs, series, keys])
        {
            let Some(text) = text else { continue };
            let amount = match kind {
                _ if text == "none" => {
                    record.quota.remove(&kind);
                    continue;
                }
                _ if text == "0" => Ok(0),
                QuotaKind::Cpu => parse_cores(text),
                QuotaKind::Jobs | QuotaKind::Series => {
                    text.parse().map_err(|_| format!("{text:?} is not a whole number"))
                }
                _ => parse_size(text),
            };
            record
                .quota
                .insert(kind, amount.map_err(|reason| format!("--{}: {reason}", kind.name()))?);
        }
        if let Some(text) = &self.capabilities {
            record.capabilities = parse_capabilities(text)?;
        }
        if let Some(text) = &self.host_ports {
            record.host_ports = parse_host_ports(text)?;
        }
        record.link_local = self.link_local.unwrap_or(record.link_local);
        record.dump_time_s = self.dump_time.or(record.dump_time_s);
        record.dump_bytes = self.dump_size.or(record.dump_bytes);
        Ok(record)
    }
}

/// Runs `synod application`.
pub fn run(ApplicationArgs { command, connect }: ApplicationArgs) -> CliResult {
    crate::runtime()?.block_on(async {
        let jobs = JobClient::new(connect.client().await?);
        let find = async |name: &str| {
            Ok::<_, String>(with_timeout(&connect, jobs.applications(Some(name))).await?.pop())
        };
        let existing = async |name: &str| {
            find(name).await?.ok_or_else(|| {
                format!("application {name:?} not found; see `synod application list`")
            })
        };
        let (name, application) = match command.unwrap_or(ApplicationCommand::List) {
            ApplicationCommand::List => {
                list(&connect, &with_timeout(&connect, jobs.applications(None)).await?);
                return Ok(());
            }
            ApplicationCommand::Show { name, environment } => {
                let name = application_or_environment(name.as_deref(), &environment)?;
                return existing(&name).await.map(|status| show(&connect, &status));
            }
            ApplicationCommand::Forget { name } => {
                let ApplicationStatus { name, has_only_events, .. } = existing(&name).await?;
                if has_only_events {
                    return Err(format!(
                        "application {name} has no jobs or releases, but events: to hide them from its next team, run {}",
                        synod_advice::application_remove(&name)
                    ));
                }

                let mut view = with_timeout(&connect, jobs.view()).await?;
                if view.targets.remove(&name).is_some() {
                    forget_releases(&connect, &jobs, &name).await?;
                }
                for (job, write) in view.forget_jobs(&name)? {
                    delete(&connect, &jobs, &job, write).await?;
                }
                return Ok(());
            }
            ApplicationCommand::Remove { name, environment, volumes, dry_run, yes } => {
                let given = name.as_deref();
                let name = application_or_environment(given, &environment)?;
                let application =
                    follow::Application { connect: &connect, jobs: &jobs, name: &name };
                check_is_environment(application, given, environment.selected().as_deref()).await?;
                let intent = Intent::Remove { volumes, has_events: false };
                return remove(application, intent, (dry_run, yes)).await;
            }
            ApplicationCommand::Forecasts { name } => {
                return super::remedies::print_forecasts(&connect, &jobs, name.as_deref()).await;
            }
            ApplicationCommand::Remedies(args) => return args.run(&connect, &jobs).await,
            ApplicationCommand::Discard { key } => return discard(&connect, &jobs, &key).await,
            ApplicationCommand::Reset { name } => (existing(&name).await?.name, None),
            ApplicationCommand::Set(args) => {
                synod_jobs_placement::validate_name("application", &args.name)?;
                args.apply(Application::default())?;
                let current = find(&args.name).await?;
                if current.is_none() {
                    note(&format!("application {} has no jobs and no owner yet", args.name));
                }
                let record = args.apply(current.map(|status| status.record).unwrap_or_default())?;
                (args.name, Some(record))
            }
        };
        let change = JobChange::SetApplication { name: name.clone(), application, revision: None };
        with_timeout(&connect, jobs.change(change)).await?;
        find(&name).await?.iter().for_each(|status| show(&connect, status));
        Ok(())
    })
}

async fn remove(
    application: follow::Application<'_>,
    intent: Intent,
    (dry_run, yes): (bool, bool),
) -> CliResult {
    let plan = application.submit(intent.clone(), true).await?;
    let name = application.name;
    let json = json!({ "application": name, "dry_run": dry_run, "deletions": plan.deletions });
    let lines = plan.deletions.iter().map(|deletion| format!("{deletion}: delete"));
    application.connect.print_lines(json, lines);
    follow::print_notices(&plan);
    if dry_run {
        return Ok(());
    }
    Confirmation::of(yes).require(&format!("Remove {name}?"), "nothing was deleted")?;
    application.follow(&application.submit(intent, false).await?, false).await?;
    note(&format!("{name} is removed"));
    Ok(())
}

async fn forget_releases(connect: &ConnectArgs, jobs: &JobClient, name: &str) -> CliResult {
    let request = ForgetRequest { application: name.to_owned() };
    let subject = format!("the releases of {name}");

    match with_timeout(connect, jobs.call_once::<methods::ForgetReleases>(&request)).await? {
        true => {
            connect.print(json!({ "deleted": subject }), format!("deleted {subject}"));
            Ok(())
        }
        false => Err(format!("{subject} were changed concurrently; try again")),
    }
}

async fn discard(connect: &ConnectArgs, jobs: &JobClient, key: &str) -> CliResult {
    let write = match connect.await_quorum(jobs.view()).await? {
        Ok(view) => view.discard_unreadable(key),
        // No grant of keys would help, and the node says who may do it.
        Err(error) if error.kind() == ErrorKind::Denied => None,
        Err(error) => return Err(error.to_string()),
    };
    if let Some(write) = write {
        return delete(connect, jobs, key, write).await;
    }

    let request = DiscardRequest { key: key.to_owned() };
    match with_timeout(connect, jobs.call_once::<methods::DiscardRecord>(&request)).await? {
        true => {
            connect.print(json!({ "deleted": key }), format!("deleted {key}"));
            Ok(())
        }
        false => Err(format!("the record {key:?} does not exist, or this version can read it")),
    }
}

async fn delete(connect: &ConnectArgs, jobs: &JobClient, name: &str, write: JobWrite) -> CliResult {
    if !with_timeout(connect, jobs.commit(write)).await? {
        return Err(format!("{name} was changed concurrently; try again"));
    }
    connect.print(json!({ "deleted": name }), format!("deleted {name}"));
    Ok(())
}

fn usage(status: &ApplicationStatus, kind: QuotaKind) -> String {
    let used = status.usage.get(&kind).map_or("?".into(), |used| kind.format(*used));
    match status.record.quota.get(&kind) {
        Some(quota) => format!("{used} of {}", kind.format(*quota)),
        None => used,
    }
}

fn list(connect: &ConnectArgs, applications: &[ApplicationStatus]) {
    let row = |status: &ApplicationStatus| {
        let [memory, cpu, jobs] =
            [QuotaKind::Memory, QuotaKind::Cpu, QuotaKind::Jobs].map(|kind| usage(status, kind));
        [status.name.clone(), memory, cpu, format!("jobs: {jobs}"), join(status.owners.keys())]
    };
    if applications.iter().all(|status| status.environment.is_none()) {
        let headings = ["APPLICATION", "MEMORY", "CPU", "JOBS", "OWNERS"];
        return connect.print_list(applications, |status| json!(status), headings, row);
    }

    let with_environment = |status: &ApplicationStatus| {
        let [name, memory, cpu, jobs, owners] = row(status);
        [name, memory, cpu, jobs, owners, join(&status.environment)]
    };
    let headings = ["APPLICATION", "MEMORY", "CPU", "JOBS", "OWNERS", "ENVIRONMENT"];
    connect.print_list(applications, |status| json!(status), headings, with_environment);
}

fn join(items: impl IntoIterator<Item = impl ToString>) -> String {
    let items = Vec::from_iter(items.into_iter().map(|item| item.to_string()));
    if items.is_empty() { "none".into() } else { items.join(", ") }
}

fn show(connect: &ConnectArgs, status: &ApplicationStatus) {
    let roles = |roles: &BTreeMap<String, Vec<String>>| {
        join(roles.iter().map(|(role, users)| format!("{role} (users: {})", join(users))))
    };
    let (record, (seconds, bytes)) = (&status.record, status.record.dump_limits());
    let mut rows = vec![
        ("application".to_owned(), status.name.clone()),
        ("owners".into(), roles(&status.owners)),
        ("viewers".into(), roles(&status.viewers)),
    ];
    rows.extend(status.environment.iter().map(|one| ("environment".into(), one.to_string())));
    rows.extend(QuotaKind::ALL.map(|kind| {
        let quota = record.quota.get(&kind);
        let is_over = quota.is_some_and(|quota| status.usage.get(&kind) > Some(quota));
        (kind.name(), usage(status, kind) + if is_over { " (over its quota)" } else { "" })
    }));
    let time = humantime::format_duration(Duration::from_secs(seconds));
    let host_ports = record.host_ports.as_deref().map(format_host_ports);
    rows.extend([
        ("dumps".into(), format!("at most {time} and {} in a backup", format_bytes(bytes))),
        ("capabilities".into(), join(&record.capabilities)),
        ("host ports".into(), host_ports.map_or("any".into(), join)),
        ("link-local".into(), if record.link_local { "allowed" } else { "blocked" }.into()),
    ]);
    connect.print_lines(
        json!(status),
        rows.iter().map(|(label, value)| format!("{label:<13} {value}")),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_parsed_or_name_the_bad_item() {
        let ports = parse_host_ports("dynamic, 80,8080-8089").unwrap().unwrap();
        assert_eq!(format_host_ports(&ports), ["dynamic", "80", "8080-8089"]);
        assert_eq!(
            (parse_host_ports("any"), parse_host_ports("none")),
            (Ok(None), Ok(Some(vec![])))
        );
        for bad in ["0", "9-8", "65536", ""] {
            assert!(parse_host_ports(bad).is_err(), "{bad}");
        }
        assert_eq!(parse_capabilities("cap_net_admin"), Ok(["NET_ADMIN".into()].into()));
        assert!(parse_capabilities("SYS_ADMIN").unwrap_err().contains("SYS_ADMIN"));
    }
}
