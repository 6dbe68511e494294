//! Coverage of the simulation: how often each fault occurred and each rare path was reached.
//!
//! A successful run tests only the code paths that it reached. [`RarePath`] therefore lists the
//! rare paths, and the program `examples/simulate/` reports each path that no run has reached.
//!
//! Most paths are detected from outside: from the state of members as the checkers see it, from the
//! envelopes between members, and from the results that clients receive. The member itself counts
//! the paths that are not visible from outside
//! ([`CoreCounters`](quorate::internals::CoreCounters)).
//!
//! A build without the feature `selftest` counts nothing.

#[cfg(feature = "selftest")]
mod calls;
#[cfg(feature = "selftest")]
mod counts;
#[cfg(not(feature = "selftest"))]
mod disabled;
#[cfg(feature = "selftest")]
mod members;

#[cfg(not(feature = "selftest"))]
pub(super) use self::disabled::Coverage;
#[cfg(feature = "selftest")]
pub(super) use self::members::Coverage;

macro_rules! coverage {
    ($($group:ident { $($path:ident = $name:literal;)+ })+) => {
        /// A rare path through the code of a cluster. Runs that never reach it do not test it.
        ///
        /// ```
        /// use quorate_sim::selftest::RarePath;
        ///
        /// assert_eq!(RarePath::TornTail.to_string(), "an incomplete batch is truncated");
        /// assert!(RarePath::TornTail.is_reachable(true));
        /// assert!(!RarePath::ClaimedAgain.is_reachable(false));
        /// ```
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        #[cfg_attr(
            not(feature = "selftest"),
            expect(dead_code, reason = "only the real coverage detects most paths")
        )]
        pub enum RarePath {
            $($(#[doc = concat!("Reached when ", $name, ".")] $path,)+)+
        }

        #[cfg(feature = "selftest")]
        impl RarePath {
            /// All rare paths.
            pub const ALL: &'static [Self] = &[$($(Self::$path,)+)+];

            /// Returns whether runs of one kind can reach this path.
            ///
            /// Pass `true` as `holders` for runs whose clients hold leases
            /// ([`Run::holders`](crate::selftest::run::Run)), and `false` for runs whose clients
            /// read and write.
            pub const fn is_reachable(self, holders: bool) -> bool {
                match self.kind() {
                    ClientKind::All | ClientKind::Remote | ClientKind::Upgrades => true,
                    ClientKind::Callers => !holders,
                    ClientKind::HolderWorkload => holders,
                }
            }

            /// Returns whether only runs with [`clients`](crate::selftest::run::Run::clients) can
            /// reach this path.
            pub const fn needs_clients(self) -> bool {
                matches!(self.kind(), ClientKind::Remote)
            }

            /// Returns whether only runs with [`upgrades`](crate::selftest::run::Run::upgrades) can
            /// reach this path.
            pub const fn needs_upgrades(self) -> bool {
                matches!(self.kind(), ClientKind::Upgrades)
            }

            const fn kind(self) -> ClientKind {
                match self {
                    $($(Self::$path)|+ => ClientKind::$group,)+
                }
            }

            const fn name(self) -> &'static str {
                match self {
                    $($(Self::$path => $name,)+)+
                }
            }
        }
    };
}

/// The kind of clients that a run needs in order to reach a path.
#[cfg(feature = "selftest")]
enum ClientKind {
    All,
    /// Clients that read and write.
    Callers,
    /// Clients that hold leases.
    HolderWorkload,
    /// Clients that run in their own processes, outside the members.
    Remote,
    /// Any clients, while the members are upgraded.
    Upgrades,
}

coverage! {
    All {
        SnapshotInstalled = "a snapshot is installed";
        SnapshotUnderWrites = "a snapshot is installed while writes are pending";
        LeaderEndsUnsynced = "a leader ends with unsynced entries";
        UnsyncedLeaderReplaced = "a leader with unsynced entries is replaced";
        TwoLeaders = "two members are leaders, in different terms";
        EntriesInherited = "a new leader has uncommitted entries of earlier terms";
        LongerLog = "a member has a longer log than the new leader";
        WriteRedirected = "a write is also sent to another leader";
        WriteRepeated = "a write is sent to the same leader again";
        RepeatSkipped = "a repeated write is not applied again";
        AbandonedSkipped = "an abandoned write is not applied";
        EntriesReplaced = "entries on a disk are replaced";
        TornTail = "an incomplete batch is truncated";
        SegmentRotated = "the log continues in a new segment";
        SegmentReused = "a released log segment is reused";
        OlderSnapshot = "an older snapshot is opened because the newest is corrupt";
        ReadRoundRepeated = "a read needs a second read round";
        ReadIndexRepeated = "the requests of a read round are sent again";
        ReadThroughDeposedLeader = "a reader follows a leader that was deposed";
        Halt = "a member halts";
        CorruptionRefused = "a member refuses to open a corrupt disk";
        CrashWhileOpening = "a process crashes while it opens";
        FullDiskRecovered = "a member recovers from a full disk";
        BlackoutRecovered = "a cluster recovers after all members were down";
        Handover = "leadership is transferred";
        ElectionWithoutWinner = "an election has no winner";
        SplitVote = "an election with several candidates has no winner";
        PreVoteRefused = "a pre-vote is rejected";
        WatcherCompacted = "a watcher ends because of a compaction";
        SnapshotUnderWatcher = "a member with a watcher installs a snapshot";
        WatcherMoved = "a watcher continues at another member";
        FutureRevisionDelivered = "a watcher receives the future revision that it waited for";
        WatcherRelisted = "a watcher continues from a new list after a compaction";
        SetProgress = "a watch set reports its progress";
        SetProgressDelayed = "a watch set cannot report its progress yet";
        RevisionFragmented = "a revision arrives in fragments";
        SyncOverdue = "a sync takes too long";
        SlowLeaderReplaced = "a leader whose sync takes too long is replaced";
        MemberJoined = "a learner becomes a voter";
        MemberReplaced = "a joint change replaces a voter";
        LeaderRemoved = "the leader is removed";
        RemovedItself = "a member removes itself";
        MemberDemoted = "a voter is demoted";
        MemberPromoted = "a caller promotes a learner";
        ChangeRefused = "a change of the members is refused";
        InvitationUnused = "an invitation is never used";
        AddressSet = "the leader changes the address of a member";
        MemberMoved = "a member restarts at another address";
        RemovedHalts = "a removed member halts";
        DiskWiped = "a member starts with an empty disk";
        DiskRestored = "a member starts with an old copy of its disk";
        DataLossHalts = "a member halts because it has lost its data";
        Bootstrapped = "a replica bootstraps a cluster";
        BootstrapNodeYields = "a bootstrap node joins another cluster";
        Healed = "a member sets its corrupt or outdated files aside";
        Returned = "a removed member joins again";
        CrashWhileCreating = "a process crashes while it creates a member";
        SilentMemberRemoved = "the leader removes a silent member";
        MemberLeft = "a member leaves";
        AllMoved = "all members move at once";
        AddressesSwapped = "two members swap their addresses";
        NameDuplicated = "two replicas have the same name";
        RollingUpdate = "a rolling update empties a disk when all members are ready";
        VotesHandedOver = "several voters close together, and standbys take their votes";
        SlowDeployment = "replicas close while all disks are slow";
        ZonesLost = "zones fail one after the other";
        AllClosed = "all replicas close, and start again";
        StandbysLost = "replicas that never vote crash together";
        ValuesRead = "values are read from the disk";
        ValuesUnread = "a read of values fails";
        SnapshotFailed = "a snapshot cannot be written";
        FileRewritten = "a history file is rewritten";
        CrashWhileSaving = "a process crashes while it saves a snapshot";
        CrashInCatchUp = "a process crashes while it stores fetched records";
        OwnRecordsKept = "a follower fetches only the records after its own";
        CorruptionFound = "a running member finds a corrupt file";
        ValueRestored = "a lost value is restored from another member";
        BackupOfStubs = "a backup reads values after a newer snapshot";
    }
    Callers {
        SnapshotResumed = "an interrupted snapshot transfer is resumed";
        StaleLeaderRead = "a former leader does not respond to a read";
        WriteUnknown = "the outcome of a write is unknown";
        WriteNotApplied = "a write fails and is not applied";
        CompareAndSetFailed = "a compare-and-set fails";
        TransactRepeated = "a call of transact commits after it has waited for its turn";
        TxnRefused = "a transaction is rejected because of the current state";
        NestedElse = "a nested transaction takes its else branch";
        ReadDuringCompaction = "a read of an old revision overlaps with a compaction";
        EntryWaits = "an entry waits for values";
        StepWaits = "a later entry of a large transaction waits for values";
    }
    HolderWorkload {
        LeaseOutlivesLeader = "a lease expires under a later leader than it was granted by";
        LeasesSurviveRestart = "all members restart while leases are active";
        LeasesInSnapshot = "the next leader receives leases in a snapshot";
        HolderPaused = "a client is paused until its session is lost";
        GuardLostInTxn = "a guard is lost during its transaction";
        WaiterLost = "a session is lost while its client is in a wait queue";
        NestedHolderHangs = "a holder hangs with a guard that has an outer fence";
        SharedSessionLost = "a guard of a shared session is lost";
        ReleaseRefused = "the writes of a release are refused because its lock is lost";
        GuardOutlivesClose = "a guard outlives the close of its member or client";
        AbandonedEntryDeleted = "a member deletes an abandoned queue entry";
        PermitsDiffer = "a semaphore is requested with a different number of permits";
        LeaderOutranked = "a leader stops its work for a preferred candidate";
        ObserverSkips = "an observer of an election skips changes";
        JobDuplicate = "the id of a new job is in use";
        QueueFull = "a job is refused at the maximum length";
        ClaimedAgain = "a job is claimed again";
        AckTooLate = "a claim is lost before it is acknowledged";
        ClaimUndelivered = "a claim that no consumer has received is released";
        JobsBatched = "one command claims several jobs";
        AckBatched = "one command acknowledges a job and claims another";
        JobHandedOver = "the entry that makes a job ready hands it to a worker";
        JobReserved = "a member reserves the next job for a caller of claim";
        ClaimTimedOut = "a claim reaches its time limit";
        ClaimExpired = "a claim ends with an expired session";
        ClaimCancelled = "a claimed job is cancelled";
        JobUndecodable = "a job fails because it cannot be decoded";
        JobDead = "a job ends as a dead letter";
        DeadLetterExpired = "a dead letter reaches the end of its lifetime";
        JobUnblocked = "a job gets its turn after another job with its ordering key";
        RetryBlocked = "a retried dead letter waits at the end of its ordering key";
        JobReplaced = "an enqueue replaces a coalescing job";
        ReturnedJobReplaced = "a newer job replaces a coalescing job that would wait again";
        DeadLetterReplaced = "a coalescing dead letter replaces an older one";
        StaleRetryRefused = "the retry of a superseded dead letter is refused";
        OutcomeExpired = "the outcome of a job expires";
        OutcomeReceived = "a producer receives the outcome of a job";
        OrderingKeyBusy = "a job is refused because of another job with its ordering key";
        QueueResumed = "a paused queue with ready jobs is resumed";
        ParticipantLost = "a participant without a session leaves a double barrier";
    }
    Remote {
        ConnectionFull = "the buffer of a connection is full";
        StampRepeated = "a repeated write of a client is not applied again";
        StampSuperseded = "an abandoned write of a client is not applied";
        OriginEvicted = "a client writes with an evicted origin";
        IntruderRefused = "a forged request of a client is refused";
        ClientNotReading = "a member stops reading from a client that does not read";
    }
    Upgrades {
        RolledBack = "a member restarts with the previous release";
        FormatRisen = "the format rises";
        FormatRefused = "a release refuses the format of its directory";
        FormatHalts = "a member halts because the format has risen";
    }
}

#[cfg(feature = "selftest")]
impl std::fmt::Display for RarePath {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.name())
    }
}
