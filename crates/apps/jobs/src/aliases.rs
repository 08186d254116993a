//! Alternative type names, for programs written against earlier releases.

#[doc(hidden)]
pub use crate::{
    ClusterReport as Report, CustomMetric as Measure, DataLocality as Near, DryRun as Forecast,
    ExtraAllocation as MoreHeld, ExtraResources as More, FinishedRun as Ended,
    GpuAllocation as GpuPart, GpuRequest as GpuNeed, JobClient as Jobs, JobConstraint as Like,
    JobDetail as Detail, JobError as Refused, JobSnapshot as View, JobTotals as Load,
    LicencePool as Licences, NodeOffer as Offer, PinnedImage as Resolved, Preferences as Wishes,
    RequestCounts as Answers, RestartBackoff as Again, RolloutFailure as Failed, RunEnd as End,
    ScalingPolicy as Scaling, ServiceStatus as ServiceLoad, ServiceVersion as Version,
    StopReason as Leave, Stored as Known,
};
