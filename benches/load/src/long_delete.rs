//! Measures how long the deletion of a prefix with `--keys` keys delays the puts of another caller.

use std::thread;
use std::time::{Duration, Instant};

use quorate::KeyRange;

use crate::BoxResult;
use crate::bench::Bench;
use crate::report::ResultRecord;
use crate::workloads::deletable_key;

const TIMEOUT: Duration = Duration::from_secs(120);

impl Bench {
    pub(crate) fn long_deletes(&self) -> BoxResult<()> {
        let store = &self.cluster.stores()?[0];
        for is_in_parts in [false, true] {
            self.fill(self.options.keys, deletable_key)?;
            let delete = store.delete(KeyRange::prefix("del/")).timeout(TIMEOUT);
            let began = Instant::now();
            let deletion = thread::spawn(move || {
                if is_in_parts {
                    delete.in_parts().wait().map(drop)
                } else {
                    delete.wait().map(drop)
                }
            });
            let mut slowest = Duration::ZERO;
            while !deletion.is_finished() {
                let sent = Instant::now();
                store.put("bystander", "").timeout(TIMEOUT).wait()?;
                slowest = slowest.max(sent.elapsed());
            }
            deletion.join().map_err(|_| "the deletion has panicked")??;

            let mut record = ResultRecord::new();
            record.set("workload", "long-delete");
            record.set("in_parts", is_in_parts);
            record.seconds("deletion_s", began.elapsed());
            record.seconds("slowest_put_s", slowest);
            record.print();
            self.compact()?;
        }
        Ok(())
    }
}
