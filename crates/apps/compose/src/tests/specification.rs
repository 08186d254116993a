//! Every key of the Compose specification is obeyed, harmless, or refused as unsupported.

use super::{cluster, only_refusal, read, read_service};
use crate::Project;
use synod_jobs_records::{Hook, Isolation};

fn isolation(settings: &str) -> Isolation {
    let mut project = read_service(settings);
    assert_eq!(project.findings.refused, [], "{settings}");
    project.services[0].isolation().clone()
}

/// The specification's keys, each list with a file in which `KEY` stands for them.
pub(super) const KEYS: [(&str, &str); 20] = [
    (
        "services: { a: { image: a } }, KEY",
        "version name include models networks volumes secrets configs",
    ),
    (
        "services: { a: { KEY } }",
        "annotations attach blkio_config build cap_add cap_drop cgroup cgroup_parent command configs \
         container_name cpu_count cpu_percent cpu_period cpu_quota cpu_rt_period cpu_rt_runtime cpu_shares \
         cpus cpuset credential_spec depends_on deploy develop device_cgroup_rules devices dns dns_opt \
         dns_search domainname entrypoint env_file environment expose extends external_links extra_hosts gpus \
         group_add healthcheck hostname image init ipc isolation label_file labels links logging mac_address \
         mem_limit mem_reservation mem_swappiness memswap_limit models network_mode networks \
         oom_kill_disable oom_score_adj pid pids_limit platform ports post_start pre_start pre_stop \
         privileged profiles provider pull_policy pull_refresh_after read_only restart runtime scale secrets \
         security_opt shm_size stdin_open stop_grace_period stop_signal storage_opt sysctls tmpfs tty ulimits \
         use_api_socket user userns_mode uts volumes volumes_from working_dir",
    ),
    (
        "services: { a: { build: { KEY } } }",
        "additional_contexts args cache_from cache_to context dockerfile dockerfile_inline entitlements \
         extra_hosts isolation labels network no_cache no_cache_filter platforms privileged provenance pull \
         sbom secrets shm_size ssh tags target ulimits",
    ),
    (
        "services: { a: { deploy: { KEY } } }",
        "endpoint_mode labels mode placement replicas resources restart_policy rollback_config update_config",
    ),
    (
        "services: { a: { deploy: { update_config: { KEY } } } }",
        "delay failure_action max_failure_ratio monitor order parallelism",
    ),
    (
        "services: { a: { deploy: { restart_policy: { KEY } } } }",
        "condition delay max_attempts window",
    ),
    (
        "services: { a: { deploy: { placement: { KEY } } } }",
        "constraints max_replicas_per_node preferences",
    ),
    (
        "services: { a: { deploy: { resources: { reservations: { KEY } } } } }",
        "cpus devices generic_resources memory",
    ),
    (
        "services: { a: { networks: { default: { KEY } } } }",
        "aliases driver_opts gw_priority interface_name ipv4_address ipv6_address link_local_ips mac_address priority",
    ),
    (
        "services: { a: { ports: [{ KEY }] } }",
        "app_protocol host_ip mode name protocol published target",
    ),
    ("services: { a: { env_file: [{ KEY }] } }", "format path required"),
    ("services: { a: { pre_stop: [{ KEY }] } }", "command environment privileged user working_dir"),
    ("services: { a: { logging: { KEY } } }", "driver options"),
    (
        "services: { a: { volumes: [{ type: volume, KEY }] } }",
        "bind consistency image read_only source target tmpfs volume",
    ),
    ("services: { a: { volumes: [{ type: volume, volume: { KEY } }] } }", "labels nocopy subpath"),
    (
        "services: { a: { volumes: [{ type: bind, bind: { KEY } }] } }",
        "create_host_path propagation recursive selinux",
    ),
    (
        "networks: { n: { KEY } }",
        "attachable driver driver_opts enable_ipv4 enable_ipv6 external internal ipam labels name",
    ),
    ("volumes: { v: { KEY } }", "driver driver_opts external labels name"),
    (
        "services: { a: { secrets: [s] } }, secrets: { s: { KEY } }",
        "driver driver_opts environment external file labels name template_driver",
    ),
    (
        "services: { a: { configs: [c] } }, configs: { c: { KEY } }",
        "content environment external file labels name template_driver",
    ),
];

#[test]
fn only_keys_outside_the_specification_are_called_misspelt() {
    for (file, keys) in KEYS {
        let is_misspelt = |key: &str| {
            let project = read(&format!("{{ {} }}", file.replace("KEY", &format!("{key}: a"))));
            project.findings.refused.iter().any(|one| one.message.contains("spelling"))
        };

        assert!(is_misspelt("mistake"), "{file}");
        assert_eq!(keys.split_whitespace().find(|key| is_misspelt(key)), None, "{file}");
    }
}

#[test]
fn settings_that_protect_data_or_limit_access_are_never_only_reported() {
    for (settings, wanted) in [
        ("restart: often", "expected no, always"),
        ("deploy: { update_config: { failure_action: stop } }", "expected `pause`"),
        ("x-Synod: { hosts: [a.example] }", "write `x-synod`"),
        ("logging: { driver: syslog }", "syslog is not supported"),
        ("runtime: runsc", "not supported"),
        ("volumes: ['/mnt:/mnt:rshared']", "propagation: not supported"),
        ("label_file: absent", "absent: no such file"),
        ("post_start: [{ user: root }]", "a hook needs a command"),
        ("dns: [one]", "not an IP address"),
        (
            "command: ping 172.20.0.5, networks: { default: { ipv4_address: 172.20.0.5 } }",
            "write a instead",
        ),
    ] {
        let refusal = only_refusal(&read_service(settings));
        assert!(refusal.contains(wanted), "{settings}: {refusal}");
    }

    let usual = "runtime: runc, ipc: private, use_api_socket: false, expose: [53/udp]";
    assert_eq!(read_service(usual).findings, Default::default());
}

#[test]
fn options_of_a_network_restrict_as_under_docker_or_are_refused() {
    let project = |option: &str| {
        read(&format!(
            "services: {{ a: {{ image: a, ports: ['81:81'] }} }}\n\
             networks: {{ default: {{ driver_opts: {{ com.docker.network.bridge.{option} }} }} }}"
        ))
    };

    let mut local = project("host_binding_ipv4: 127.0.0.1");
    assert!(local.services[0].isolation().addresses["p81"].is_loopback());
    assert_eq!(project("enable_icc: 'true'").findings, Default::default());
    assert!(only_refusal(&project("enable_icc: 'false'")).contains("may restrict access"));
}

#[test]
fn hooks_names_and_logging_reach_the_job() {
    let own = isolation(
        "post_start: [{ command: chown 1 /data, user: root, environment: [A=1, FROM_SHELL] }], \
         pre_stop: [{ command: [flush], working_dir: /data }], logging: { driver: none }, \
         dns: 192.0.2.1, dns_search: [a.test], domainname: b.test, extra_hosts: ['here:host-gateway']",
    );

    let environment = [("A".into(), "1".into()), ("FROM_SHELL".into(), "yes".into())].into();
    let command = ["chown", "1", "/data"].map(String::from).into();
    assert_eq!(
        own.post_start,
        [Hook { command, user: Some("root".into()), working_dir: None, environment }]
    );
    assert_eq!(own.pre_stop[0].working_dir.as_deref(), Some("/data"));
    assert_eq!((own.dns.servers.len(), &own.dns.search[..]), (1, &["a.test".to_owned()][..]));
    assert_eq!(own.machine_hosts, ["here"]);

    // A release command must not flush the service's data, nor store what the service may not.
    let one_off = own.for_one_off();
    assert!(one_off.discards_output && one_off.pre_stop.is_empty());
}

#[test]
fn raw_env_file_is_not_interpolated() {
    let project = read_service("env_file: [{ path: web.env, format: raw }], label_file: ./web.env");
    assert_eq!(project.findings.refused, []);
    assert_eq!(project.services[0].job.env["VERSION"], "v$TAG");
}

#[test]
fn service_on_the_default_bridge_is_apart_from_its_application() {
    assert_ne!(
        isolation("network_mode: bridge").network_order(),
        isolation("scale: 1").network_order()
    );
}

#[test]
fn cpu_quota_is_a_limit() {
    let limit = |settings: &str| isolation(settings).container.cpus_milli;
    assert_eq!(limit("cpu_quota: 50000"), Some(500));
    assert_eq!(limit("cpu_quota: 50ms, cpu_period: 25000"), Some(2_000));
    assert_eq!(limit("cpu_quota: -1"), None);
}

#[test]
fn only_a_service_without_any_sign_of_a_server_may_be_a_script() {
    assert!(isolation("command: seed").may_be_script);
    for settings in ["restart: on-failure", "expose: [80]", "ports: [80]", "scale: 2"] {
        assert!(!isolation(settings).may_be_script, "{settings}");
    }

    // Its earlier version has no instance that works.
    let deployed = |project: &Project| cluster([project.services[0].job.clone()]);
    let view = deployed(&read_service("restart: on-failure"));
    assert!(read_service("scale: 1").services[0].job_to_deploy(&view).may_be_script());
}

#[test]
fn volume_with_a_subpath_has_no_owner() {
    let project = |subpath: &str| {
        read(&format!(
            "services: {{ a: {{ image: a, volumes: [{{ type: volume, source: v, target: /a, volume: {{ subpath: {subpath} }} }}] }} }}\n\
             volumes: {{ v: }}"
        ))
    };

    let part = project("./x//y/");
    let mount = &part.services[0].job.volumes[0];
    assert_eq!((mount.subpath.as_str(), mount.shared), ("x/y", true));
    assert!(project(".").services[0].job.owns_volumes());
    for outside in ["/x", "x/../../y"] {
        assert!(only_refusal(&project(outside)).contains("relative path"), "{outside}");
    }
}
