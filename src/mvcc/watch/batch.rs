//! Divides the events that a watcher has read into batches.

use std::num::NonZeroUsize;

use super::CursorOutput;
use crate::base::ids::Revision;
use crate::mvcc::Event;

/// Takes the next batch of events out of `buffer`.
///
/// `next` is the first revision that has not been read completely. A batch normally has all events
/// before `next`. `fragment_bytes` limits the batch's size, and a larger revision is split into
/// fragments.
pub(super) fn take_batch(
    buffer: &mut Vec<Event>,
    next: Revision,
    fragment_bytes: Option<NonZeroUsize>,
) -> Option<CursorOutput> {
    let revision_at = |index: usize| buffer.get(index).map(Event::revision);
    // The number of events whose revisions have been read completely.
    let whole = buffer.partition_point(|event| event.revision() < next);
    let mut upto = previous_revision(next);
    let mut len = whole;
    let mut fragment = false;
    if let Some(bytes) = fragment_bytes {
        let fitting = count_fitting(buffer, bytes.get());
        if let Some(cut) = revision_at(fitting) {
            // Leave the revision that does not fit for the next batch. If it is the first one
            // in the buffer, split it.
            let begin = buffer.partition_point(|event| event.revision() < cut);
            fragment = begin == 0;
            len = if fragment { fitting } else { begin };
            upto = previous_revision(cut);
        }
    }
    if len == 0 {
        return None;
    }

    // Hand over the buffer itself only if the batch has all of its events. Otherwise a small batch
    // would keep a large allocation alive.
    let takes_all = len == buffer.len();
    let events = if takes_all { std::mem::take(buffer) } else { buffer.drain(..len).collect() };
    Some(CursorOutput::Events { events, upto, fragment })
}

/// Returns how many buffered events fit into `bytes`, but at least one.
pub(super) fn count_fitting(buffer: &[Event], bytes: usize) -> usize {
    let mut total = 0;
    let fits = |event: &&Event| {
        total += event.bytes();
        total <= bytes
    };
    buffer.iter().take_while(fits).count().max(1)
}

/// Returns `revision - 1`. It saturates, because a caller can watch from revision 0.
pub(super) fn previous_revision(revision: Revision) -> Revision {
    Revision::new(revision.get().saturating_sub(1))
}
