//! The hour for which all members serve with a new release before the format rises.
//!
//! Each member counts its own whole minutes, and states them in an announcement, where no entry
//! interprets them (`state_machine/versions.rs`). So the rule works in every format, needs no wall
//! clock, and does not depend on the leader.
//!
//! ```text
//!   log   a: 1 to 3 ── a: 1 minute ── … ── a: 43 ── restart, a: 43 ── a: 44 ── … ── a: 60 ── raise
//!                                                └─ rollback, a: 1 to 2 ── all members: 0
//! ```
//!
//! - A restart continues the count, but loses the minute that has begun. So a program that fails
//!   soon after each start never completes the hour.
//! - All members return to 0 while any member has announced that it lacks the next format. The
//!   announcement of an older release also erases that member's own count.
//! - A new member adopts the count of the others. Otherwise replicas without a volume could
//!   postpone the rise for ever.

use std::time::Duration;

use crate::base::format::{Format, FormatRange, FormatRise};
use crate::base::time::Instant;
use crate::cluster::replication::Context;
use crate::state_machine::{Member, StateMachine};

/// The number of minutes for which each member must serve.
pub const RISE_MINUTES: u8 = 60;

/// For how long this member has served while all members have agreed to the next format.
#[derive(Debug, Default)]
pub struct ServedTime {
    minutes: u8,
    /// The part of the next minute that this boot has served.
    begun: Duration,
    /// Whether `minutes` continues the count of an earlier boot, or of the other members.
    is_continued: bool,
    /// Whether this boot has logged that the format will rise.
    is_reported: bool,
    /// The newest format that all members have announced. The hour begins anew when it rises.
    common_format: Option<Format>,
    ticked_at: Option<Instant>,
}

impl ServedTime {
    pub fn minutes(&self) -> u8 {
        self.minutes
    }

    /// Follows the announcements. Call this after each one, so that no brief rollback is missed.
    pub fn on_members_changed(&mut self, cx: &Context, machine: &StateMachine) {
        let members = machine.members();
        let Some(own) = members.get(cx.identity.node) else { return };
        if own.boot != cx.identity.boot && own.formats.is_some() {
            self.minutes = continued_minutes(cx, own);
            // A complete hour counts again as soon as this boot serves. Otherwise members that
            // restart in turn would never all have one.
            let was_complete = self.minutes > 0 && own.served_minutes() >= RISE_MINUTES;
            self.begun = if was_complete { cx.settings.rise_minute } else { Duration::ZERO };
            self.is_continued = true;
        } else if own.boot == cx.identity.boot && !self.is_continued {
            let counts = members.iter().map(|member| continued_minutes(cx, member));
            self.minutes = counts.max().unwrap_or(0);
            self.is_continued = true;
        }
        let common =
            members.iter().filter_map(|member| member.formats).map(FormatRange::newest).min();
        let previous = std::mem::replace(&mut self.common_format, common);
        if !is_counting(cx, machine) || previous.is_some_and(|previous| Some(previous) < common) {
            *self =
                Self { is_continued: self.is_continued, common_format: common, ..Self::default() };
        }
    }

    pub fn tick(&mut self, cx: &mut Context, machine: &StateMachine) {
        let previous = self.ticked_at.replace(cx.now).unwrap_or(cx.now);
        let is_serving = cx.is_serving && cx.is_open && cx.is_announced && cx.has_contact();
        if !is_serving || self.minutes == RISE_MINUTES || !is_counting(cx, machine) {
            return;
        }
        if !self.is_reported {
            self.is_reported = true;
            let minutes = RISE_MINUTES - self.minutes;
            cx.report(move |cluster, member| {
                tracing::info!(
                    %cluster, member, minutes,
                    "the cluster format will rise: a rollback is possible until then"
                );
            });
        }

        // A frozen process has not served.
        self.begun += cx.now.since(previous).min(cx.settings.election);
        while self.minutes < RISE_MINUTES && self.begun >= cx.settings.rise_minute {
            self.begun -= cx.settings.rise_minute;
            self.minutes += 1;
        }
    }

    /// Returns whether the announcement of this boot has another count.
    pub fn is_unannounced(&self, cx: &Context, own: &Member) -> bool {
        own.boot == cx.identity.boot && own.served_minutes() != self.minutes
    }
}

/// Returns whether neither this member nor an announcement rules out the next format.
fn is_counting(cx: &Context, machine: &StateMachine) -> bool {
    let next = machine.format().next();
    let mut announced = machine.members().iter().filter_map(|member| member.formats);
    cx.settings.agreed_formats.contains(next) && announced.all(|formats| formats.contains(next))
}

/// Returns how much of the count of `member` this boot may continue.
///
/// Minutes with an older release prove nothing about this one. And a boot completes the hour only
/// when it serves, because its first announcement can precede the entry with a rollback.
fn continued_minutes(cx: &Context, member: &Member) -> u8 {
    let newest = cx.settings.agreed_formats.newest();
    let has_same_formats = member.formats.is_some_and(|formats| formats.contains(newest));
    if has_same_formats { member.served_minutes().min(RISE_MINUTES - 1) } else { 0 }
}

/// Describes the next rise, or returns `None` if neither this release nor a member has a newer
/// format.
pub fn describe_rise(cx: &Context, machine: &StateMachine) -> Option<FormatRise> {
    let next = machine.format().next();
    let bound = machine.members().iter().filter(|member| member.incarnation.is_some());
    let newest = |member: &Member| member.formats.map_or(Format::FIRST, FormatRange::newest);
    if bound.clone().map(newest).max()?.max(cx.settings.formats.newest()) < next {
        return None;
    }

    let names = |is_awaited: &dyn Fn(&Member) -> bool| {
        let awaited = bound.clone().filter(|member| is_awaited(member));
        let mut names = Vec::from_iter(awaited.map(|member| member.name.clone()));
        names.sort_unstable();
        names
    };
    let format = bound.clone().map(newest).min()?;
    if format < next {
        let members = names(&|member| newest(member) < next);
        return Some(FormatRise { format: next, remaining: None, members });
    }
    let least = bound.clone().map(Member::served_minutes).min()?;
    let minutes = RISE_MINUTES.saturating_sub(least);
    Some(FormatRise {
        format,
        remaining: Some(cx.settings.rise_minute * minutes.into()),
        members: names(&|member| minutes > 0 && member.served_minutes() == least),
    })
}
