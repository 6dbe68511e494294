//! The workload `soak`: overwrites random keys at full load, to show that nothing grows with time.
//!
//! The members compact automatically, with the default settings. Each interval prints a line of
//! JSON. `at_s` is the time since the store was filled. The memory is that of all members in this
//! process, and the disk use is that of the first member.

use std::sync::Arc;
use std::time::Instant;

use crate::bench::Bench;
use crate::callers::Window;
use crate::workloads::Puts;
use crate::{BoxResult, machine};

const SOAK_CALLERS: usize = 1024;

impl Bench {
    pub(crate) fn soak(&mut self) -> BoxResult<()> {
        self.fill_once()?;
        let concurrency = self.options.concurrency(&[]).first().copied().unwrap_or(SOAK_CALLERS);
        let puts = Arc::new(Puts { keys: self.options.keys });
        let mut seeds = fastrand::Rng::with_seed(0);
        let begun = Instant::now();
        while begun.elapsed() < self.options.span {
            let mut callers = self.create_callers(concurrency)?;
            // Otherwise, each interval would write the same keys.
            for caller in &mut callers {
                caller.random = seeds.fork();
            }
            let window = Window::new(Instant::now(), self.options.interval);
            self.measure_in(window, "soak", callers, &puts, |_| {
                let mut record = self.cluster.disk();
                record.seconds("at_s", begun.elapsed());
                record.set("rss_file_mb", machine::mapped_rss_mb());
                record.set("peak_rss_mb", machine::peak_rss_mb());
                Ok(record)
            })?;
        }
        Ok(())
    }
}
