//! Applies committed entries to a new state machine: decodes, deduplicates and executes them.

use bytes::Bytes;
use criterion::{BatchSize, Criterion, Throughput};
use quorate::internals::{
    BootId, Command, Entry, EntryKind, Genesis, Incarnation, Member, Origin, PutCommand,
    StateMachine, set_origin,
};
use quorate::{ClusterId, Index};

use crate::{MEMBER, VALUE, key, log_start};

const ENTRIES: u64 = 10_000;

pub(crate) fn run(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("apply");
    group.throughput(Throughput::Elements(ENTRIES));
    for (name, keys) in [("put-new-keys", ENTRIES), ("put-100-keys", 100)] {
        let entries: Vec<_> = (1..=ENTRIES).map(|number| put_entry(number, keys)).collect();
        let apply_all = |machine: &mut StateMachine| {
            for entry in &entries {
                machine.apply(entry).unwrap();
                machine.publish();
            }
            assert!(machine.mvcc().revision().get() > ENTRIES, "a put was rejected");
        };
        group.bench_function(name, |bench| {
            bench.iter_batched_ref(new_machine, apply_all, BatchSize::PerIteration);
        });
    }
}

fn new_machine() -> StateMachine {
    let members = vec![Member { id: MEMBER, ..Member::default() }];
    let cluster = ClusterId::new(1);
    let metadata = log_start();
    StateMachine::new(Genesis { cluster, members, metadata, ..Genesis::default() })
}

/// Returns the entry of a member's proposal `sequence`, which puts one of `keys` keys.
fn put_entry(sequence: u64, keys: u64) -> Entry {
    let put = PutCommand::new(Bytes::from(key(sequence % keys)), Bytes::from_static(&VALUE));
    let mut data = Command::Put(put).encode();
    let incarnation = Incarnation::new(1);
    let boot = BootId::new(1);
    set_origin(
        &mut data,
        &Origin { node: MEMBER, incarnation, boot, sequence, watermark: sequence },
    );
    let start = log_start();
    let index = Index::new(start.index.get() + sequence);
    Entry { index, term: start.term, kind: EntryKind::Normal, data: data.freeze() }
}
