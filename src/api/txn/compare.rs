//! The conditions of a transaction.

use std::convert::identity;

use bytes::Bytes;

use crate::api::scope::Scope;
use crate::base::ids::{LeaseId, Revision};
use crate::error::Result;
use crate::mvcc::{IntoBytes, KeyRange};
use crate::state_machine::txn::{self, CompareOperator, CompareTarget};

/// A condition of a [`Txn`](crate::txn::Txn) on one key or on every key of a range.
///
/// A condition on a range holds if it holds for every existing key in the range. If the range
/// contains no key, the condition is checked as for a missing key. The version, the revisions and
/// the lease of a missing key are 0. Every condition on its value is false, even
/// [`not_equals`](Operand::not_equals).
///
/// Unlike a read, a condition also covers the [reserved](crate::KeyValue::is_reserved) keys of its
/// range, such as the key of a held lock.
///
/// ```
/// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
/// use quorate::{Compare, KeyRange};
///
/// let seen = store.put("color", "green").wait()?.header.revision;
/// let holds = |condition| store.txn().when(condition).wait().map(|done| done.succeeded());
/// assert!(holds(Compare::mod_revision("color").equals(seen))?);
/// assert!(holds(Compare::value("color").not_equals("blue"))?);
/// assert!(!holds(Compare::version("color").greater_than(1))?);
/// assert!(holds(Compare::absent("shape"))?);
/// assert!(holds(Compare::create_revision("shape").equals(0))?);
/// assert!(!holds(Compare::value("shape").not_equals("round"))?);
/// assert!(holds(Compare::mod_revision(KeyRange::prefix("c")).less_than(seen.next()))?);
/// # Ok::<(), quorate::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "a condition does nothing unless it is part of a transaction"]
pub struct Compare {
    inner: txn::CompareCondition,
}

/// The left side of a condition. Its methods add the operator and the right side.
///
/// ```
/// let condition = quorate::Compare::version("color").greater_than(3);
/// ```
#[derive(Clone, Debug)]
#[must_use = "an operand does nothing without an operator, such as `equals`"]
pub struct Operand<T> {
    range: KeyRange,
    target: fn(T) -> CompareTarget,
}

impl Compare {
    /// Compares the version: the number of puts since the key was created. 0 if it does not exist.
    pub fn version(keys: impl Into<KeyRange>) -> Operand<u64> {
        Operand { range: keys.into(), target: CompareTarget::Version }
    }

    /// Compares the revision at which the key was created. 0 if it does not exist.
    pub fn create_revision(keys: impl Into<KeyRange>) -> Operand<Revision> {
        Operand { range: keys.into(), target: CompareTarget::CreateRevision }
    }

    /// Compares the revision of the last put. 0 if the key does not exist.
    pub fn mod_revision(keys: impl Into<KeyRange>) -> Operand<Revision> {
        Operand { range: keys.into(), target: CompareTarget::ModRevision }
    }

    /// Compares the value, byte by byte. Every comparison is false if the key does not exist.
    pub fn value(keys: impl Into<KeyRange>) -> Operand<Bytes> {
        Operand { range: keys.into(), target: CompareTarget::Value }
    }

    /// Compares the lease of the key. 0 if it has no lease or does not exist.
    pub fn lease(keys: impl Into<KeyRange>) -> Operand<LeaseId> {
        Operand { range: keys.into(), target: CompareTarget::Lease }
    }

    /// Checks that the key does not exist, or that no key of a range exists.
    pub fn absent(keys: impl Into<KeyRange>) -> Self {
        Self::version(keys).equals(0)
    }

    /// Checks that the key exists, or that at least one key of a range exists.
    pub fn exists(keys: impl Into<KeyRange>) -> Self {
        Self::version(keys).greater_than(0)
    }

    /// Checks that an [attribute](crate::kv::Attributes) exists and has this value.
    ///
    /// A transaction with a condition on attributes counts as a write, even if it only reads.
    ///
    /// ```
    /// let is_open = quorate::Compare::attribute("mode", "open");
    /// let no_alarms = quorate::Compare::no_attribute(quorate::KeyRange::prefix("alarms/"));
    /// ```
    #[doc(hidden)]
    pub fn attribute(key: impl IntoBytes, value: impl IntoBytes) -> Self {
        Self::first_attribute(KeyRange::key(key), Some(value.into_bytes()))
    }

    /// Checks that an attribute does not exist, or that no attribute of a range exists.
    ///
    /// See [`attribute`](Self::attribute).
    #[doc(hidden)]
    pub fn no_attribute(keys: impl Into<KeyRange>) -> Self {
        Self::first_attribute(keys.into(), None)
    }

    /// Creates the condition that the first attribute in `range` has `value`. If `value` is `None`,
    /// the range must contain no attribute.
    fn first_attribute(range: KeyRange, value: Option<Bytes>) -> Self {
        let target = CompareTarget::Attribute(value);
        Self { inner: txn::CompareCondition { range, operator: CompareOperator::Equal, target } }
    }

    pub(super) fn to_command(&self, scope: &Scope) -> Result<txn::CompareCondition> {
        let range = scope.full_range(self.inner.range.clone())?;
        Ok(txn::CompareCondition { range, ..self.inner.clone() })
    }
}

/// Yields the condition itself, so that [`Txn::when`](crate::txn::Txn::when) accepts a single
/// condition as well as a list.
impl IntoIterator for Compare {
    type Item = Self;
    type IntoIter = std::iter::Once<Self>;

    fn into_iter(self) -> Self::IntoIter {
        std::iter::once(self)
    }
}

impl<T> Operand<T> {
    /// Checks that the stored value is equal to the operand.
    pub fn equals(self, operand: impl IntoOperand<T>) -> Compare {
        self.compare(CompareOperator::Equal, operand)
    }

    /// Checks that the stored value is not equal to the operand.
    pub fn not_equals(self, operand: impl IntoOperand<T>) -> Compare {
        self.compare(CompareOperator::NotEqual, operand)
    }

    /// Checks that the stored value is greater than the operand.
    pub fn greater_than(self, operand: impl IntoOperand<T>) -> Compare {
        self.compare(CompareOperator::Greater, operand)
    }

    /// Checks that the stored value is less than the operand.
    pub fn less_than(self, operand: impl IntoOperand<T>) -> Compare {
        self.compare(CompareOperator::Less, operand)
    }

    fn compare(self, operator: CompareOperator, operand: impl IntoOperand<T>) -> Compare {
        let target = (self.target)(operand.into_operand());
        Compare { inner: txn::CompareCondition { range: self.range, operator, target } }
    }
}

/// The right side of a condition whose left side is an [`Operand<T>`].
///
/// | left side | right side |
/// |---|---|
/// | a value | any text or bytes: see [`IntoBytes`] |
/// | a version | a `u64` |
/// | a revision | a [`Revision`], or a `u64` |
/// | a lease | a [`LeaseId`], an `Option` of it, or a `u64`; `None` and 0 mean no lease |
///
/// ```
/// use quorate::txn::{IntoOperand, Operand};
/// use quorate::{Compare, Revision};
///
/// fn between<T: Clone>(
///     left: Operand<T>,
///     low: impl IntoOperand<T>,
///     high: impl IntoOperand<T>,
/// ) -> [Compare; 2] {
///     [left.clone().greater_than(low), left.less_than(high)]
/// }
///
/// let is_old = between(Compare::create_revision("color"), 0, Revision::new(100));
/// ```
#[diagnostic::on_unimplemented(message = "`{Self}` cannot be compared with a stored `{T}`")]
pub trait IntoOperand<T> {
    /// Converts this value to the type of the left side.
    fn into_operand(self) -> T;
}

impl<V: IntoBytes> IntoOperand<Bytes> for V {
    fn into_operand(self) -> Bytes {
        self.into_bytes()
    }
}

macro_rules! impl_into_operand {
    ($($right:ty => $left:ty: $convert:expr;)+) => {$(
        impl IntoOperand<$left> for $right {
            fn into_operand(self) -> $left {
                $convert(self)
            }
        }
    )+};
}

// Each left side accepts only one integer type. With two, a literal would become an `i32`.
impl_into_operand! {
    u64 => u64: identity;
    Revision => Revision: identity;
    u64 => Revision: Revision::new;
    LeaseId => LeaseId: identity;
    Option<LeaseId> => LeaseId: Option::unwrap_or_default;
    u64 => LeaseId: LeaseId::new;
}
