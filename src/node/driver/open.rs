//! Opens a member's directories and builds a node that is ready to run.

use std::sync::Arc;
use std::time::Duration;

use crate::base::entry::SnapshotMetadata;
use crate::base::escaped::Escaped;
use crate::base::ids::ClusterId;
use crate::base::time::{Instant, timeouts};
use crate::base::vfs::Disk;
use crate::cluster::envelope::EnvelopeAddress;
use crate::cluster::lifecycle::{Core, DirectoryState, RecoveredMember, SearchCause, forked_error};
use crate::cluster::members::{MemberPlan, SecretSeed};
use crate::cluster::replication::{
    MemberIdentity, ReplicationSettings, RetentionPolicy, StoredLog,
};
use crate::config::Config;
use crate::config::mistyped::{check_name, check_token};
use crate::error::Result;
use crate::requests::Limits;
use crate::state_machine::{Genesis, MachineLimits, StateMachine};
use crate::storage::{
    DirLock, LockedDirs, OpenedStorage, ReadAhead, SnapshotStore, StorageOptions, UnmergedFlag,
    log_growth_bytes,
};

use super::SnapshotWorker;
use super::directory::{create_member, first_state};
use super::disk_io::{LogStorage, disk_io, snapshot_file};
use super::event_loop::Driver;
use super::mailbox::{Mailbox, MailboxLimits};
use super::recovery::StateRecovery;

/// After a member is opened, its in-memory log holds at most `snapshot_log_bytes` divided by this
/// number. That is 4 MiB by default, or about 10,000 small entries.
const NEWEST_LOG_DIVISOR: u64 = 8;

/// An opened member that has no threads yet.
pub struct OpenedMember {
    pub address: EnvelopeAddress,
    pub limits: Limits,
    pub mailbox: Mailbox,
    pub driver: Driver,
    pub log: LogStorage,
    pub worker: SnapshotWorker,
    pub snapshots: SnapshotStore,
    pub unmerged: UnmergedFlag,
    /// The duration after which an unfinished log sync counts as a slow disk.
    pub slow_disk_timeout: Duration,
    /// Whether recovery truncated a batch that a crash had interrupted.
    #[cfg(any(test, feature = "internals"))]
    pub was_truncated: bool,
    /// The lock on the data directory. `log` holds the same lock, so the directory stays locked
    /// until both fields are dropped.
    pub lock: Arc<DirLock>,
}

/// Opens the directories of a node. `seed` is a random number that stays secret.
///
/// When this returns, the member has applied all entries that its disk proves to be committed. A
/// node without usable data has an empty state, and searches for its cluster.
pub fn open(
    config: &Config,
    now: Instant,
    machine_limits: MachineLimits,
    read_ahead: ReadAhead,
    seed: SecretSeed,
) -> Result<OpenedMember> {
    let machine_limits = MachineLimits { formats: config.formats, ..machine_limits };
    let dirs = lock(config)?;
    // A member that exists needs its name and the token of its cluster, even if they are mistyped.
    if matches!(dirs.identity(), Ok(None)) {
        check_name("name", &config.name)?;
        check_token("cluster_token", &config.cluster_token)?;
    }
    let settings = replica_settings(config, machine_limits);

    let address = config.address.as_ref().unwrap_or(&config.name);
    let has_seeds = config.seeds.iter().any(|seed| seed != address);
    let bootstraps_alone =
        config.bootstrap_if_all_empty && !has_seeds && settings.voters == 1 && config.may_vote;
    if bootstraps_alone && dirs.identity()?.is_none() {
        // The last argument selects which ids are derived from `seed`. The core numbers the members
        // that it creates from 0, so `u64::MAX` cannot collide with them.
        bootstrap(&dirs, config, &MemberPlan::bootstrap_node(&settings, address, seed, u64::MAX))?;
    }

    let cluster = check_identity(config, &dirs)?;
    let max_newest_bytes = config.effective_snapshot_log_bytes() / NEWEST_LOG_DIVISOR;
    let history = dirs.snapshots.history();
    let budget = config.effective_value_memory_bytes();
    let mut recovery =
        StateRecovery::new(cluster, machine_limits, max_newest_bytes, history, budget);
    let (mut storage, cause) = match dirs.open(&config.name, &mut recovery, read_ahead) {
        Ok(Some(storage)) if dirs.is_diverged(storage.identity.node)? => {
            (Some(storage), Some(SearchCause::Diverged))
        }
        Ok(Some(storage)) => {
            let is_outdated = dirs.is_outdated(storage.identity.node)?;
            (Some(storage), is_outdated.then_some(SearchCause::Outdated))
        }
        Ok(None) => (None, Some(SearchCause::Empty)),
        Err(mut error) if error.is_corrupt() => {
            let cause = match dirs.empty_directory() {
                Some(setting) => SearchCause::MissingFiles { setting, error: error.to_string() },
                None => SearchCause::Corrupt(error.to_string()),
            };
            if !has_seeds {
                if let Some(advice) = cause.first_advice() {
                    error.add_note(advice);
                }
                return Err(error);
            }
            (None, Some(cause))
        }
        Err(error) => return Err(error),
    };

    let cluster = storage.as_ref().map_or(cluster, |storage| storage.identity.cluster);
    let empty = || StateMachine::new(Genesis { cluster, ..Genesis::default() });
    let (identity, machine, log) = match &mut storage {
        Some(storage) => recovered_member(seed, recovery, storage),
        None => (seed.identity(0), empty(), None),
    };
    let directory = DirectoryState {
        cause,
        has_healed: dirs.has_healed()?,
        is_copy: dirs.is_copy()?,
        corruptions: dirs.snapshots.broken_count(),
    };
    let recovered = RecoveredMember { identity, cluster, machine, log, directory, seed };
    let core = Core::new(settings, recovered, now)?;
    report_open(config, &core, storage.as_ref());

    #[cfg(any(test, feature = "internals"))]
    let was_truncated = storage.as_ref().is_some_and(|storage| storage.truncated.is_some());
    let snapshots = dirs.snapshots.clone();
    let unmerged = dirs.unmerged.clone();
    let lock = Arc::clone(&dirs.lock);
    let (log, worker) = disk_io(storage.map(|storage| storage.wal), dirs, config);
    Ok(OpenedMember {
        address: *core.address(),
        limits: limits(config),
        mailbox: Mailbox::new(MailboxLimits {
            max_requests: config.max_pending_requests,
            max_request_bytes: config.effective_max_pending_bytes(),
            max_envelope_bytes: config.max_received_bytes(),
        }),
        driver: Driver::new(core, limits(config)),
        log,
        worker,
        snapshots,
        unmerged,
        slow_disk_timeout: timeouts::SLOW_DISK.of(config.election_timeout),
        #[cfg(any(test, feature = "internals"))]
        was_truncated,
        lock,
    })
}

/// Returns the id of the cluster that the directory belongs to, or 0 if it is unknown.
///
/// Fails if the directory was last opened in a format that is too new for this node, or if its log
/// has diverged.
fn check_identity(config: &Config, dirs: &LockedDirs) -> Result<ClusterId> {
    // If the identity file cannot be read, `LockedDirs::open` reports why.
    let Ok(Some(found)) = dirs.identity() else { return Ok(ClusterId::default()) };
    config.formats.check(found.format, config.data_dir.display())?;
    if let Some(mark) = dirs.forked_mark(found.owner.node)? {
        return Err(forked_error(format_args!("an earlier run has created {}", mark.display())));
    }
    Ok(found.owner.cluster)
}

/// Creates the directories of a member, but does not open the member. A test uses this to choose
/// the cluster.
#[cfg(any(test, feature = "internals"))]
pub fn create(config: &Config, plan: &MemberPlan) -> Result<()> {
    create_in(&lock(config)?, config, plan)
}

fn bootstrap(dirs: &LockedDirs, config: &Config, plan: &MemberPlan) -> Result<()> {
    create_in(dirs, config, plan)?;
    let cluster = plan.genesis.cluster;
    let member = &*config.name;
    let id = plan.identity.node;
    tracing::info!(%cluster, member, %id, "bootstrapped a cluster");
    Ok(())
}

fn create_in(dirs: &LockedDirs, config: &Config, plan: &MemberPlan) -> Result<()> {
    let state = first_state(dirs.snapshots.vfs(), plan)?;
    create_member(dirs, &config.name, plan, state.as_ref(), config.effective_value_memory_bytes())?;
    Ok(())
}

fn lock(config: &Config) -> Result<LockedDirs> {
    // Validate every setting before touching the file system.
    config.validate()?;
    let disk = Disk::with_mapping(config.map_history_files);
    let vfs = config.vfs.0.clone().unwrap_or_else(|| Arc::new(disk));
    let options = StorageOptions {
        data_dir: config.data_dir.clone(),
        wal_dir: config.effective_wal_dir(),
        segment_bytes: config.segment_bytes,
        max_snapshots: config.max_snapshots,
    };
    LockedDirs::lock(vfs, options)
}

/// Returns a member's identity, its recovered state, and the part of its log that is not applied.
fn recovered_member(
    seed: SecretSeed,
    recovery: StateRecovery,
    storage: &mut OpenedStorage,
) -> (MemberIdentity, StateMachine, Option<StoredLog>) {
    let StateRecovery { machine, newest, applied_bytes, .. } = recovery;
    let owner = storage.identity;
    let count = u32::try_from(owner.boot).expect("the storage limits the boot count");
    let identity =
        MemberIdentity { node: owner.node, incarnation: owner.incarnation, boot: seed.boot(count) };
    let (index, term) = machine.applied();
    let log = StoredLog {
        hard_state: storage.hard_state,
        metadata: SnapshotMetadata { index, term, conf: machine.conf().clone() },
        entries: newest.into_iter().chain(std::mem::take(&mut storage.entries)).collect(),
        snapshot: storage.snapshot.take().map(snapshot_file),
        applied_bytes,
    };
    (identity, machine, Some(log))
}

fn report_open(config: &Config, core: &Core, storage: Option<&OpenedStorage>) {
    let EnvelopeAddress { cluster, node: id, .. } = *core.address();
    let member = &*config.name;
    let dir = config.data_dir.display();
    let Some(storage) = storage else {
        tracing::info!(
            %cluster, member, dir = %Escaped(&dir), "opened without data: asks the seeds"
        );
        return;
    };
    if let Some(torn) = &storage.truncated {
        let path = torn.path.display();
        let offset = torn.offset;
        let cause = torn.cause;
        tracing::info!(
            %cluster, member, path = %Escaped(&path), offset, cause,
            "removed an incomplete log write"
        );
    }
    let revision = core.reader().revision();
    let (applied, _) = core.machine().applied();
    tracing::info!(
        %cluster, member, %id, dir = %Escaped(&dir), %revision, %applied, "opened the member"
    );
}

fn limits(config: &Config) -> Limits {
    Limits {
        max_request_bytes: config.effective_max_request_bytes(),
        max_txn_ops: config.max_txn_ops,
        quota_bytes: config.quota_bytes,
        quota_includes_history: config.retain_all,
        max_pending_requests: config.max_pending_requests,
        max_pending_bytes: config.effective_max_pending_bytes(),
        buffers: config.buffer_budget(),
        request_timeout: config.effective_request_timeout(),
        election_timeout: config.election_timeout,
        min_ttl: config.min_ttl(),
        min_session_ttl: config.min_session_ttl(),
        ends_sessions_with_boot: config.ends_sessions_with_boot,
        slow_call_threshold: config.slow_call_threshold,
        formats: config.formats,
    }
}

fn replica_settings(config: &Config, machine_limits: MachineLimits) -> ReplicationSettings {
    ReplicationSettings {
        tick: config.tick(),
        heartbeat: config.heartbeat_interval,
        election: config.election_timeout,
        election_ticks: config.election_ticks(),
        max_append_bytes: config.max_append_bytes() as u64,
        max_inflight: config.max_inflight_appends,
        max_uncommitted_bytes: config.max_received_bytes() as u64,
        snapshot_count: config.snapshot_count,
        snapshot_log_bytes: config.effective_snapshot_log_bytes(),
        disk_margin_bytes: config.disk_margin_bytes(),
        log_growth_bytes: log_growth_bytes(config.segment_bytes),
        snapshot_catchup_entries: config.snapshot_catchup_entries,
        value_memory_bytes: config.effective_value_memory_bytes(),
        throttle_bytes: config.throttle_bytes(),
        buffers: config.buffer_budget(),
        scrub_interval: config.scrub_interval,
        max_message_bytes: config.max_message_bytes,
        max_request_bytes: config.effective_max_request_bytes(),
        max_pinned_revisions: config.max_pinned_revisions,
        max_watch_history_bytes: config.effective_max_watch_history_bytes(),
        retention: RetentionPolicy {
            revisions: config.retain_revisions,
            time: config.retain_time,
            bytes: config.max_history_bytes(),
            memory_bytes: config.history_memory_bytes(),
        },
        quota_bytes: config.quota_bytes,
        max_changes: machine_limits.max_changes,
        max_origins: machine_limits.max_origins,
        name: config.name.clone(),
        address: config.address.clone(),
        seeds: config.seeds.clone(),
        token: config.cluster_token.clone(),
        zone: config.zone.clone(),
        application_version: config.parse_application_version().expect("the settings are valid"),
        may_vote: config.may_vote,
        voter_priority: config.voter_priority,
        voters: config.effective_voters(),
        bootstrap_if_all_empty: config.bootstrap_if_all_empty,
        autopilot: config.autopilot,
        remove_after: config.remove_after,
        promotion_delay: config.promotion_delay,
        invitation_ttl: config.invitation_ttl,
        state_check_interval: config.state_check_interval,
        formats: config.formats,
        agreed_formats: config.agreed_formats(),
        rise_minute: config.rise_minute,
    }
}
