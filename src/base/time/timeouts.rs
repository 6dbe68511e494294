//! The table of all durations that are a multiple or a fraction of the election timeout.
//!
//! `timeouts::LAG.of(election_timeout)` is a duration. A wait of exactly one election timeout needs
//! no entry. The assertions after the table state which durations depend on each other.

use std::time::Duration;

const ONE: Factor = ratio(1, 1);

// ---- Raft and its leader

/// The most ticks that a node processes together after a freeze of its process.
pub const TICK_BURST: Factor = ratio(1, 4);
/// A voter without a leader campaigns within this time.
pub const LATEST_CAMPAIGN: Factor = ONE.times(2);
/// A leader that has given way does not campaign for this time.
pub const GIVE_WAY: Factor = ONE.times(3);
/// After each term that has committed nothing, the next election gets this much more time.
pub const ELECTION_EXTENSION: Factor = ONE.times(3);
/// The most additional time that an election gets. It covers a vote on a very slow disk.
pub const MAX_ELECTION_EXTENSION: Factor = ONE.times(6);
/// A caller waits this long for a transfer of the leadership.
pub const LEADER_TRANSFER: Factor = ONE.times(2);
/// A member warns after this time without a leader.
pub const LEADER_MISSING: Factor = ONE.times(3);
/// A node that has noticed the loss of its leader tells its waiting callers after this time.
pub const DISCONNECTION: Factor = ratio(1, 2);
/// The default timeout of a request includes this time for an election.
pub const REQUEST_ALLOWANCE: Factor = ONE.times(2);

// ---- the health of the members

/// The longest interval between the progress reports of the leader.
pub const PROGRESS_REPORT: Factor = ratio(1, 4);
/// The autopilot prefers other learners to a learner that it has not heard for this time.
pub const LEARNER_SUSPECT: Factor = ratio(1, 3);
/// The leader cancels the move of a vote to a learner that is absent for longer than this.
pub const LEARNER_ABSENT: Factor = ratio(1, 2);
/// A voter can lose its vote after it has been unreachable for this time.
pub const VOTE_LOSS: Factor = ONE.times(2);
/// A member that has been unreachable for less than this time is likely to return soon.
pub const BRIEF_ABSENCE: Factor = ONE.times(10);
/// A voter lags if it lacks an entry that was committed this long ago.
pub const LAG: Factor = ONE.times(3);
/// After a report on links, a follower counts the sender as heard for this time.
pub const LINK_HEARD: Factor = ONE.times(3);
/// A follower counts the link to a voter as cut after this time without a report on links.
pub const LINK_CUT: Factor = ONE.times(4);
/// After this time without progress, the leader concludes that only small messages reach a member.
/// It covers [`SLOW_DISK`], five election timeouts for an envelope, and one for the next report.
pub const NO_PROGRESS: Factor = ONE.times(7);
/// A link counts as cut after this time without an echo.
pub const ECHO_SILENCE: Factor = ratio(3, 2);
/// A lost echo counts as a round trip of this length. So does a slower echo.
pub const LOST_ECHO: Factor = ONE.times(3);
/// A member is as good as the leader if its writes take at most this much longer.
pub const FITNESS_TOLERANCE: Factor = ratio(1, 10);
/// A difference in fitness moves a role after it has lasted for this time.
pub const FITNESS_DIFFERENCE: Factor = ratio(5, 2);
/// The last part of the probation of a preferred member, which tests its disk and its links.
pub const TRIAL: Factor = ONE.times(3);
/// An idle leader appends an entry at this interval while a disk is slow.
pub const DISK_RETEST: Factor = ONE.times(5);
/// A member still counts as confirmed for this time after its last contact with a leader.
pub const CONFIRMED: Factor = ONE.times(3);
/// The leader waits this long before it refuses a change of the members.
pub const MEMBER_CHANGE: Factor = ONE.times(2);
/// A hello from a boot that the log has not recorded delays a format upgrade for this time. The
/// delay is limited because the boot of a copy of the data directory is never recorded.
pub const RESTART: Factor = ONE.times(3);
/// A state check is late after it has waited this long for the hashes of the members.
pub const HASH_LATE: Factor = ratio(1, 2);
/// The leader forgets after this time that it has delayed a snapshot for a state check.
pub const CHECK_WAIT: Factor = ONE.times(2);

// ---- routes, the search and the bootstrap

/// A new route stays fixed for this time. A member and a running copy of it both ask for the route,
/// and the transport reconnects after each change. With faster changes, neither would receive
/// anything.
pub const FIXED_ROUTE: Factor = ONE.times(2);
/// For this time, messages for a member go to the address in its hello, not to its recorded one.
pub const DETOUR: Factor = ONE.times(3);
/// The leader does not replace a member for this time after its route has changed.
pub const RECONNECT: Factor = ONE.times(5);
/// The duration of a round of probes, and the shortest pause between two requests to join.
pub const PROBE_ROUND: Factor = ratio(1, 2);
/// The longest pause before a node repeats a refused probe.
pub const MAX_PROBE_PAUSE: Factor = ONE.times(2);
/// A stored report or refusal of another node expires after this time.
pub const PROBE_REPORT: Factor = ONE.times(3);
/// A node that has found its leader asks all targets again after this time.
pub const RECHECK: Factor = ONE.times(10);
/// A call to `bootstrap` waits this long for the seeds to answer.
pub const SEED_ANSWER: Factor = ONE.times(2);
/// A new cluster waits this long before it opens, if it finds an open cluster without a leader.
pub const RIVAL_ELECTION: Factor = ONE.times(10);
/// A node logs an obstacle that has lasted for this time.
pub const OBSTACLE_LOG: Factor = ONE.times(3);

// ---- transfers and disks

/// A send window counts the work of eight periods of this length.
pub const SEND_PERIOD: Factor = ratio(1, 22);
/// The leader waits about this long before it repeats the same entries to a full disk again.
pub const REPEAT_APPEND: Factor = ratio(1, 4);
/// The longest wait before a message of a transfer counts as lost.
pub const MAX_RESEND: Factor = ONE.times(5);
/// Transfers without progress, internal writes and other background work end after this time.
pub const GIVE_UP: Factor = ONE.times(10);
/// The log cache discards old entries at this interval. A member that restarts within this time
/// catches up from the log, without a snapshot.
pub const LOG_CACHE_PERIOD: Factor = ONE.times(15);
/// A disk is slow if a sync of the log takes this long.
pub const SLOW_DISK: Factor = ratio(1, 2);
/// A close that fails blames the transport if no message has arrived for this time.
pub const SILENT_TRANSPORT: Factor = ratio(1, 2);
/// A closing node reserves this time for its files and threads.
pub const CLOSE_FILES: Factor = ratio(3, 2);
/// The interval between two measurements of a disk that has little space, or has failed a snapshot.
pub const SPACE_CHECK: Factor = ratio(1, 4);
/// Writes wait this long for room. Two election timeouts are for a compaction and a snapshot. The
/// report of the full member then takes one to expire, and so does the report of the leader.
pub const SHORTAGE: Factor = ONE.times(4);
/// The pause between two snapshots of an idle member whose disk space is low.
pub const IDLE_CLEANUP: Factor = ONE.times(60);
/// The longest delay before a member retries a failed snapshot.
pub const MAX_SNAPSHOT_RETRY: Factor = ONE.times(64);
/// A member repeats a failing read of values for at most this time. A caller without a timeout,
/// such as a cache, then continues with the other keys.
pub const FAILING_READ: Factor = ONE.times(60);

// ---- leases and jobs

/// The shortest TTL of a lease.
pub const MIN_TTL: Factor = ratio(3, 2);
/// The shortest TTL of a member's session, without its allowance for round trips.
pub const MEMBER_SESSION: Factor = ONE.times(3);
/// The shortest TTL of a client's session.
pub const CLIENT_SESSION: Factor = ONE.times(6);
/// The interval between the periodic log entries that advance the lease clock. A new leader may
/// miss up to this much time.
pub const LEASE_TICK: Factor = ONE.times(10);
/// The most that one log entry may advance the lease clock.
pub const MAX_LEASE_ADVANCE: Factor = ONE.times(20);
/// This time without evidence of a working quorum is an outage.
pub const OUTAGE: Factor = ratio(5, 2);
/// [`OUTAGE`] grows up to this time while commits are slow, and a quorum stays in contact.
pub const SLOW_OUTAGE: Factor = ONE.times(10);
/// An election belongs to the outage before it, unless a quorum has worked this long in between.
pub const STABLE_QUORUM: Factor = ratio(1, 2);
/// The holder of a registration, a job or a key has this time to return after an outage.
pub const OUTAGE_GRACE: Factor = ONE.times(6);
/// The interval between the checks of the queues for which consumers wait.
pub const JOB_CHECK: Factor = ratio(1, 10);

// ---- a client

/// The heartbeat interval that a client assumes, and that a `LocalCluster` uses.
pub const HEARTBEAT: Factor = ratio(1, 10);
/// The interval between the pings of a client, and between its rounds of upkeep.
pub const PING: Factor = ratio(1, 2);
/// A client leaves a member that has sent nothing for this time.
pub const PONG_WAIT: Factor = ONE.times(1);
/// A client waits this long for the first answer on a new link.
pub const WELCOME_WAIT: Factor = ONE.times(2);
/// [`WELCOME_WAIT`] grows to this time while one new link after another exceeds it.
pub const LONG_WELCOME_WAIT: Factor = ONE.times(4);
/// [`LONG_WELCOME_WAIT`] grows to this time, sooner for a client that has never been connected.
pub const MAX_WELCOME_WAIT: Factor = ONE.times(8);
/// A client loses contact after this time without a confirmation by a quorum.
pub const CLIENT_CONTACT: Factor = ONE.times(2);
/// A client leaves a member that no quorum has confirmed for this time.
pub const UNCONFIRMED: Factor = ONE.times(2);
/// Replaces [`UNCONFIRMED`] during a fast failover.
pub const FAST_UNCONFIRMED: Factor = ratio(1, 2);
/// After it has left a member without a quorum, a client leaves others sooner for this time.
pub const FAST_FAILOVER: Factor = ONE.times(3);
/// A client considers the cluster leaderless after this time without a confirmed member.
pub const LEADERLESS: Factor = ONE.times(3);
/// A client logs an outage after this time. Refusals that last this long fail its calls.
pub const LASTING_OUTAGE: Factor = ONE.times(3);
/// The first pause between two attempts to connect. Later pauses double.
pub const CONNECT_PAUSE: Factor = ratio(1, 32);
/// The longest pause before a client first looks for a less busy member. Later pauses double.
pub const BALANCE_PAUSE: Factor = ONE.times(5);
/// Replaces [`BALANCE_PAUSE`] while only other members have room for data.
pub const ROOM_PAUSE: Factor = ratio(1, 2);

// ---- the member of a client

/// The interval between the pongs that a member sends while input arrives slowly.
pub const EXTRA_PONG: Factor = ratio(1, 4);
/// A member with clients asks a quorum to confirm its state at most once in this time.
pub const RECONFIRM: Factor = ratio(1, 4);
/// A link runs at least once in this time, so that it notices a freeze of its own process.
pub const LINK_POLL: Factor = ratio(1, 2);
/// A client that is reported as gone keeps its tied leases if it reconnects within this time.
pub const CRASH_GRACE: Factor = ratio(1, 3);
/// The workers of a client receive no hand-over after this time without a ping.
pub const SILENT_WORKER: Factor = ONE.times(2);
/// A client may hold up a large frame for this time while other links wait.
pub const HOLD_UP: Factor = ONE.times(2);
/// A link keeps a pin for this time after a chunk.
pub const PIN: Factor = ONE.times(10);
/// A link closes after this time without progress.
pub const IDLE_LINK: Factor = ONE.times(10);

// ---- callers

/// A node or a client whose round trips take longer than this limits its entries into wait queues.
pub const SLOW_ROUND_TRIP: Factor = ratio(1, 4);
/// The turn of a call of `transact` lasts for this time, and for two of its attempts.
pub const KEY_TURN: Factor = ratio(1, 4);
/// The longest turn of a call of `transact`.
pub const MAX_KEY_TURN: Factor = ONE.times(3);
/// A caller that waits for the members reads their list at this interval.
pub const MEMBER_POLL: Factor = ratio(1, 10);
/// A caller that waits for a version of the application checks it at this interval.
pub const VERSION_POLL: Factor = ratio(1, 2);
/// The observer of an election ignores a loss of contact for this time after a listing.
pub const OBSERVER_PAUSE: Factor = ratio(1, 2);
/// The interval between the attempts to open the session of a group, or of a client's version.
pub const REJOIN: Factor = ratio(1, 2);
/// The summary for administrators waits this long for a quorum.
pub const SUMMARY_PROBE: Factor = ratio(1, 2);

const _: () = {
    // A node must not campaign only because its own process was frozen.
    assert!(TICK_BURST.is_below(ONE));
    // The voters spread their campaigns over the whole second election timeout.
    assert!(LATEST_CAMPAIGN.count() == 2);
    // Every other voter campaigns before the leader that has given way.
    assert!(LATEST_CAMPAIGN.is_below(GIVE_WAY) && GIVE_WAY.is_below(MAX_ELECTION_EXTENSION));
    // An ordinary election causes no warning, no doubt about a member, and no second cluster.
    assert!(LATEST_CAMPAIGN.is_below(LEADER_MISSING) && LATEST_CAMPAIGN.is_below(OBSTACLE_LOG));
    assert!(LATEST_CAMPAIGN.is_below(CONFIRMED) && LATEST_CAMPAIGN.is_below(RIVAL_ELECTION));
    // Raft cancels a transfer after one election timeout, but the target may be campaigning.
    assert!(ONE.is_below(LEADER_TRANSFER));
    // One lost report does not end the contact of a follower.
    assert!(PROGRESS_REPORT.times(2).is_below(ONE));
    // After a cancelled move, the autopilot prefers another learner.
    assert!(LEARNER_SUSPECT.is_below(LEARNER_ABSENT));
    // A vote moves to a reliable standby first, and only later to one that has recently failed.
    assert!(VOTE_LOSS.is_below(BRIEF_ABSENCE));
    // A link that loses large echoes is noticed within the trial, and reported.
    assert!(ECHO_SILENCE.plus(PROGRESS_REPORT.times(4)).is_below(TRIAL));
    // A link is never both heard and cut.
    assert!(LINK_HEARD.is_below(LINK_CUT));
    // A member reports its slow disk before the leader blames the link.
    assert!(SLOW_DISK.is_below(NO_PROGRESS));
    // The leader remembers the delay of a snapshot until that delay has ended.
    assert!(ONE.is_below(CHECK_WAIT));
    // A detour lasts while it is fixed, and a member can regain its route before it is replaced.
    assert!(FIXED_ROUTE.is_below(DETOUR) && FIXED_ROUTE.is_below(RECONNECT));
    // A node asks again before the last answer expires.
    assert!(MAX_PROBE_PAUSE.is_below(PROBE_REPORT));
    // A lost message is repeated before the other end gives up the transfer.
    assert!(MAX_RESEND.is_below(GIVE_UP));
    // A closing node completes one sync and makes another.
    assert!(SLOW_DISK.times(2).is_below(CLOSE_FILES));
    // One entry covers a whole interval and an election.
    assert!(LEASE_TICK.is_below(MAX_LEASE_ADVANCE));
    // A session survives an election, and the move of its client to another member.
    assert!(
        LATEST_CAMPAIGN.is_below(MEMBER_SESSION) && UNCONFIRMED.times(2).is_below(CLIENT_SESSION)
    );
    // An ordinary election is no outage, even if the last report of the leader was old.
    assert!(LATEST_CAMPAIGN.plus(PROGRESS_REPORT).is_below(OUTAGE));
    // Within the grace, a client can try a member without a quorum, and one that does not answer.
    assert!(UNCONFIRMED.plus(PING).plus(WELCOME_WAIT).is_below(OUTAGE_GRACE));
    assert!(LONG_WELCOME_WAIT.plus(REJOIN).is_below(OUTAGE_GRACE));
    // Both ends of a working link hear from each other in time.
    assert!(PING.is_below(PONG_WAIT) && EXTRA_PONG.plus(LINK_POLL).is_below(PONG_WAIT));
    assert!(PING.is_below(SILENT_WORKER));
    // A member with a quorum is confirmed before its clients leave.
    assert!(RECONFIRM.is_below(FAST_UNCONFIRMED));
    // A client tries another member before it blames the cluster.
    assert!(UNCONFIRMED.is_below(LEADERLESS));
    // A member notices each freeze of its process that could make a client leave.
    assert!(LINK_POLL.is_below(PONG_WAIT));
    // The client decides to leave before the transport closes the link.
    assert!(LONG_WELCOME_WAIT.is_below(MAX_WELCOME_WAIT) && MAX_WELCOME_WAIT.is_below(IDLE_LINK));
};

/// A duration in election timeouts.
#[derive(Clone, Copy, Debug)]
pub struct Factor {
    numerator: u32,
    denominator: u32,
}

const fn ratio(numerator: u32, denominator: u32) -> Factor {
    Factor { numerator, denominator }
}

impl Factor {
    pub const fn times(self, count: u32) -> Self {
        ratio(self.numerator * count, self.denominator)
    }

    /// Returns the duration. Saturates, because a client receives the timeout from its member.
    pub fn of(self, election_timeout: Duration) -> Duration {
        election_timeout.saturating_mul(self.numerator) / self.denominator
    }

    pub fn of_ticks(self, election_ticks: usize) -> usize {
        election_ticks * self.numerator as usize / self.denominator as usize
    }

    /// Returns the number of whole election timeouts in this duration.
    pub const fn count(self) -> u32 {
        self.count_of(ONE)
    }

    /// Returns how often `period` fits into this duration.
    pub const fn count_of(self, period: Self) -> u32 {
        self.numerator * period.denominator / (self.denominator * period.numerator)
    }

    const fn plus(self, other: Self) -> Self {
        let numerator = self.numerator * other.denominator + other.numerator * self.denominator;
        ratio(numerator, self.denominator * other.denominator)
    }

    const fn is_below(self, other: Self) -> bool {
        self.count_of(other) == 0
    }
}
