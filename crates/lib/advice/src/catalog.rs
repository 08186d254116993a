//! The commands that messages advise with arguments.
//!
//! A `job` is a full name, such as `shop-web`. A `service` is looked up in the reader's directory, unless
//! it has the form `APPLICATION/SERVICE`.

use crate::Command;
use std::fmt::Display;

macro_rules! commands {
    ($($name:ident($($argument:ident),*) = $template:literal;)*) => {
        $(
            #[doc = concat!("Returns `synod ", $template, "`.")]
            pub fn $name($($argument: impl Display),*) -> Command {
                Command::fill($template, &[$((stringify!($argument), $argument.to_string())),*])
            }
        )*

        /// Returns every command, with the `value` for each argument's name.
        pub fn examples(value: fn(&str) -> &'static str) -> Vec<Command> {
            vec![$($name($(value(stringify!($argument))),*)),*]
        }
    };
}

commands! {
    alarm_disarm() = "keyspace alarm disarm";
    alarm_list() = "keyspace alarm list";
    application_forget(application) = "application forget {application}";
    application_remove(application) = "application remove {application}";
    application_remove_with_volumes(application) = "application remove {application} --volumes";
    application_set(application) = "application set {application}";
    application_show(application) = "application show {application}";
    backup_operation(id) = "backup operations {id}";
    cell_change_quota(cell, bytes) = "keyspace cell change {cell} --quota-bytes {bytes}";
    compact(revision) = "keyspace compact {revision}";
    console(page) = "console {page}";
    credential_revoke(id) = "credential revoke {id}";
    del(key) = "del {key}";
    deploy(file) = "deploy {file}";
    deploy_application(application) = "deploy -p {application}";
    deploy_down(application) = "deploy --down -p {application}";
    deploy_profile(service) = "deploy --profile PROFILE --service {service}";
    deploy_service(service) = "deploy --service {service}";
    deploy_undo_upgrade(application) = "deploy --undo-database-upgrade -p {application}";
    deploy_upgrade(application) = "deploy --upgrade-database -p {application}";
    deploy_without_dependencies(application, service) = "deploy --service {service} --no-deps -p {application}";
    dns_address(name) = "dns address {name} 192.0.2.1";
    dns_set(name) = "dns set {name} --provider cloudflare";
    dns_set_rfc2136(name, server, key) = "dns set {name} --provider rfc2136 --server {server} --key-name {key}";
    dns_status() = "dns status";
    dns_take_over(name) = "dns take-over {name}";
    env(service) = "env {service}";
    errors(service, id) = "errors {service} --id {id}";
    errors_ignore(service, id) = "errors {service} --ignore {id}";
    explain() = "explain";
    explain_job(job) = "explain job {job}";
    explain_service_at(service, time) = "explain service {service} --at {time}";
    file_del(file) = "file del {file}";
    file_set_secret(file) = "file set {file} --secret";
    file_set(file) = "file set {file} VALUE --parents";
    init_new_backup_key() = "init --new-backup-key --backup-to s3://BUCKET/NEW_PREFIX";
    job_drain_moving_volumes(node) = "job drain {node} --move-volumes";
    job_drain_off(node) = "job drain {node} --off";
    job_forget_node(name) = "job forget-node {name}";
    job_logs(job) = "job logs {job}";
    job_logs_follow(job) = "job logs {job} --follow";
    job_revoke_node(node) = "job revoke-node {node}";
    job_status(job) = "job status {job}";
    job_stop(job) = "job stop {job}";
    job_trigger(job) = "job trigger {job}";
    join_token_revoke(id) = "admin join-token revoke {id}";
    logout(context) = "logout {context}";
    logout_forget(context) = "logout --forget {context}";
    logs(service) = "logs {service}";
    machine_add(destination) = "machine add {destination}";
    machine_recover(name) = "machine recover {name}";
    machine_remove(name) = "machine remove {name}";
    machine_replace(name) = "machine replace {name} USER@HOST";
    mapreduce_replay(output, task) = "mapreduce replay {output} {task}";
    member_lead(name) = "admin member lead {name}";
    member_remove(name) = "admin member remove {name}";
    new_backup_key() = "backup key new-backup.key";
    new_cluster_file() = "admin cluster-file new.pem";
    notify_add(name) = "notify add {name}";
    notify_remove(name) = "notify remove {name}";
    object_key_rotate() = "object key --rotate";
    release_cancel(application) = "release cancel -p {application}";
    release_follow(application) = "release follow -p {application}";
    restart(service) = "restart {service}";
    role_grant_application(application) = "role grant-application ROLE {application}";
    role_grant_host(application, host) = "role grant-application ROLE {application} --host {host}";
    role_grant_image(application, repository) = "role grant-application ROLE {application} --image {repository}";
    role_grant_network(application, network) = "role grant-application ROLE {application} --network {network}";
    rollback(service) = "rollback {service}";
    rollback_to(application, release) = "rollback -p {application} --to {release}";
    rollback_with_data(application, release) = "rollback -p {application} --to {release} --with-data";
    route_certificate(route, job, certificate) = "route set {route} {job} --certificate {certificate}";
    route_remove(route) = "route remove {route}";
    route_unset_limit(route, job) = "route set {route} {job} --unset rate-limit";
    rules_check(file) = "monitor rules check {file}";
    run(service) = "run {service}";
    scale(service, count) = "scale {service} {count}";
    secret_set(name) = "secret set {name}";
    secret_set_in(application, name) = "secret set {name} -p {application}";
    secrets_rotate() = "admin secrets rotate";
    service_list(name) = "service list {name}";
    service_register(name) = "service register {name}";
    silence_alert(name) = "monitor silence add --alert {name} --for 2h";
    start(service) = "start {service}";
    stop(service) = "stop {service}";
    stop_application(application) = "stop -p {application}";
    profile(service) = "profile {service}";
    top(service) = "top {service}";
    user_passwd(name) = "user passwd {name}";
    volume_adopt_all(node) = "volume adopt {node}";
    volume_adopt(node, volume, created) = "volume adopt {node} {volume} --created {created}";
    volume_adopt_replacing(node, volume, created) = "volume adopt {node} {volume} --created {created} --replace";
    volume_cancel_load(volume) = "volume cancel-load {volume}";
    volume_export(volume, file) = "volume export {volume} {file}";
    volume_export_orphan(volume, created) = "volume export {volume} orphan.tar --orphan {created}";
    volume_forget(volume) = "volume remove {volume} --forget";
    volume_move(volume, node) = "volume move {volume} {node}";
    volume_recover(node) = "volume recover {node}";
    volume_remove(volume) = "volume remove {volume}";
    volume_remove_orphan(volume, created) = "volume remove {volume} --orphan {created}";
    volume_restore(volume) = "volume restore {volume}";
}
