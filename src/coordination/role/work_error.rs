//! The error types that the work of a role can return.

use std::error::Error as StdError;
use std::iter;
use std::ops::Deref;

use crate::error::{Error, ErrorKind};

/// An error type for the work of a [`RoleLoop`](crate::role::RoleLoop).
///
/// The trait is implemented for every type that converts from [`Error`] and is one of these:
///
/// - a [`std::error::Error`], such as [`Error`] itself or an enum of the application
/// - a pointer to one, such as `anyhow::Error` or `Box<dyn std::error::Error>`
///
/// The compiler infers `Kind`, which tells these cases apart.
///
/// A loop that [ends on a failure](crate::role::RoleLoop::end_on_failure), as `hold` does by
/// default, still [survives](crate::role#errors) most errors of this crate. It finds such an error
/// among the [`source`](std::error::Error::source)s of the work's error, in its fields, and in a
/// variant with `#[error(transparent)]`. An error that keeps only the text is the work's own. So to
/// give up after an error of the store, return its text, as in `anyhow::bail!("{error}")`.
///
/// ```no_run
/// #[derive(Debug, thiserror::Error)]
/// enum BackupError {
///     #[error(transparent)]
///     Store(#[from] quorate::Error),
///     #[error("cannot write the file")]
///     File(#[from] std::io::Error),
/// }
///
/// fn back_up(store: &quorate::Store) -> Result<Option<u64>, BackupError> {
///     let back_up = store.lock("backup").hold(async |_| {
///         let count = store.range(..).count_only().wait()?.count;
///         std::fs::write("count.txt", count.to_string())?;
///         Ok(count)
///     });
///     back_up.wait()
/// }
/// ```
#[diagnostic::on_unimplemented(
    note = "the error type must implement `From<quorate::Error>` and `std::error::Error`"
)]
pub trait WorkError<Kind>: From<Error> {
    /// Returns this error as a trait object.
    fn as_error(&self) -> &(dyn StdError + 'static);
}

/// The kind of [`WorkError`] that is a `std::error::Error`.
#[derive(Debug)]
pub enum ConcreteError {}

impl<E: StdError + From<Error> + 'static> WorkError<ConcreteError> for E {
    fn as_error(&self) -> &(dyn StdError + 'static) {
        self
    }
}

macro_rules! impl_for_pointers {
    ($($target:ty),+) => {$(
        impl<E: Deref<Target = $target> + From<Error>> WorkError<Box<$target>> for E {
            fn as_error(&self) -> &(dyn StdError + 'static) {
                &**self
            }
        }
    )+};
}

impl_for_pointers!(dyn StdError, dyn StdError + Send + Sync);

/// Returns the kind of the error of this crate that has caused `failure`, if there is one.
pub(super) fn store_error_kind(failure: &(dyn StdError + 'static)) -> Option<ErrorKind> {
    causes(failure).find_map(Error::kind_of)
}

/// Returns the text of `failure`, followed by the texts of its causes.
pub(super) fn describe_error(failure: &(dyn StdError + 'static)) -> String {
    Vec::from_iter(causes(failure).map(ToString::to_string)).join(": ")
}

fn causes<'a>(
    failure: &'a (dyn StdError + 'static),
) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    iter::successors(Some(failure), |cause| (*cause).source())
}
