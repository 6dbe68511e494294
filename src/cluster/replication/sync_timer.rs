//! Measures how long the disk of this member needs to make entries durable.

use std::time::Duration;

use crate::base::time::Instant;

/// The time for writing a byte, at 16 MB a second, does not count. A leader under load writes
/// larger batches than its followers, which must not make its disk look slower.
const NANOS_PER_BYTE: u64 = 62;

/// The durations of the last syncs of the log.
#[derive(Debug, Default)]
pub struct SyncTimer {
    /// When the running sync began, and its size in bytes.
    running: Option<(Instant, u64)>,
    /// The size of the writes that wait for the running sync.
    queued_bytes: u64,
    last_two: [Duration; 2],
}

impl SyncTimer {
    pub fn on_write(&mut self, now: Instant, bytes: u64) {
        match &mut self.running {
            Some((began_at, running_bytes)) if *began_at == now => *running_bytes += bytes,
            Some(_) => self.queued_bytes += bytes,
            None => self.running = Some((now, bytes)),
        }
    }

    /// Notes the end of a sync. `has_more` is true if further writes are not durable yet.
    pub fn on_synced(&mut self, now: Instant, has_more: bool) {
        let Some((began_at, bytes)) = self.running else { return };
        let allowance = Duration::from_nanos(bytes.saturating_mul(NANOS_PER_BYTE));
        self.last_two = [self.last_two[1], now.since(began_at).saturating_sub(allowance)];
        self.running = has_more.then_some((now, std::mem::take(&mut self.queued_bytes)));
    }

    /// Returns the time of a sync. Every disk has outliers, so a single slow sync does not count.
    pub fn sync_time(&self) -> Duration {
        self.last_two[0].min(self.last_two[1])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// MEM-63
    #[test]
    fn neither_one_slow_sync_nor_a_queue_nor_a_large_batch_makes_a_disk_slow() {
        let at = |millis| Instant::default().after(Duration::from_millis(millis));
        let mut timer = SyncTimer::default();
        timer.on_write(at(0), 0);
        timer.on_write(at(1), 0);
        timer.on_synced(at(900), true);
        assert_eq!(timer.sync_time(), Duration::ZERO);
        timer.on_write(at(901), 10_000_000);
        timer.on_synced(at(1_100), true);
        assert_eq!(timer.sync_time(), Duration::from_millis(200));
        timer.on_synced(at(1_900), false);
        assert_eq!(timer.sync_time(), Duration::from_millis(180));
    }
}
