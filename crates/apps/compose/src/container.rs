//! The settings of a service's process: its entry point, privileges and limits.

use crate::Findings;
use crate::canonical::clean;
use crate::findings::Section;
use crate::service::{assignments, conflict_message, words};
use crate::syntax::{bytes, duration_ms, millicores, scalar};
use serde_json::Value;
use std::collections::BTreeMap;
use synod_jobs_records::Job;
use synod_oci::{ContainerOptions, Mount, MountSource, Ulimit};

/// Docker's default for `cpu_period`.
const CPU_PERIOD_US: u64 = 100_000;

pub(crate) fn options(service: &mut Section, findings: &mut Findings) -> ContainerOptions {
    let mut options = ContainerOptions {
        entrypoint: words(service, "entrypoint", findings),
        working_dir: service.parse("working_dir", findings, scalar).filter(|dir| !dir.is_empty()),
        read_only: service.flag("read_only", findings),
        init: service.flag("init", findings),
        tty: service.flag("tty", findings),
        stdin_open: service.flag("stdin_open", findings),
        mounts: service.strings("tmpfs", findings).iter().map(|entry| tmpfs(entry)).collect(),
        cap_drop: capabilities(service, "cap_drop", findings),
        group_add: service.strings("group_add", findings),
        shm_size: service.parse("shm_size", findings, bytes).filter(|size| *size > 0),
        ulimits: service.parse("ulimits", findings, ulimits).unwrap_or_default(),
        ..ContainerOptions::default()
    };
    for name in capabilities(service, "cap_add", findings) {
        if ContainerOptions::may_add(&name) {
            options.cap_add.push(name);
        } else {
            let message =
                format!("capability {name} is not granted, because it gives access to the host");
            findings.ignore(&service.path_of("cap_add"), message);
        }
    }
    let sysctls = service.parse("sysctls", findings, assignments).unwrap_or_default();
    options
        .sysctls
        .extend(sysctls.into_iter().map(|(name, value)| (name, value.unwrap_or_default())));
    let path = service.path_of("security_opt");
    for option in service.strings("security_opt", findings) {
        match option.split_once([':', '=']).unwrap_or((&option, "true")) {
            ("no-new-privileges", value) => options.no_new_privileges = value != "false",
            ("label", "disable") => {}
            ("apparmor", "unconfined") => {
                findings.ignore(&path, "the AppArmor profile cannot be disabled")
            }
            ("seccomp", "unconfined") => {
                findings.ignore(&path, "the seccomp filter cannot be disabled")
            }
            _ => findings.refuse(
                &path,
                format!("{option} is not supported; remove it to get the default profile"),
            ),
        }
    }
    options
}

/// Applies the limits on CPU time and on processes. `limits` is `deploy.resources.limits`.
pub(crate) fn apply_limits(
    service: &mut Section,
    limits: &mut Section,
    job: &mut Job,
    findings: &mut Findings,
) {
    let mut read = |key: &str, nested_key: &str, parse: fn(&Value) -> Result<u64, String>| {
        // In Docker, zero sets no limit.
        let direct = service.parse(key, findings, parse).filter(|limit| *limit > 0);
        let nested = limits.parse(nested_key, findings, parse).filter(|limit| *limit > 0);
        if direct.zip(nested).is_some_and(|(direct, nested)| direct != nested) {
            findings.refuse(&service.path_of(key), conflict_message(&limits.path_of(nested_key)));
        }
        nested.or(direct)
    };
    let cpus_milli = read("cpus", "cpus", millicores);
    let pids_limit = read("pids_limit", "pids", pids);

    let quota = service.parse("cpu_quota", findings, microseconds).filter(|quota| *quota > 0);
    let period = service.parse("cpu_period", findings, microseconds).filter(|period| *period > 0);
    let quota_milli =
        quota.map(|quota| quota.saturating_mul(1_000) / period.unwrap_or(CPU_PERIOD_US));
    if cpus_milli.zip(quota_milli).is_some_and(|(cpus, quota)| cpus != quota) {
        findings.refuse(&service.path_of("cpu_quota"), conflict_message(&service.path_of("cpus")));
    }

    let options = &mut job.isolation.get_or_insert_default().container;
    options.cpus_milli = cpus_milli.or(quota_milli);
    options.pids_limit = pids_limit;
}

/// Parses a number of processes. A negative one means no limit, as zero does.
fn pids(value: &Value) -> Result<u64, String> {
    let number: i64 = scalar(value)?.parse().map_err(|_| "expected a whole number")?;
    Ok(u64::try_from(number).unwrap_or(0))
}

/// Parses a number of microseconds, or a duration. A negative number means no limit, as zero does.
fn microseconds(value: &Value) -> Result<u64, String> {
    match scalar(value)?.parse::<i64>() {
        Ok(number) => Ok(u64::try_from(number).unwrap_or(0)),
        Err(_) => duration_ms(value).map(|ms| ms.saturating_mul(1_000)),
    }
}

/// Parses `PATH[:OPTIONS]`.
fn tmpfs(entry: &str) -> Mount {
    let (path, options) = entry.split_once(':').unwrap_or((entry, ""));
    let options = options.split(',').filter(|option| !option.is_empty()).map(str::to_owned);
    Mount { path: clean(path), read_only: false, source: MountSource::Tmpfs(options.collect()) }
}

fn capabilities(service: &mut Section, key: &str, findings: &mut Findings) -> Vec<String> {
    let name =
        |text: String| format!("CAP_{}", text.to_ascii_uppercase().trim_start_matches("CAP_"));
    service.strings(key, findings).into_iter().map(name).collect()
}

fn ulimits(value: &Value) -> Result<BTreeMap<String, Ulimit>, String> {
    let number = |value: &Value| -> Result<i64, String> {
        scalar(value)?.parse().map_err(|_| "expected a whole number, or `soft` and `hard`".into())
    };
    let mut values = BTreeMap::new();
    for (name, limit) in value.as_object().ok_or("expected a mapping")? {
        let (soft, hard) =
            if limit.is_object() { (&limit["soft"], &limit["hard"]) } else { (limit, limit) };
        values.insert(name.clone(), Ulimit { soft: number(soft)?, hard: number(hard)? });
    }
    Ok(values)
}
