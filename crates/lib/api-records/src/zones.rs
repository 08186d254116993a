//! The report on the impact of losing each zone.

use serde::{Deserialize, Serialize};
use synod_s3_records::admin::ObjectLoss;

/// Path of the [`ZoneReport`].
pub const ZONES_PATH: &str = "/synod/zones";

/// The impact of losing each zone.
#[derive(Default, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct ZoneReport {
    /// The zones, by name. Empty if no node has the attribute `zone`.
    pub zones: Vec<ZoneLoss>,
    /// The number of voters of the cell `main`.
    pub voters: usize,
    /// The voters without a zone, which are assumed to survive.
    pub voters_without_zone: Vec<String>,
    /// The number of objects and older versions that were examined.
    pub objects_examined: u64,
    /// Whether the cluster has more objects than were examined.
    pub objects_partial: bool,
}

/// The impact of losing one zone.
#[derive(Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct ZoneLoss {
    /// The zone's name.
    pub zone: String,
    pub voters: usize,
    /// Whether the other voters are a majority.
    pub keeps_quorum: bool,
    /// `None` if the reporting node has no object store.
    pub objects: Option<ObjectLoss>,
    /// The instances of services in the zone.
    pub instances: u64,
    /// The services that have all of their instances in the zone.
    pub services_down: Vec<String>,
}
