//! A reference to the shared state of a node, for the fields of public types.

use std::borrow::Borrow;
use std::ops::Deref;
use std::sync::Arc;

use super::shared::NodeShared;

/// An `Arc<NodeShared>` behind a trait object.
///
/// The debug information of a type describes the types of all its fields, but ends at a trait
/// object. With a plain `Arc`, most object files of the host would describe the whole core again,
/// and each edit of the host would write and link those descriptions.
#[derive(Clone)]
pub(super) struct OpaqueShared(Arc<dyn Borrow<Arc<NodeShared>> + Send + Sync>);

impl OpaqueShared {
    pub(super) fn new(shared: Arc<NodeShared>) -> Self {
        Self(Arc::new(shared))
    }
}

impl Deref for OpaqueShared {
    type Target = Arc<NodeShared>;

    fn deref(&self) -> &Arc<NodeShared> {
        (*self.0).borrow()
    }
}
