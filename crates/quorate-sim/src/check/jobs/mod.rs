//! Checks job queues. An error names an invariant:
//!
//! 1. Each entry changes the jobs as the reference model does (`model.rs`), and has its response.
//!    The keys of a job show exactly one state (`keys.rs`), and no other write changes them.
//! 2. The index of the jobs is equal on all members, and after a rebuild from the keys.
//! 3. No job is lost or invented. Unless it is cancelled, it ends with one ack or as a dead letter.
//! 4. A claim is delivered once, and two claims of a job are never valid at once. The tokens rise.
//!    The writes of a consumer take effect only during its claim, and its result only with its ack.
//! 5. No job is delivered before its delay or its backoff has passed in true time.
//! 6. Only failures cost attempts: a dropped call and a stop of the worker do not.
//! 7. Without faults, a waiting consumer soon receives a ready job.
//!
//! `check/replay/jobs.rs` checks invariants 1 and 2 for each log entry. `calls.rs` compares what
//! producers and consumers observe with the model's history of each job.

mod calls;
mod keys;
mod model;

pub use self::calls::{
    DeliveredJob, EnqueueOutcome, JobCalls, PROGRESS_KEY, RESULT_KEY, UNDECODABLE,
};
pub use self::keys::{JobName, QueueChanges, StoredJobs, is_queue_key, reserved_prefix};
pub use self::model::{ClaimEnding, ExpectedClaim, ReferenceJobs, is_enqueue};
