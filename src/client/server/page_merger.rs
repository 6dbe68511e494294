//! Merges the equal pages of a link's watchers, so that their events cross the link only once.
//!
//! Each watcher keeps its own cursor on the member. With one cursor for all watchers of a range, a
//! slow watcher would either delay the others or lose the history that its cursor retains.

use crate::client::frame::MemberMessage;
use crate::mvcc::{Event, Position};

/// Holds the latest page back while further watchers have the same page.
#[derive(Default)]
pub(super) struct PageMerger(Option<MergedPage>);

struct MergedPage {
    id: u64,
    /// The other watchers with this page.
    other_ids: Vec<u64>,
    events: Vec<Event>,
    next: Position,
}

impl PageMerger {
    /// Adds the page of a watcher. Returns the previous page if that is different.
    pub(super) fn add(
        &mut self,
        id: u64,
        events: Vec<Event>,
        next: Position,
    ) -> Option<MemberMessage> {
        if let Some(page) =
            self.0.as_mut().filter(|page| page.next == next && page.events == events)
        {
            page.other_ids.push(id);
            return None;
        }
        let previous = self.take();
        self.0 = Some(MergedPage { id, other_ids: Vec::new(), events, next });
        previous
    }

    /// Returns the page that is held back, if there is one.
    pub(super) fn take(&mut self) -> Option<MemberMessage> {
        let MergedPage { id, other_ids: mut ids, events, next } = self.0.take()?;
        if ids.is_empty() {
            return Some(MemberMessage::Page { id, events, next });
        }
        ids.insert(0, id);
        Some(MemberMessage::SharedPage { ids, events, next })
    }
}
