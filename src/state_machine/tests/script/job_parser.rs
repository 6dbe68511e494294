//! Parses the commands of queues in the scripts. Spans are in milliseconds.
//!
//! ```text
//! enqueue QUEUE VALUE [id=ID] [priority=N] [delay=MS] [window=MS] [max-len=N]
//! claim QUEUE lease=ID [tag=N] [limit=MS] [attempts=N]
//! ack|fail|reject QUEUE ID token=R lease=ID
//! release|extend QUEUE ID token=R lease=ID [ms=MS]
//! unclaim QUEUE lease=ID tag=N
//! cancel|retry QUEUE ID
//! clear QUEUE
//! ```

use std::error::Error as StdError;

use bytes::Bytes;
use goldenscript::ArgumentConsumer;

use crate::base::ids::{LeaseId, Revision};
use crate::mvcc::tests::script::number;
use crate::state_machine::Command;
use crate::state_machine::queue::{
    ClaimCommand, ClaimRef, JobChange, JobCommand, NewJob, RetryPolicy,
};
use crate::state_machine::reserved::ReservedKind;

pub(super) fn parse(
    name: &str,
    args: &mut ArgumentConsumer,
    lease: LeaseId,
) -> Result<Command, Box<dyn StdError>> {
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    let queue = ReservedKind::Queue.directory(args.next_pos().ok_or("no queue")?.as_bytes())?;
    let second = args.next_pos().map_or_default(bytes);
    let id = args.take_key("id").map_or_default(bytes);
    let mut option = |key| number(args, key);
    let tag = option("tag")?.unwrap_or(0);
    let span = option("ms")?.unwrap_or(0);
    let token = Revision::new(option("token")?.unwrap_or(0));
    let claim = ClaimRef { id: second.clone(), token, lease };
    let change = match name {
        "claim" => {
            let max_attempts = option("attempts")?.unwrap_or(20).try_into()?;
            let policy = RetryPolicy { max_attempts, ..RetryPolicy::default() };
            let time_limit = option("limit")?.unwrap_or(0);
            return Ok(Command::Claim(ClaimCommand {
                queue,
                lease,
                tag,
                time_limit,
                policy,
                max_jobs: 1,
                ..ClaimCommand::default()
            }));
        }
        "enqueue" => JobChange::Enqueue(NewJob {
            id,
            value: second,
            priority: option("priority")?.unwrap_or(0).try_into()?,
            delay: option("delay")?.unwrap_or(0),
            id_window: option("window")?.unwrap_or(0).try_into()?,
            max_len: option("max-len")?,
            ..NewJob::default()
        }),
        "ack" => JobChange::Ack { claim, result: Bytes::new() },
        "fail" | "reject" => {
            JobChange::Fail { claim, reason: "reason".into(), is_permanent: name == "reject" }
        }
        "release" => JobChange::Release { claim, delay: span },
        "extend" => JobChange::Extend { claim, time_limit: span },
        "unclaim" => JobChange::Unclaim { lease, tag },
        "cancel" => JobChange::Cancel { id: second },
        "retry" => JobChange::Retry { id: second },
        _ => JobChange::Clear,
    };
    Ok(Command::Job(JobCommand { queue, change }))
}
