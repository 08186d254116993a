//! The tables whose unreadable records the leader reports, and an administrator may discard.
//!
//! Jobs, volumes, operations, receivers, credentials, backups and objects report their own, because a plain
//! deletion is not their remedy.

use std::collections::BTreeMap;
use synod_api_records::routes::{FRONT_PROXY, FrontProxy};
use synod_diagnose::{CERTIFICATES, CertificateRecord, INCIDENT_NOTES, KnownIncident};
use synod_facts::Schema;
use synod_public_dns::{Addresses, Presence, Zone, keys as dns};

pub(crate) fn all() -> Vec<Schema> {
    let mut all = vec![
        synod_api_records::routes::ROUTE_SCHEMA,
        synod_console::host::SESSION_SCHEMA,
        synod_join::TOKEN_SCHEMA,
        Schema::of::<CertificateRecord>(CERTIFICATES),
        Schema::of::<KnownIncident>(INCIDENT_NOTES),
        Schema::of::<FrontProxy>(FRONT_PROXY),
        Schema::of::<Zone>(dns::ZONES),
        Schema::of::<Addresses>(dns::ADDRESSES),
        Schema::of::<Presence>(dns::PRESENCES),
        Schema::of::<BTreeMap<String, i64>>(synod_backup::status::ORIGINAL_NODES_KEY),
    ];

    all.extend_from_slice(synod_jobs::model::state::keys::SCHEMAS);
    all.extend_from_slice(synod_monitor_service::SCHEMAS);
    all.extend_from_slice(synod_notify_service::SCHEMAS);
    all.extend_from_slice(synod_remedies::SCHEMAS);
    all
}
