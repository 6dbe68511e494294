//! Opens a member's directories and builds a node that is ready to run.

use std::sync::Arc;
use std::time::Duration;

use crate::config::{Config, TICKS_PER_HEARTBEAT};
use crate::entry::{HardState, SnapshotMetadata};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{BootId, Incarnation};
use crate::node::node_api::Limits;
use crate::replication::consensus::ConsensusInit;
use crate::replication::envelope::EnvelopeAddress;
use crate::replication::{NodeIdentity, Replica, ReplicaSettings, RestoredMember, RetentionPolicy};
use crate::state_machine::{Genesis, StateMachine, StateSnapshot};
use crate::storage::vfs::{Disk, Vfs};
use crate::storage::{self, DirLock, OpenedStorage, ReadAhead, SnapshotStore, StorageOptions};
use crate::time::Instant;

use super::bootstrap::StartPlan;
use super::disk_io::{LogStorage, SnapshotWorker, disk_io, snapshot_file, snapshot_head};
use super::event_loop::Driver;
use super::mailbox::{Mailbox, MailboxLimits};
use super::recovery::StateRecovery;

/// The maximum size of the entries that are applied in one batch, in bytes.
const MAX_APPLY_BYTES: u64 = 8 << 20;

/// The log in memory after an open is at most the maximum size of the log divided by this: 4 MiB by
/// default, or some 10,000 small entries.
const NEWEST_LOG_DIVISOR: u64 = 64;

/// An opened member that has no threads yet.
pub struct OpenedMember {
    pub address: EnvelopeAddress,
    pub limits: Limits,
    pub mailbox: Mailbox,
    pub driver: Driver,
    pub log: LogStorage,
    pub worker: SnapshotWorker,
    pub snapshots: SnapshotStore,
    /// The duration after which an unfinished log sync counts as a slow disk.
    pub slow_disk_timeout: Duration,
    /// Whether recovery truncated a batch that a crash had interrupted.
    #[cfg(any(test, feature = "internals"))]
    pub was_truncated: bool,
    /// The lock on the data directory. The log storage holds it too, so the directory stays locked
    /// until both are dropped.
    pub lock: Arc<DirLock>,
}

/// Opens the directories of a member, or creates them.
///
/// When this returns, the member has applied all entries that its disk proves to be committed.
///
/// `new_incarnation` returns random numbers. The first one identifies this boot, and the directory
/// if that is new. The second one stays secret.
pub fn open(
    config: &Config,
    now: Instant,
    max_changes: usize,
    read_ahead: ReadAhead,
    new_incarnation: impl Fn() -> Result<Incarnation>,
) -> Result<OpenedMember> {
    // Validate every setting before touching the file system.
    config.validate()?;
    let vfs = config.vfs.0.clone().unwrap_or_else(|| Arc::new(Disk::new()));
    let options = StorageOptions {
        data_dir: config.data_dir.clone(),
        wal_dir: config.effective_wal_dir(),
        segment_bytes: config.segment_bytes,
        max_snapshots: config.max_snapshots,
    };
    let (plan, random) = (StartPlan::new(config, &*vfs, &options)?, new_incarnation()?);
    let max_newest_bytes = config.snapshot_log_bytes / NEWEST_LOG_DIVISOR;
    let mut recovery = StateRecovery::new(plan.genesis.clone(), max_changes, max_newest_bytes);
    let mut storage = open_storage(config, vfs, options, &plan, random, &mut recovery, read_ahead)?;
    let secret_seed = new_incarnation()?.get();
    let restored = restore(config, plan, random, secret_seed, recovery, &mut storage)?;
    let replica = Replica::new(replica_settings(config, max_changes), restored, now)?;
    report_open(config, &replica);
    let (snapshots, lock) = (storage.snapshots, Arc::new(storage.lock));
    let (log, worker) = disk_io(storage.wal, &snapshots, &config.data_dir, &lock);
    Ok(OpenedMember {
        address: *replica.address(),
        limits: Limits {
            max_request_bytes: config.max_request_bytes,
            max_txn_ops: config.max_txn_ops,
            quota_bytes: config.quota_bytes,
            quota_includes_history: config.retain_all,
            request_timeout: config.effective_request_timeout(),
            min_ttl: config.min_ttl(),
            min_session_ttl: config.min_session_ttl(),
        },
        mailbox: Mailbox::new(MailboxLimits {
            max_requests: config.max_pending_requests,
            max_request_bytes: config.max_pending_bytes,
            max_envelope_bytes: config.max_received_bytes(),
        }),
        driver: Driver::new(replica),
        log,
        worker,
        snapshots,
        slow_disk_timeout: config.election_timeout / 2,
        #[cfg(any(test, feature = "internals"))]
        was_truncated: storage.truncated.is_some(),
        lock,
    })
}

fn open_storage(
    config: &Config,
    vfs: Arc<dyn Vfs>,
    options: StorageOptions,
    plan: &StartPlan,
    incarnation: Incarnation,
    recovery: &mut StateRecovery,
    read_ahead: ReadAhead,
) -> Result<OpenedStorage> {
    let StartPlan { genesis, snapshot, .. } = plan;
    let metadata = snapshot.as_ref().map_or(&genesis.metadata, StateSnapshot::metadata).clone();
    let bootstrap = storage::Bootstrap {
        cluster: genesis.cluster,
        node: plan.node,
        description: plan.description.clone(),
        incarnation,
        hard_state: HardState {
            term: metadata.term,
            commit: metadata.index,
            ..HardState::default()
        },
        metadata,
        initial_snapshot: snapshot.as_ref().map(|snapshot| storage::InitialSnapshot {
            header: snapshot_head(snapshot),
            sections: Box::new(snapshot.sections().map(Ok)),
        }),
    };
    let opened = storage::open(vfs, options, bootstrap, recovery, read_ahead)?;
    if config.initial_backup.is_some()
        && !genesis.members.is_empty()
        && opened.identity.cluster == genesis.cluster
    {
        let (member, dir) = (&*config.name, config.data_dir.display());
        let cluster = opened.identity.cluster;
        tracing::warn!(%cluster, member, %dir, "ignored initial_backup: the directory has data");
    }
    if let Some(torn) = &opened.truncated {
        let (cluster, member, path) = (opened.identity.cluster, &*config.name, torn.path.display());
        let (offset, cause) = (torn.offset, torn.cause);
        tracing::info!(%cluster, member, %path, offset, cause, "removed an incomplete log write");
    }
    Ok(opened)
}

/// Combines the recovered state with the rest of the log.
fn restore(
    config: &Config,
    plan: StartPlan,
    random: Incarnation,
    secret_seed: u64,
    recovery: StateRecovery,
    storage: &mut OpenedStorage,
) -> Result<RestoredMember> {
    let StateRecovery { mut machine, newest, applied_bytes, .. } = recovery;
    let entries: Vec<_> = newest.into_iter().chain(std::mem::take(&mut storage.entries)).collect();
    let (owner, metadata) = (storage.identity, &storage.metadata);
    let is_at_start = (machine.applied().0, machine.conf()) == (metadata.index, &metadata.conf);
    if !machine.members().is_founded() && !is_at_start {
        // The configuration does not list the founders. The first entry does, if there is one.
        let genesis =
            Genesis { cluster: owner.cluster, members: Vec::new(), metadata: metadata.clone() };
        machine = StateMachine::new(genesis);
    }
    let is_founder = !machine.members().is_founded() && !metadata.conf.voters.is_empty();
    // The snapshot of a cluster that starts from a backup contains the founders too.
    let knows_founders = !plan.genesis.members.is_empty() || machine.members().len() > 0;
    if is_founder && entries.is_empty() && !knows_founders {
        let text = format!(
            "{} belongs to another cluster, which has not started yet: it contains the data of {}: \
             restore that initial_cluster, or use an empty directory",
            config.data_dir.display(),
            plan.description
        );
        return Err(Error::new(ErrorKind::Foreign, text));
    }
    let node = machine.members().bound_to(owner.incarnation).map_or(owner.node, |it| it.id);
    let count = u32::try_from(owner.boot).map_err(|_| {
        Error::corrupt(format!("the boot count is too high: {} (limit {})", owner.boot, u32::MAX))
    })?;
    let boot = BootId { count, ..BootId::new(random.get()) };
    let identity = NodeIdentity { node, incarnation: owner.incarnation, boot };
    let (index, term) = machine.applied();
    let consensus_init = ConsensusInit {
        id: node,
        seed: identity.read_round_seed(),
        election_ticks: config.election_ticks(),
        heartbeat_ticks: TICKS_PER_HEARTBEAT as usize,
        max_append_bytes: config.max_append_bytes() as u64,
        max_inflight: config.max_inflight_appends,
        max_uncommitted_bytes: config.max_received_bytes() as u64,
        max_apply_bytes: MAX_APPLY_BYTES,
        hard_state: storage.hard_state,
        applied: index,
        metadata: SnapshotMetadata { index, term, conf: machine.conf().clone() },
        entries,
    };
    Ok(RestoredMember {
        identity,
        cluster: owner.cluster,
        consensus_init,
        machine,
        saved_snapshot: storage.snapshot.take().map(snapshot_file),
        applied_bytes,
        view: plan.view,
        is_outdated: storage::is_outdated(storage.snapshots.vfs(), &config.data_dir, node)?,
        secret_seed,
    })
}

fn report_open(config: &Config, replica: &Replica) {
    let EnvelopeAddress { cluster, node: id, .. } = *replica.address();
    let (member, dir) = (&*config.name, config.data_dir.display());
    let (revision, (applied, _)) = (replica.reader().revision(), replica.machine().applied());
    tracing::info!(%cluster, member, %id, %dir, %revision, %applied, "opened the member");
    let listed = config.initial_cluster.iter().find(|(name, _)| name == member);
    if let (Some((_, listed)), Some(own), None) =
        (listed, replica.machine().members().get(id), &config.address)
        && *listed != own.address
    {
        let address = &own.address;
        tracing::warn!(
            %cluster, member, listed, address,
            "ignored the address in initial_cluster: the setting address moves a member"
        );
    }
}

fn replica_settings(config: &Config, max_changes: usize) -> ReplicaSettings {
    ReplicaSettings {
        tick: config.tick(),
        heartbeat: config.heartbeat_interval,
        election: config.election_timeout,
        snapshot_count: config.snapshot_count,
        snapshot_log_bytes: config.snapshot_log_bytes,
        snapshot_catchup_entries: config.snapshot_catchup_entries,
        max_message_bytes: config.max_message_bytes,
        max_request_bytes: config.max_request_bytes,
        max_pinned_revisions: config.max_pinned_revisions,
        max_watch_history_bytes: config.max_watch_history_bytes,
        retention: RetentionPolicy {
            revisions: config.retain_revisions,
            time: config.retain_time,
            bytes: config.max_history_bytes(),
        },
        quota_bytes: config.quota_bytes,
        max_changes,
        name: config.name.clone(),
        address: config.address.clone(),
        rejoin: config.rejoin,
        promotion_delay: config.promotion_delay,
        invitation_ttl: config.invitation_ttl,
    }
}
