//! `synod deploy compose.yaml`: runs the services of a Compose file.

pub(super) mod adopt;
mod balancers;
mod build;
mod builder;
mod context_digest;
pub(super) mod copy_data;
mod directories;
pub(super) mod discover;
mod docker_data;
mod docker_signs;
mod edits;
pub(super) mod environment;
mod https;
mod images;
mod inputs;
mod load;
mod logins;
pub(super) mod one_off;
mod options;
pub(super) mod promote;
pub(super) mod scope;
mod uploads;
mod urls;

pub(super) use images::{PullPolicy, discover as find_registry, find_or_pull};
pub(super) use options::{ComposeArgs, ServiceOptions, is_compose_file};
use synod_jobs_rules::volumes::protection::VolumeProtection;

use super::database_upgrade;
use super::follow::{Application, print_notices, print_widenings};
use super::{DeployArgs, ready, with_timeout};
use crate::CliResult;
use crate::client::ConnectArgs;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use synod_cli_base::{line, note, printable, scoped};
use synod_compose::{Finding, Findings, Project, Service};
use synod_jobs_placement::{INIT_ATTRIBUTE, ISOLATION_ATTRIBUTE};
use synod_jobs_records::JobSnapshot;
use synod_jobs_records::api::Subjects;
use synod_jobs_records::releases::upgrades::MajorChange;
use synod_jobs_records::releases::{Action, Deployment, Environment, Intent, Plan, PlannedStep};

/// Deploys or stops an application.
pub(super) async fn run(file: &Path, deploy: &DeployArgs) -> CliResult {
    let DeployArgs { compose: args, connect, .. } = deploy;
    let (mut project, outside_files) = load::load(file, args)?;
    scope::enter(&project, file, args);
    project.stops_orphans = args.remove_orphans;
    if !args.services.is_empty() && project.findings.refused.is_empty() {
        project.select(&args.services, !args.no_deps);
    }
    if args.print_config {
        return print_config(&project);
    }
    // Stopping needs only the application's name.
    let can_stop = args.down && !project.name.is_empty();
    if !can_stop {
        check_findings(connect, &project)?;
    }
    let jobs = ready::connect(connect).await?;
    let jobs = jobs.scoped(synod_jobs_records::Scope::Application(project.name.clone()));
    let name = project.name.clone();
    let application = Application { connect, jobs: &jobs, name: &name };
    if args.down {
        let selected = project.environment.as_ref().map(|one| one.name.as_str());
        environment::check_is_environment(application, args.project_name.as_deref(), selected)
            .await?;
        return down(application, &project, args.dry_run).await;
    }
    match prepare(application, &mut project, deploy, (file, &outside_files), false).await? {
        Some(intent) if deploy.detach => release(application, &project, intent, true).await,
        Some(intent) => {
            release(application, &project, intent, false).await?;
            https::confirm(application, &project).await
        }
        None => Ok(()),
    }
}

/// Checks and prints a deployment's plan, and stores its images and files. Returns the release to
/// submit, or `None` after a dry run.
async fn prepare(
    application: Application<'_>,
    project: &mut Project,
    deploy: &DeployArgs,
    (file, outside_files): (&Path, &BTreeSet<String>),
    starts_closed: bool,
) -> CliResult<Option<Intent>> {
    let DeployArgs { compose: args, min_healthy_time, .. } = deploy;
    let Application { connect, jobs, name } = application;
    let view = ready::view(connect, jobs).await?;
    for job in project.services.iter_mut().map(|service| &mut service.job) {
        job.min_healthy_ms = job.min_healthy_ms.or(*min_healthy_time).filter(|_| job.is_service);
    }
    balancers::route(application, project, &view, deploy.anyway).await?;
    if args.adopt.is_none() {
        project.local_machine = local_machine();
    }
    let uploads = uploads::Uploads::read(&view, project);
    project.findings.refused.extend(synod_compose::conflicts(project, &view));
    if !deploy.take_over {
        refuse_services(project, |service| view.check_namesakes(&service.job));
    }
    for service in project.selected() {
        super::volume_command::warn_about_orphans(&view, &service.job);
    }
    refuse_services(project, |service| check_host_resources(service, &view));
    report_missing_init(project, &view);
    if !deploy.anyway {
        refuse_services(project, |service| check_placeable(service, &view));
    }
    check_findings(connect, project)?;
    if args.adopt.is_none() {
        edits::check(application, project, &view, (args, &uploads.trees)).await;
        check_findings(connect, project)?;
    }
    if !connect.is_json() && !project.findings.ignored.is_empty() {
        note(format_findings(&project.findings).trim_start());
    }
    let reported = project.findings.ignored.len();
    let (missing, promoted) = match &deploy.origin {
        Some(origin) => {
            let (missing, promoted) =
                origin.pin(connect, jobs, &view, project, args.dry_run).await?;
            (missing, Some(promoted))
        }
        None => (images::pin(deploy, jobs, &view, project).await?, None),
    };
    docker_data::check(project, &view, args).await;
    check_findings(connect, project)?;
    let unreported = &project.findings.ignored[reported..];
    if !connect.is_json() && !unreported.is_empty() {
        note(format_section("ignored or changed", unreported).trim_start());
    }
    let mut deployment = Deployment {
        secrets: uploads.secrets.clone(),
        source: project.source.clone(),
        commit: load::git_commit(file),
        anyway: deploy.anyway,
        take_over: deploy.take_over,
        use_existing: args.use_existing,
        starts_closed,
        ..project.deployment(&view)
    };

    if let Some(promoted) = promoted {
        promoted.sign(&mut deployment);
    }

    // The way back from a failed adoption leads to Docker.
    deployment.restore_points.is_skipped = args.no_restore_point || args.adopt.is_some();
    deployment.undoes_failure &= args.adopt.is_none();

    if args.upgrade_database || args.undo_database_upgrade {
        let (undo, json) = (args.undo_database_upgrade, connect.is_json());
        deployment.major_change = Some(MajorChange { undo, json, ..MajorChange::default() });
    }

    let checked = Intent::Deploy(Box::new(deployment.clone()));
    let plan = application.submit(checked, true).await.map_err(|reason| {
        project.findings.ignored.retain(|_| connect.is_json());
        project.findings.refuse(name, reason);
        missing.advice.iter().fold(refusal(connect, project), |text, more| text + "\n" + more)
    })?;
    print_plan(deploy, project, &plan, &view, &missing.names, outside_files);
    if let Some(advice) = missing.advice {
        if !args.dry_run {
            return Err(format!("nothing was deployed: {advice}"));
        }
        note(&advice);
    }
    if args.dry_run {
        return Ok(None);
    }
    with_timeout(connect, jobs.confirm(&Subjects::application(name))).await?;
    if let Some(change) = &mut deployment.major_change {
        database_upgrade::confirm(change, &plan, args.yes)?;
    }
    uploads.store(application, project).await?;
    Ok(Some(Intent::Deploy(Box::new(deployment))))
}

fn local_machine() -> String {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    host.split('.').next().unwrap_or_default().into()
}

async fn release(
    application: Application<'_>,
    project: &Project,
    intent: Intent,
    detach: bool,
) -> CliResult {
    let Application { connect, jobs, name } = application;
    let may_upgrade = matches!(&intent, Intent::Deploy(own) if own.major_change.is_some());
    let plan = application.submit(intent, false).await?;
    if may_upgrade && !plan.upgrades.is_empty() {
        application.attend_upgrades(&plan, detach).await?;
    }

    let number = plan.release.unwrap_or(0);
    let follow = synod_advice::release_follow(name);
    if detach && connect.is_json() {
        println!("{}", json!({ "application": name, "release": number }));
    } else if plan.steps.iter().any(|step| step.action != Action::Unchanged) || detach {
        note(&format!(
            "the cluster carries out release {number}, also without this command; {follow} shows it"
        ));
    }
    if detach {
        return Ok(());
    }
    application.follow(&plan, false).await?;
    print_ports(connect, project, &with_timeout(connect, jobs.view()).await?);
    if !connect.is_json() {
        urls::print(application, project, &plan).await;
    }
    Ok(())
}

fn describe_environment(environment: &Environment) -> String {
    let description =
        format!("environment {}: application {}", environment.name, environment.application());
    match environment.lifetime_ms() {
        Some(ms) => format!(
            "{description}, which is removed with its data after {} without a deployment",
            synod_formats::format_age(ms)
        ),
        None if environment.is_protected => format!("{description}, which is protected"),
        None => description,
    }
}

pub(super) fn describe_step(PlannedStep { job, action, changes, .. }: &PlannedStep) -> String {
    // `tcp` is off for a service with hosts, and is no word of the file.
    let changes = changes.iter().map(|field| if field == "tcp" { "ports" } else { field });
    let mut changes = Vec::from_iter(changes);
    changes.dedup();
    match changes.is_empty() {
        true => format!("{job}: {}", action.name()),
        false => format!("{job}: {} ({})", action.name(), changes.join(", ")),
    }
}

/// Prints the parsed project. For secrets, prints the source file but never the value.
fn print_config(project: &Project) -> CliResult {
    let mut config = findings_json(project);
    config["services"] = json!({});
    for service in &project.services {
        config["services"][&service.name] = json!({
            "job": service.job,
            "stage": service.stage,
            "build": service.build,
            "uploads": service.uploads,
            "hosts": service.routes,
        });
    }
    config["secrets"] = json!({});
    for (name, source) in &project.secrets {
        config["secrets"][name] = match source {
            Some(synod_compose::Source::File(path)) => json!({ "file": path }),
            other => json!({ "external": other.is_none() }),
        };
    }
    println!("{config:#}");
    if project.findings.refused.is_empty() {
        Ok(())
    } else {
        Err("some settings are not supported".into())
    }
}

fn report_missing_init(project: &mut Project, view: &JobSnapshot) {
    let lacking = view.offers.iter().filter(|(_, offer)| {
        let has = |(name, _): (&str, &str)| offer.record.attributes.contains_key(name);
        has(ISOLATION_ATTRIBUTE) && !has(INIT_ATTRIBUTE)
    });
    let nodes = Vec::from_iter(lacking.map(|(node, _)| node.as_str())).join(", ");
    for service in project.services.iter().filter(|_| !nodes.is_empty()) {
        if service.job.isolation.as_ref().is_some_and(|isolation| isolation.container.init) {
            let message = format!(
                "there is no init program on {nodes}: run `apt install tini` there, and restart Synod"
            );
            project.findings.ignore(&format!("services.{}.init", service.name), message);
        }
    }
}

fn refuse_services(project: &mut Project, check: impl Fn(&Service) -> CliResult) {
    for service in &project.services {
        if let Err(reason) = check(service) {
            project.findings.refuse(&format!("services.{}", service.name), reason);
        }
    }
}

/// Checks host resources before any service is changed.
fn check_host_resources(Service { job, .. }: &Service, view: &JobSnapshot) -> CliResult {
    let is_pinned = job.named_node().is_some() || job.every_node;
    if is_pinned { view.admit_host_resources(job) } else { Ok(()) }
}

fn check_placeable(service: &Service, view: &JobSnapshot) -> CliResult {
    // A service that waits for its volume's machine has a place. The release decides whether it can
    // go on without that instance.
    let job = &service.job;
    let keeps_its_place = view.jobs.get(&job.name).is_some_and(|live| {
        let known = &live.record.job.constraints;
        !live.record.stopped && job.constraints.iter().all(|constraint| known.contains(constraint))
    });
    if job.is_service && keeps_its_place && view.describe_lost_volume(&job.name).is_some() {
        return Ok(());
    }

    let reason = super::never_fits(view, job).filter(|_| !service.is_skipped);
    let Some(reason) = reason else { return Ok(()) };
    let reason = super::refusal_reason(view, &reason);
    let reason = Vec::from_iter(reason.lines().map(str::trim)).join("; ");
    Err(format!("no node can run this service (pass --anyway to wait for one): {reason}"))
}

fn format_section(title: &str, findings: &[Finding]) -> String {
    let lines: Vec<String> =
        findings.iter().map(|finding| printable(&finding.to_string())).collect();
    if lines.is_empty() { String::new() } else { format!("\n{title}:\n  {}", lines.join("\n  ")) }
}

fn format_findings(findings: &Findings) -> String {
    format_section("refused", &findings.refused)
        + &format_section("ignored or changed", &findings.ignored)
}

fn findings_json(project: &Project) -> Value {
    let Findings { refused, ignored } = &project.findings;
    let mut findings =
        json!({ "application": project.name, "refused": refused, "ignored": ignored });
    if let Some(Environment { name, is_protected, expires_after_ms, .. }) = &project.environment {
        findings["environment"] = json!({ "name": name, "is_protected": is_protected, "expires_after_ms": expires_after_ms });
    }
    crate::client::scoped_json(findings, "message")
}

fn check_findings(connect: &ConnectArgs, project: &Project) -> CliResult {
    if project.findings.refused.is_empty() { Ok(()) } else { Err(refusal(connect, project)) }
}

/// Returns the error for a refused file. With `--output json`, also prints the findings.
fn refusal(connect: &ConnectArgs, project: &Project) -> String {
    if connect.is_json() {
        println!("{}", findings_json(project));
    }
    format!("nothing was deployed{}", format_findings(&project.findings))
}

fn print_plan(
    DeployArgs { compose: args, connect, .. }: &DeployArgs,
    project: &Project,
    plan: &Plan,
    view: &JobSnapshot,
    missing_images: &[String],
    outside_files: &BTreeSet<String>,
) {
    let orphans = synod_compose::orphans(project, view);
    let stopped = project.scaled_to_zero(view);
    let single_points = project.single_points(view);
    let service_of =
        |step: &PlannedStep| project.services.iter().find(|one| one.job.name == step.job);
    let steps =
        Vec::from_iter(plan.steps.iter().filter_map(|step| Some((step, service_of(step)?))));
    let jobs = Vec::from_iter(project.services.iter().map(|service| &service.job));
    let mut volumes = VolumeProtection::list(&jobs);
    let mounts = || project.selected().flat_map(|service| &service.job.volumes);
    volumes.retain(|one| mounts().any(|mount| mount.name == one.volume));
    if connect.is_json() {
        let step = |(PlannedStep { action, changes, .. }, service): &(&PlannedStep, &Service)| {
            json!({
                "service": service.name,
                "job": service.job.name,
                "image": service.job.image,
                "stage": service.stage,
                "action": action.name(),
                "changes": changes,
                "node": service.job.named_node(),
                "routes": service.routes,
                "host_resources": Vec::from_iter(service.job.host_resources()),
            })
        };
        let mut object = findings_json(project);
        object["dry_run"] = json!(args.dry_run);
        object["release"] = json!(plan.release);
        object["services"] = steps.iter().map(step).collect();
        object["groups"] = json!(project.groups());
        object["siblings"] = json!(project.siblings());
        object["volumes"] = json!(volumes);
        object["single_points"] = json!(single_points);
        object["orphans"] = json!(orphans);
        object["scaled_to_zero"] = json!(stopped);
        object["deletions"] = json!(plan.deletions);
        object["notices"] = json!(Vec::from_iter(plan.notices.iter().map(|notice| scoped(notice))));
        object["widenings"] = json!(plan.widenings);
        object["missing_images"] = json!(missing_images);
        object["outside_files"] = json!(outside_files);
        println!("{object}");
        return;
    }
    print_widenings(plan);
    project
        .environment
        .iter()
        .for_each(|environment| line!("{}", describe_environment(environment)));
    for path in outside_files {
        line!("uses {path}, which is outside the project");
    }
    for synod_compose::Group { services, volumes } in project.groups() {
        let services = Vec::from_iter(services).join(", ");
        let volumes = Vec::from_iter(volumes).join(", ");
        line!("on one machine, to share {volumes}: {services}");
    }
    for synod_compose::Siblings { services, is_cluster, unchecked } in project.siblings() {
        let reason = if is_cluster { ", as the members of one cluster" } else { "" };
        line!("restarted in turn{reason}: {}", services.join(", "));

        if is_cluster && !unchecked.is_empty() {
            let names = unchecked.join(", ");
            line!(
                "  without a `healthcheck`, the next may restart before one has rejoined: {names}"
            );
        }
    }
    for job in project.selected().map(|service| &service.job).filter(|job| job.uses_host()) {
        let used = Vec::from_iter(job.host_resources());
        let node = job.named_node().unwrap_or("each node");
        let dumped = job.dump_scope().host_paths;
        let written = job.host_data().map(|(source, _)| source);
        let written = Vec::from_iter(written.filter(|path| !dumped.contains(path))).join(", ");
        let warning =
            if written.is_empty() { written } else { format!("; in no backup: {written}") };
        line!("{}: uses {} of {node}{warning}", job.name, used.join(", "));
    }
    for one in volumes {
        line!("volume {}: {}", one.volume, scoped(&one.backup));
        one.warnings.iter().for_each(|warning| line!("  warning: {}", scoped(warning)));
    }
    for synod_compose::SinglePoint { services, until, fix } in single_points {
        line!("one machine's loss stops {} until {until}; {}", services.join(", "), scoped(&fix));
    }
    steps.iter().for_each(|(step, _)| line!("{}", describe_step(step)));
    for Service { job, .. } in project.idle.iter().filter(|service| !service.is_skipped) {
        let action = if stopped.contains(&job.name) { "stop" } else { "not started" };
        line!("{}: {action} (0 replicas)", job.name);
    }
    for name in orphans {
        match args.remove_orphans {
            true => line!("{name}: stop"),
            false => line!("{name}: no longer in the Compose file; --remove-orphans stops it"),
        }
    }
    plan.deletions.iter().for_each(|deletion| line!("{deletion}: remove"));
    print_notices(plan);
}

/// Prints the node and number of each published port.
fn print_ports(connect: &ConnectArgs, project: &Project, view: &JobSnapshot) {
    for service in project.selected() {
        let job = &service.job;
        let Some(isolation) = &job.isolation else { continue };
        let grants = view.grants.iter().filter(|((_, name, _), _)| *name == job.name);
        for ((node, ..), grant) in grants.filter(|(_, grant)| grant.record.stop_reason.is_none()) {
            for (port, number) in job.extras.ports.iter().zip(&grant.record.extras.ports) {
                let Some(target) = isolation.published.get(&port.name) else { continue };
                if port.routed_number().is_some() || job.balancer_port() == Some(port) {
                    continue;
                }
                let address = isolation.addresses.get(&port.name);
                let place = address
                    .map_or(number.to_string(), |ip| SocketAddr::new(*ip, *number).to_string());
                connect.print(
                    json!({ "job": job.name, "node": node, "published": number, "target": target, "address": address }),
                    format!("{}: port {target} is published as {place} on {node}", job.name),
                );
            }
        }
    }
}

/// Stops all jobs of the application. Their volumes stay.
async fn down(application: Application<'_>, project: &Project, dry_run: bool) -> CliResult {
    let connect = application.connect;
    let view = &with_timeout(connect, application.jobs.view()).await?;
    let names = synod_compose::active_jobs(project, view);
    let records = names.iter().filter_map(|name| view.jobs.get(name));
    let mounts = records.flat_map(|known| &known.record.job.volumes);
    let mut seen = BTreeSet::new();
    let kept_volumes: Vec<&str> =
        mounts.map(|mount| mount.name.as_str()).filter(|name| seen.insert(*name)).collect();
    let name = &project.name;
    let mut lines = Vec::from_iter(names.iter().map(|name| format!("{name}: stop")));
    lines.extend(kept_volumes.iter().map(|volume| format!("volume {volume} is kept")));
    lines.extend(names.is_empty().then(|| format!("{name}: nothing is running")));
    let plan = json!({ "application": name, "dry_run": dry_run, "stop": names, "kept_volumes": kept_volumes });
    connect.print_lines(plan, lines);

    let plan = application.submit(Intent::Stop(None), dry_run).await?;
    if dry_run { Ok(()) } else { application.follow(&plan, false).await }
}
