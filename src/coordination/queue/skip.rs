//! Lets a test skip the delay of a job (feature `test-util`).
//!
//! The call consists of ordinary reads and a retry, so members need no command for tests. Advancing
//! the lease clock instead would also expire the session of the worker under test.

use super::listing::repeat_if_compacted;
use super::{JobInfo, Queue};
use crate::api::call::{Call, SET_LONGER_TIMEOUT};
use crate::state_machine::queue::JobState;

impl<T: ?Sized> Queue<T> {
    /// Waits until a job is delayed, and ends its delay or backoff immediately (feature
    /// `test-util`).
    ///
    /// Returns the job as it was during the delay: [`remaining`](JobInfo::remaining) is the skipped
    /// time. Returns `None` if the job is done, dead or unknown instead. No clock changes, so
    /// sessions and other jobs are not affected.
    ///
    /// Use it for delays of a second or more. If a delay ends on its own during the call, the call
    /// can skip the next backoff instead, or [`retry`](Self::retry) the dead letter.
    ///
    /// # Errors
    ///
    /// The errors of [`info`](Self::info) and of [`retry`](Self::retry). The wait has no
    /// [`timeout`](Call::timeout) unless you set one.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> quorate::Result<()> {
    /// let hour = std::time::Duration::from_secs(3600);
    /// let cluster = quorate::LocalCluster::open(1).await?;
    /// let jobs = cluster.store(0)?.queue("mail");
    /// tokio::spawn(jobs.work(async |_| Err("no route")).backoff(hour, hour).max_attempts(3));
    ///
    /// let id = jobs.enqueue("ada@example.com").await?.id;
    /// while jobs.skip_delay(&id).await?.is_some() {}
    /// assert_eq!(jobs.counts().await?.dead, 1);
    /// # Ok(())
    /// # }
    /// ```
    pub fn skip_delay(&self, id: impl Into<String>) -> Call<Option<JobInfo>> {
        let id = id.into();
        let retry = self.retry(&id);
        let skip = self.read(async move |reader| {
            let find = || async {
                let (Some(record), revision) = reader.find_record(&id).await? else {
                    return Ok(None);
                };
                let watch = reader.context.store.watch(record.key());
                let changed = watch.wait_for_event(revision.next(), |_| true);
                Ok(Some((reader.describe(vec![record], revision).await?.remove(0), changed)))
            };
            loop {
                let Some((job, changed)) = repeat_if_compacted(find).await? else {
                    return Ok(None);
                };
                match job.state {
                    JobState::Delayed => {
                        retry.await?;
                        return Ok(Some(job));
                    }
                    JobState::Dead | JobState::Done => return Ok(None),
                    JobState::Blocked | JobState::Ready | JobState::Claimed => changed.await?,
                }
            }
        });
        skip.waits_until("the job was delayed").refuse_zero_timeout(SET_LONGER_TIMEOUT)
    }
}
