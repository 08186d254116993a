//! The methods of the job API. Clients and nodes both take a method's name and types from here.
//!
//! Two methods whose requests are records of the balancers are declared in `synod-changes`.

use super::{
    ApplicationsRequest, ApplicationsResponse, DiscardRequest, Empty, ForgetRequest, GetRequest,
    GetResponse, ImageRequest, ImageResponse, LagRequest, ListRequest, ListResponse, OutputRequest,
    OutputResponse, PauseRequest, PingResponse, PlanRequest, ReadRequest, ReadResponse,
    ReleaseStatus, ReleasesRequest, RemediesRequest, RemediesResponse, RemedySwitch,
    RoutesResponse, SavedRecords, Subjects,
};
use crate::releases::{self, ProbeRequest, ProbeResults, ReleaseRequest};
use crate::volumes::operations::{Operation, OperationQuery, OperationRequest};
use crate::{DryRun, history};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub trait Method {
    /// The last segment of its path.
    const NAME: &'static str;

    type Request: Serialize + DeserializeOwned + Sync;
    type Response: Serialize + DeserializeOwned;
}

/// Declares a type that implements [`Method`] for each `Type = "name", Request => Response;`.
#[macro_export]
macro_rules! job_methods {
    ($($(#[$doc:meta])* $method:ident = $name:literal, $request:ty => $response:ty;)*) => {$(
        $(#[$doc])*
        pub enum $method {}

        impl $crate::api::methods::Method for $method {
            const NAME: &'static str = $name;

            type Request = $request;
            type Response = $response;
        }
    )*};
}

job_methods! {
    Ping = "ping", Empty => PingResponse;
    Read = "read", ReadRequest => ReadResponse;
    Get = "get", GetRequest => GetResponse;
    List = "list", ListRequest => ListResponse;
    Output = "output", OutputRequest => OutputResponse;
    Plan = "plan", PlanRequest => DryRun;
    Image = "image", ImageRequest => ImageResponse;
    Applications = "applications", ApplicationsRequest => ApplicationsResponse;
    History = "history", history::Query => history::Page;
    /// Answers false unless the record was unreadable.
    DiscardRecord = "discard-record", DiscardRequest => bool;

    /// Changes nothing, but needs the confirmations that a change of the subjects would.
    Confirm = "confirm", Subjects => Empty;
    Release = "release", ReleaseRequest => releases::Plan;
    Releases = "releases", ReleasesRequest => Vec<ReleaseStatus>;
    /// Answers false if the releases have changed meanwhile.
    ForgetReleases = "forget-releases", ForgetRequest => bool;

    /// Answers false if the client must do the work itself.
    Operate = "operate", OperationRequest => bool;
    Operations = "operations", OperationQuery => Vec<Operation>;
    /// Answers false if the operation has ended.
    CancelOperation = "cancel-operation", OperationQuery => bool;
    OpenSaved = "open-saved", SavedRecords => SavedRecords;

    Remedies = "remedies", RemediesRequest => RemediesResponse;
    PauseRemedies = "pause-remedies", PauseRequest => RemedySwitch;

    Routes = "routes", Empty => RoutesResponse;
    ProbeRoutes = "probe-routes", ProbeRequest => ProbeResults;
    BalancerPorts = "balancer-ports", Empty => releases::BalancerPorts;
    /// Answers with the names of the balancers.
    LaggingBalancers = "lagging-balancers", LagRequest => Vec<String>;
}

/// The methods that are the variants of [`JobChange`](crate::JobChange). Each answers with a
/// [`ChangeResponse`](super::ChangeResponse).
pub const CHANGES: [&str; 13] = [
    "submit",
    "deploy",
    "revert",
    "stop",
    "restart-instance",
    "remove-volume",
    "adopt-volume",
    "cancel-load",
    "drain",
    "forget-node",
    "set-application",
    "set-queue",
    "set-licences",
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::JobChange;
    use serde::Deserialize;
    use serde::de::Error as _;
    use serde::de::value::{Error, StrDeserializer};

    #[test]
    fn every_kind_of_change_is_a_method() {
        let refusal = JobChange::deserialize(StrDeserializer::<Error>::new("other")).unwrap_err();

        assert_eq!(refusal, Error::unknown_variant("other", &CHANGES));
    }
}
