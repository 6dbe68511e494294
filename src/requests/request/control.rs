//! The requests that start, move or stop a backend.

use std::path::PathBuf;
use std::time::Duration;

use super::{Request, requests};
use crate::base::ids::{NodeId, Revision};
use crate::state_machine::AttributeChanges;

requests! {
    /// A request that concerns the backend itself. A client accepts only [`EndSessions`].
    enum ControlRequest derives (Debug) => Request::Control;

    /// Bootstraps a cluster.
    Bootstrap { data: InitialData } -> ();
    /// Transfers leadership to another member. `is_explicit` is false for the transfer of a close.
    Transfer { to: NodeId, is_explicit: bool } -> ();
    /// States whether the application does its work. The response is immediate.
    SetServing { is_serving: bool } -> ();
    /// Tells the other members that this process is finishing its work. The response is immediate.
    BeginStop -> ();
    /// Ends the sessions of the backend before it closes. The response waits until the sessions'
    /// leases are revoked. It also waits until each other request has its response or has waited
    /// too long.
    EndSessions -> ();
}

impl super::TypedRequest for ControlRequest {
    type Response = ();
}

/// What the store of a new cluster begins with. The default is an empty store at revision 1.
#[derive(Clone, Debug, Default)]
pub struct InitialData {
    /// The backup file from which to load the keys, leases and attributes, if any.
    pub backup: Option<PathBuf>,
    /// The revision of the store begins above this one.
    pub above_revision: Revision,
    /// The time of the call since the Unix epoch, from which a restore derives its first revision.
    /// It is `None` in a simulation.
    pub now: Option<Duration>,
    /// Changes to the attributes.
    pub attributes: AttributeChanges,
}
