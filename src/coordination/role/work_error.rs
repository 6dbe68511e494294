//! The error types that the work of a role can return.

use std::error::Error as StdError;
use std::iter;
use std::ops::Deref;

use crate::error::Error;

/// An error type for the work of a [`RoleLoop`](crate::role::RoleLoop).
///
/// The trait is implemented for every type that converts from [`Error`] and is one of these:
///
/// - a [`std::error::Error`], such as [`Error`] itself or an enum of the application
/// - a pointer to one, such as `anyhow::Error` or `Box<dyn std::error::Error>`
///
/// The compiler infers `Kind`, which tells these cases apart.
///
/// The loop recognizes a transient error of this crate among the
/// [`source`](std::error::Error::source)s of the error. An error that hides it ends the loop. With
/// `thiserror`, use `#[from]` or `#[source]`, but not `#[error(transparent)]`.
///
/// ```no_run
/// #[derive(Debug, thiserror::Error)]
/// enum BackupError {
///     #[error("the store failed")]
///     Store(#[from] quorate::Error),
///     #[error("cannot write the file")]
///     File(#[from] std::io::Error),
/// }
///
/// fn back_up(store: &quorate::Store) -> Result<(), BackupError> {
///     let back_up = store.lock("backup").hold(async |_| {
///         let count = store.range(..).count_only().wait()?.count;
///         Ok(std::fs::write("count.txt", count.to_string())?)
///     });
///     back_up.wait()
/// }
/// ```
#[diagnostic::on_unimplemented(
    note = "the error type must implement `From<quorate::Error>` and `std::error::Error`"
)]
pub trait WorkError<Kind>: From<Error> {
    /// Returns this error or one of its sources, if that is an error of this crate.
    fn store_error(&self) -> Option<&Error>;
}

/// The kind of [`WorkError`] that is a `std::error::Error`.
#[derive(Debug)]
pub enum ConcreteError {}

impl<E: StdError + From<Error> + 'static> WorkError<ConcreteError> for E {
    fn store_error(&self) -> Option<&Error> {
        find_store_error(self)
    }
}

macro_rules! impl_for_pointers {
    ($($target:ty),+) => {$(
        impl<E: Deref<Target = $target> + From<Error>> WorkError<Box<$target>> for E {
            fn store_error(&self) -> Option<&Error> {
                find_store_error(&**self)
            }
        }
    )+};
}

impl_for_pointers!(dyn StdError, dyn StdError + Send + Sync);

fn find_store_error<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a Error> {
    iter::successors(Some(error), |error| (*error).source()).find_map(|error| error.downcast_ref())
}
