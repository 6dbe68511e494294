//! A disk in memory with faults, and the random numbers that it draws.
//!
//! The unit tests of the storage use it, and `quorate-sim` exports it. It belongs to this crate
//! because a unit test can only use a [`Vfs`](crate::Vfs) of its own build of the crate.

pub mod disk;
pub mod rng;
