//! Alarms, their kinds, and the alarms that transports report. `node/alarms.rs` raises the others.

use std::fmt;
use std::sync::{Arc, Weak};

use super::codec::{ByteReader, ByteWriter, Encode, Malformed, impl_encode};
use super::escaped::Escaped;
use super::sync::Mutex;

/// The maximum number of queues, roles or other objects that the alarms of one kind name.
const MAX_NAMED: usize = 5;

/// The maximum number of further objects that an alarm counts. Writes can wait meanwhile.
const MAX_COUNTED: usize = 1_000;

/// A condition that needs an operator: see [`Node::alarms`](crate::Node::alarms).
///
/// The texts are for people, and can change in any release. Each is one line.
///
/// ```no_run
/// # fn example(node: quorate::Node) {
/// for alarm in node.alarms() {
///     println!("{}: {}: {}", alarm.kind, alarm.problem, alarm.remedy);
/// }
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Alarm {
    /// What kind of condition this is, for programs.
    pub kind: AlarmKind,
    /// What is wrong.
    pub problem: String,
    /// What to do about it.
    pub remedy: String,
    /// Set if this alarm stands for several. The dashboard adds them to its count.
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    unlisted: Option<UnlistedAlarms>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
struct UnlistedAlarms {
    count: usize,
    is_lower_bound: bool,
}

impl_encode!(struct Alarm { kind, problem, remedy; skip unlisted });

impl Alarm {
    /// Creates an alarm, for an [`AlarmSource`]. Control characters in the texts become escapes.
    pub fn new(kind: AlarmKind, problem: impl Into<String>, remedy: impl Into<String>) -> Self {
        let problem = Escaped(problem.into()).to_string();
        let remedy = Escaped(remedy.into()).to_string();
        Self { kind, problem, remedy, unlisted: None }
    }

    /// Returns the position in a list: by kind, and the count of further alarms last.
    pub(crate) fn sort_key(&self) -> (AlarmKind, bool, &str) {
        (self.kind, self.unlisted.is_some(), &self.problem)
    }
}

/// Returns an alarm for each of the first `objects`, and one that counts the others.
///
/// `describe` must return alarms of one kind. `remedy` says where an operator finds the others.
pub(crate) fn name_and_count<T>(
    objects: impl Iterator<Item = T>,
    describe: impl FnMut(T) -> Alarm,
    remedy: &str,
) -> Vec<Alarm> {
    name_and_count_part(objects, false, describe, remedy)
}

/// Like [`name_and_count`], but the count is a lower bound if `objects` may lack some.
pub(crate) fn name_and_count_part<T>(
    mut objects: impl Iterator<Item = T>,
    may_lack_some: bool,
    describe: impl FnMut(T) -> Alarm,
    remedy: &str,
) -> Vec<Alarm> {
    let mut alarms = Vec::from_iter(objects.by_ref().take(MAX_NAMED).map(describe));
    let Some(kind) = alarms.get(MAX_NAMED - 1).map(|alarm| alarm.kind) else { return alarms };
    let count = objects.take(MAX_COUNTED).count();
    let is_lower_bound = may_lack_some || count == MAX_COUNTED;
    if count == 0 {
        return alarms;
    }
    let bound = if is_lower_bound { "at least " } else { "" };
    let noun = if count == 1 { "alarm" } else { "alarms" };
    let alarm = Alarm::new(kind, format!("{bound}{count} more {noun} of the kind {kind}"), remedy);
    alarms.push(Alarm { unlisted: Some(UnlistedAlarms { count, is_lower_bound }), ..alarm });
    alarms
}

/// Defines `AlarmKind` together with its list and its names, so that neither can miss a kind.
macro_rules! alarm_kinds {
    ($($(#[$doc:meta])+ $kind:ident = $name:literal,)+) => {
        /// The kind of an [`Alarm`]. More urgent kinds sort first.
        ///
        /// ```
        /// assert_eq!(quorate::alarm::AlarmKind::DiskFull.name(), "disk_full");
        /// ```
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
        #[non_exhaustive]
        pub enum AlarmKind {
            $($(#[$doc])+ $kind,)+
            /// A node of a newer release has reported a kind that this release does not know.
            Unknown,
        }

        impl AlarmKind {
            /// All kinds that a node of this release can raise.
            pub const ALL: &[Self] = &[$(Self::$kind),+];

            /// Returns the name in the metric `quorate_alarm` and in JSON. It never changes.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)+
                    Self::Unknown => "unknown",
                }
            }
        }
    };
}

alarm_kinds! {
    // This node does not work, or data is at risk.
    /// The node has [halted](crate::Node::halted).
    Halted = "halted",
    /// The data directory was deleted or replaced. The member's memory may have the only copy.
    DirectoryLost = "directory_lost",
    /// The node is not ready. The remedy is its [obstacle](crate::Status::obstacle).
    NotReady = "not_ready",
    /// No quorum has confirmed the node in time for an overview or a summary.
    ///
    /// The alarm ends with the next confirmation, or after a minute.
    Unconfirmed = "unconfirmed",
    /// The state of the member is [wrong or in doubt](crate::CheckStatus::divergence_alarm).
    Diverged = "diverged",
    /// Another node has rejected this member within five minutes, although a quorum confirms it.
    ///
    /// That node has another history of the same cluster, usually because it runs from a copy.
    Disputed = "disputed",
    /// The node has set files aside that may have writes that the cluster lacks.
    ///
    /// The alarm survives restarts, and ends when an operator removes the files.
    UnmergedFiles = "unmerged_files",
    /// A certificate of the member, or an authority on which it depends, has expired.
    CertificateExpired = "certificate_expired",
    /// The disk of the member [has no room](crate::DiskStatus::is_full) for more data.
    DiskFull = "disk_full",
    /// A sync of the log takes more than half an election timeout, on this member or on so many
    /// voters that each quorum needs one of them.
    DiskStalled = "disk_stalled",

    // One more fault can stop the cluster.
    /// Another member is unreachable or stalled, has a full disk, or does not have its final role
    /// yet. After a stall, the alarm lasts for another minute.
    MemberUnavailable = "member_unavailable",
    /// A voter responds, but lacks entries that were committed three election timeouts ago.
    VoterLagging = "voter_lagging",
    /// Two voters cannot reach each other, although both reach the Raft leader.
    LinkCut = "link_cut",
    /// The cluster has fewer members than its intended number of [voters](crate::Config::voters).
    TooFewMembers = "too_few_members",
    /// The cluster intends fewer voters than the [setting](crate::Config::voters) of this node,
    /// although it has more members.
    TooFewVoters = "too_few_voters",
    /// The loss of one [zone](crate::Config::zone) would stop a cluster that has at least three.
    ZoneAtRisk = "zone_at_risk",

    // A limit is near.
    /// The live keys take at least three quarters of the [quota](crate::Config::quota_bytes).
    Quota = "quota",
    /// The [budget](crate::Config::memory_bytes) is too small for the keys, or for a catch-up.
    Memory = "memory",
    /// Memory, the quota or a disk has forced this member to compact history that
    /// [`retain_time`](crate::Config::retain_time) or
    /// [`retain_revisions`](crate::Config::retain_revisions) still retains.
    ShortHistory = "short_history",
    /// The leases of one client name have reached three quarters of their limit.
    ClientLeases = "client_leases",
    /// A file with certificates has become unusable, so the member could not start again.
    CertificateUnusable = "certificate_unusable",
    /// A certificate of the member, or an authority on which it depends, expires soon.
    CertificateExpiring = "certificate_expiring",

    // Work of the application is not done.
    /// The application keeps the probe `/ready` failing, with `Replica::hold_readiness` of
    /// `quorate-tcp`. The member itself can work.
    ReadinessHeld = "readiness_held",
    /// The work of a role on this node has stalled, now or within the last five minutes.
    ///
    /// Also raised while a loop [is not polled](crate::role::RoleLoop#work-that-blocks).
    RoleStalled = "role_stalled",
    /// The work of a role on this node has failed three times within the last five minutes.
    RoleFailing = "role_failing",
    /// An index of a cache on this node has found a record that it cannot decode.
    ///
    /// The alarm ends when the record changes, or when the index is dropped.
    UndecodableRecord = "undecodable_record",
    /// The cursor of a schedule is more than a minute ahead of the wall clock of this node.
    ScheduleAhead = "schedule_ahead",
    /// A schedule that is not paused makes no jobs: a run has been overdue for a minute.
    ///
    /// The last job of the schedule has not ended, no runner is left, or the runners fail.
    ScheduleStalled = "schedule_stalled",
    /// A stored schedule has differed for ten minutes from the definition of a runner on this node.
    ScheduleReplaced = "schedule_replaced",
    /// A queue that is not paused has had ready jobs, and no claimed one, for a minute.
    UnclaimedJobs = "unclaimed_jobs",
    /// A queue has ready jobs, but its workers hang in jobs that have no time limit.
    ///
    /// No claim has begun or ended for five minutes, and for four times as long as the slowest job
    /// that the member has seen succeed.
    StuckJobs = "stuck_jobs",
    /// A queue has dead jobs.
    DeadJobs = "dead_jobs",

    // Something has happened, and is over.
    /// The node has found [corruption](crate::DiskStatus::corruptions) since it was opened.
    DiskCorrupt = "disk_corrupt",
    /// The node has [replaced its member](crate::Status::healings) since it was opened.
    Healed = "healed",
    /// A call was [slow](crate::Config::slow_call_threshold) within the last minute.
    SlowCall = "slow_call",
}

impl fmt::Display for AlarmKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// A kind is encoded as its name, so that an older program still shows the alarms of a newer node.
impl Encode for AlarmKind {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        self.name().to_owned().encode_to(out);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        let name = String::decode_from(reader, what)?;
        Ok(Self::ALL.iter().copied().find(|kind| kind.name() == name).unwrap_or(Self::Unknown))
    }
}

/// Adds alarms that only a transport can know to the status of a node.
///
/// [`Inbox::alarm_source`](crate::Inbox::alarm_source) and
/// [`Node::alarm_source`](crate::Node::alarm_source) create one. Dropping it clears its alarms. It
/// does not keep the node open. The default source belongs to no node, which is useful in tests.
///
/// ```no_run
/// use quorate::alarm::{Alarm, AlarmKind};
///
/// # fn example(inbox: quorate::Inbox) {
/// let source = inbox.alarm_source();
/// source.set([Alarm::new(AlarmKind::CertificateExpiring, "a.pem expires today", "renew it")]);
/// # }
/// ```
#[derive(Default)]
#[must_use = "dropping the source clears its alarms"]
pub struct AlarmSource(Arc<Mutex<Vec<Alarm>>>);

impl AlarmSource {
    /// Replaces the alarms of this source. Each status of the node copies them, so set only a few.
    pub fn set(&self, alarms: impl IntoIterator<Item = Alarm>) {
        let alarms = Vec::from_iter(alarms);
        *self.0.lock() = alarms;
    }
}

impl fmt::Debug for AlarmSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AlarmSource").finish_non_exhaustive()
    }
}

/// The sources of one node.
#[derive(Default)]
pub(crate) struct AlarmSources(Mutex<Vec<Weak<Mutex<Vec<Alarm>>>>>);

impl AlarmSources {
    pub(crate) fn add(&self) -> AlarmSource {
        let source = AlarmSource::default();
        let mut sources = self.0.lock();
        sources.retain(|source| source.strong_count() > 0);
        sources.push(Arc::downgrade(&source.0));
        source
    }

    pub(crate) fn alarms(&self) -> Vec<Alarm> {
        let sources = self.0.lock();
        sources.iter().filter_map(Weak::upgrade).flat_map(|source| source.lock().clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::codec::decode_all;

    /// ALM-9
    #[test]
    fn the_count_of_further_alarms_has_a_bound() {
        let describe = |_| Alarm::new(AlarmKind::DeadJobs, "problem", "remedy");
        let alarms = name_and_count(0_u64.., describe, "remedy");
        assert_eq!(alarms[MAX_NAMED].problem, "at least 1000 more alarms of the kind dead_jobs");
    }

    #[test]
    fn the_kind_of_a_newer_release_is_decoded_as_unknown() {
        let known = AlarmKind::ALL.iter().map(|kind| (kind.name(), *kind));
        for (name, kind) in known.chain([("newer", AlarmKind::Unknown)]) {
            let mut bytes = bytes::BytesMut::new();
            name.to_owned().encode_to(&mut bytes);
            assert_eq!(decode_all(ByteReader::new(bytes.freeze()), "kind"), Ok(kind));
        }
    }
}
