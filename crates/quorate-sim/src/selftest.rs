//! The randomized test of quorate itself. Tests of other programs do not need this module.
//!
//! One seed determines the clients, faults and settings of a [`Run`], and checkers verify all
//! results that the clients receive. `examples/simulate/` runs many seeds. Semantic versioning does
//! not cover this module.
//!
//! ```text
//!   run.rs             a complete run: clients and faults, then recovery, then the final checks
//!   operator.rs        changes the machines or the members during a run
//!   workload.rs        the random clients
//!   holder_checks.rs   checks what clients with leases hold: locks, elections, queues and so on
//!   watch_checks.rs    checks what watchers receive
//! ```

mod holder_checks;
mod operator;
mod run;
pub mod watch_checks;
pub mod workload;

pub use self::run::{Report, Run};
pub use crate::coverage::RarePath;
