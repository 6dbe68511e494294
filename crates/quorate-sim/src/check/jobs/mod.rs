//! Checks job queues. An error names an invariant:
//!
//! 1. Each entry changes the jobs as the reference model does (`model.rs`), and has its response.
//!    The keys of a job show exactly one state (`keys.rs`), and no other write changes them.
//! 2. The index of the jobs is equal on all members, and after a rebuild from the keys.
//! 3. No job is lost or invented. Unless it is cancelled or replaced, it ends with one ack or as a
//!    dead letter. Its producer reads the outcome of its own enqueue.
//! 4. A claim is delivered once, and two claims of a job are never valid at once. The tokens rise.
//!    The writes of a consumer take effect only during its claim, and its result only with its ack.
//! 5. No job is delivered before its delay or its backoff has passed in true time.
//! 6. Only failures cost attempts: a dropped call and a stop of the worker do not.
//! 7. Without faults, a waiting consumer soon receives a ready job. A living worker receives or
//!    releases each claim that is made for it.
//! 8. No two claims of an ordering key overlap.
//! 9. The jobs of an ordering key are claimed in the order of their enqueues.
//! 10. The last value of an ordering key is the last one that is claimed.
//!
//! `check/replay/jobs.rs` checks invariants 1 and 2 for each log entry, and `ordering.rs` checks
//! the last three. `calls.rs` compares what producers and consumers observe with the model's
//! history of each job.

mod calls;
mod keys;
mod model;
pub mod ordering;

pub use self::calls::{
    DeliveredJob, EnqueueOutcome, JobCalls, JobLabels, OutcomeRead, PROGRESS_KEY, RESULT_KEY,
    UNDECODABLE,
};
pub use self::keys::{JobName, QueueChanges, StoredJobs, is_queue_key, reserved_prefix};
pub use self::model::{ClaimEnding, ReferenceJobs, WorkerName, is_enqueue};
pub use self::ordering::OrderingChecker;
