//! Reads values from the history files of a member, damages these files, and interrupts saves.

use std::path::PathBuf;
use std::time::Duration;

use super::process::InterruptedIo;
use super::{SimEvent, World};
use crate::coverage::RarePath;
use crate::node::{HISTORY, SimNode};
use quorate::internals::{Input, Output, Record, byte_strings};

/// The minimum and maximum duration of a read from a healthy disk.
const READ_LATENCY: (Duration, Duration) = (Duration::from_micros(20), Duration::from_micros(500));

const SECTOR_BYTES: usize = 512;

impl World {
    /// Schedules the end of each read of values that the last iteration has started.
    pub(super) fn start_value_reads(&mut self, position: usize) {
        let Some(node) = self.nodes.get_mut(position) else { return };
        let generation = node.generation;
        let slow = node.slow;
        let election = node.settings.election_timeout;
        let Some(running) = node.running_mut() else { return };
        for _ in 0..std::mem::take(&mut running.queues.new_value_reads) {
            let has_faults = self.faults_enabled && self.faults.kinds().next().is_some();
            let longest = match has_faults.then(|| self.rng.below(300)) {
                Some(0) => election * 2,
                Some(1..20) => election / 10,
                _ => READ_LATENCY.1,
            };
            let latency = self.draw_latency(READ_LATENCY.0, longest).saturating_add(slow);
            self.schedule(latency, SimEvent::ValuesRead { node: position, generation });
        }
    }

    pub(super) fn on_values_read(&mut self, position: usize, generation: u64) {
        if !self.is_current_generation(position, generation) {
            return;
        }
        let retry_at = self.nodes[position].blocked_until();
        if self.now < retry_at {
            return self.schedule_at(retry_at, SimEvent::ValuesRead { node: position, generation });
        }
        self.read_values(position);
    }

    /// Ends a random read of values, or the oldest one in a script.
    fn read_values(&mut self, position: usize) {
        let node = &mut self.nodes[position];
        let may_fail = node.may_fail_reads;
        let Some(running) = node.running_mut() else { return };
        let reads = &mut running.queues.value_reads;
        if reads.is_empty() {
            return;
        }
        let read = reads.remove(if self.is_manual { 0 } else { self.rng.position(reads.len()) });
        let Output::ReadValues(read) = read else { unreachable!("the queue has only reads") };
        let report = read.run();
        let error = match &report {
            Input::ValuesRead { result: Err(error), .. } => Some(error.to_string()),
            _ => None,
        };
        running.api.mailbox.push_report(report);
        self.coverage.hit(error.as_ref().map_or(RarePath::ValuesRead, |_| RarePath::ValuesUnread));
        if let Some(error) = error.filter(|_| !may_fail) {
            self.fail(format!("{} loses a value on an intact disk: {error}", self.name(position)));
        }
        self.schedule_iteration(position);
    }

    // ---- jobs

    fn next_job(&self, position: usize) -> Option<&Output> {
        self.nodes.get(position)?.running()?.queues.jobs.front()
    }

    /// Sometimes crashes a member in a job that writes history files. Returns whether it has.
    ///
    /// These jobs are so short that the regular random crashes would hardly ever interrupt them.
    pub(super) fn crash_while_saving(&mut self, position: usize) -> bool {
        let (rate, path) = match self.next_job(position) {
            Some(Output::TakeSnapshot(_)) => (30_000, RarePath::CrashWhileSaving),
            Some(Output::StageFinish { .. } | Output::StageRecords { .. }) => {
                (200_000, RarePath::CrashInCatchUp)
            }
            _ => return false,
        };
        let crash = self.draw_open_crash().filter(|_| self.rng.chance(rate));
        let Some((within, power)) = crash else { return false };
        self.coverage.hit(path);
        self.stop(position, InterruptedIo::Job(within / 2), power);
        self.open_later(position);
        true
    }

    /// Examines the job that is about to run. Returns the history files if it takes a snapshot.
    pub(super) fn observe_job(&mut self, position: usize) -> Vec<PathBuf> {
        match self.next_job(position) {
            Some(Output::TakeSnapshot(_)) => return self.nodes[position].files(HISTORY),
            Some(Output::StageFinish { base: Some(_), .. }) => {
                self.coverage.hit(RarePath::OwnRecordsKept);
            }
            // The damage of the sender spreads to the disk of the receiver.
            Some(Output::StageRecords { records, .. })
                if byte_strings(records).any(Record::is_encoded_stub) =>
            {
                if !self.nodes.iter().any(|node| node.may_fail_reads) && !self.is_byzantine {
                    self.fail("a catch-up lacks a value, although all disks are intact".to_owned());
                }
                self.notify_damaged(position);
            }
            _ => {}
        }
        Vec::new()
    }

    /// Counts a snapshot that has written another file besides the one with its new records.
    pub(super) fn count_rewrite(&mut self, position: usize, old_files: &[PathBuf]) {
        let files = self.nodes[position].files(HISTORY);
        if files.iter().filter(|path| Some(*path) > old_files.last()).count() > 1 {
            self.coverage.hit(RarePath::FileRewritten);
        }
    }

    // ---- damage

    /// Damages a random history file of a member, which may be running.
    pub(super) fn damage_history(&mut self, position: usize) -> Option<String> {
        let may_damage = |node: &&SimNode| !self.is_founding && self.are_others_intact(node);
        let node = self.nodes.get(position).filter(may_damage)?;
        let disk = node.disk.clone();
        let path = self.rng.pick(&node.files(HISTORY))?.clone();
        // Most of a small file is padding, so prefer the bytes that are not zero.
        let draw_offset = |bytes: &[u8]| {
            let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
            self.rng.pick(&used).copied()
        };
        let at = disk.look(&path, draw_offset).ok()??;
        let (what, damaged) = match self.rng.below(10) {
            0 => {
                disk.delete(&path);
                ("removed", Ok(()))
            }
            1 => ("truncated", disk.edit(&path, |bytes| bytes.truncate(at))),
            2 | 3 => {
                self.nodes[position].has_io_faults = true;
                ("unreadable", disk.fail_byte(&path, at as u64))
            }
            4..7 => {
                let zero = |bytes: &mut Vec<u8>| {
                    let sector = bytes.chunks_mut(SECTOR_BYTES).nth(at / SECTOR_BYTES);
                    sector.into_iter().for_each(|sector| sector.fill(0));
                };
                ("zeroed", disk.edit(&path, zero))
            }
            _ => ("flipped", disk.edit(&path, |bytes| bytes[at] ^= 1 << self.rng.below(8))),
        };
        damaged.expect("the file exists");
        self.notify_damaged(position);
        if self.rng.chance(200_000) {
            self.crash(position, false);
            self.open_after(position, Duration::from_millis(10));
        }
        Some(format!("{}: {} {what} at byte {at}", self.name(position), path.display()))
    }
}
