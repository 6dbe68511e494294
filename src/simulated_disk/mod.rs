//! An in-memory disk with fault injection, and its random number generator.
//!
//! The storage unit tests use the disk, and `quorate-sim` exports it. The disk lives in this crate
//! because unit tests need a [`Vfs`](crate::Vfs) implementation from their own build of the crate.

pub mod disk;
pub mod rng;
