//! The operator of a run: a task that changes the machines at random, and destroys their data.
//!
//! If the autopilot is on, the operator causes only physical events, such as moving or wiping a
//! machine (`autopilot.rs`), a deployment (`deployments.rs`), or the loss of zones (`zones.rs`).
//! Otherwise, it also calls the membership API. The operator runs while
//! faults occur, so any call can be refused or have an unknown outcome. The operator therefore
//! relies only on the member list: `repair.rs` finishes each change that the list shows as
//! incomplete.

mod autopilot;
mod deployments;
mod disks;
mod repair;
mod zones;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use crate::cluster::Cluster;
use crate::coverage::RarePath;
use crate::node::{SEED_NAME, SimNode};
use crate::rng::SimRng;
use crate::world::World;
use crate::world::stranger::{ATTACK_RATE, Stranger};
use quorate::members::{MemberInfo, MemberList, MemberRole, Members};
use quorate::{Call, Config, Error, ErrorKind, NodeId, WriteOutcome};

/// The operator invites a member only while the cluster has fewer members than this limit.
const MAX_MEMBERS: usize = 6;

/// The names of the machines that the operator uses.
const MACHINE_NAMES: [&str; 10] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];

/// A description of what the operator is doing, or `None` when it has finished.
pub(crate) type Activity = Arc<Mutex<Option<String>>>;

/// The parameters of the run that the operator needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OperatorPlan {
    pub(crate) election: Duration,
    /// The time after which the operator starts no new changes.
    pub(crate) duration: Duration,
    pub(crate) has_autopilot: bool,
    /// Whether clients hold leases. If so, the operator never calls `leave`, because a member that
    /// leaves ends its sessions.
    pub(crate) has_holders: bool,
}

/// Changes the members of a cluster. See the module documentation.
///
/// Its methods return `None` if a step is refused or impossible, or if the quorum is lost for good.
pub(crate) struct Operator {
    cluster: Cluster,
    rng: SimRng,
    plan: OperatorPlan,
    /// The number of addresses generated so far, which makes each new address unique.
    addresses: u64,
    activity: Activity,
}

impl Operator {
    /// Starts a task that changes the members for a while, and then finishes all changes.
    pub(crate) fn start(cluster: &Cluster, plan: OperatorPlan) -> Activity {
        let activity = Arc::new(Mutex::new(Some("starts".to_owned())));
        let operator = Self {
            cluster: cluster.clone(),
            rng: SimRng::for_component(cluster.seed(), "operator"),
            plan,
            addresses: 0,
            activity: Arc::clone(&activity),
        };
        cluster.spawn(operator.run());
        activity
    }

    async fn run(mut self) {
        let clock = self.cluster.clock();
        let duration = self.plan.duration;
        while self.world().faults.is_bootstrapping {
            clock.sleep(self.plan.election / 4).await;
        }
        self.take_over();

        let pause = self.rng.duration(Duration::ZERO, duration / 5);
        while clock.now() < duration {
            if self.plan.has_autopilot {
                self.cause_event().await;
            } else {
                self.step().await;
            }
            if self.rng.chance(600_000) {
                self.repair().await;
            }
            clock.sleep(self.rng.duration(Duration::ZERO, pause)).await;
        }

        self.repair().await;
        if self.plan.has_autopilot {
            self.deploy_without_faults().await;
            if self.rng.chance(300_000) {
                self.lose_zones_in_turn().await;
            }
            self.keep_all_voters().await;
        }
        *self.activity.lock() = None;
    }

    /// Configures all replicas to find their cluster at the address `SEED_NAME`. In some runs, also
    /// adds a stranger: a node outside the cluster that attacks it.
    ///
    /// `SEED_NAME` resolves to all machines in use, so it stays valid when their addresses change.
    fn take_over(&mut self) {
        let has_stranger = self.rng.chance(300_000);
        let stranger = has_stranger.then(|| Stranger::new(self.rng.fork(), ATTACK_RATE));
        let mut world = self.world();
        world.stranger = stranger.filter(|_| world.faults.is_enabled);

        for node in world.machines.iter_mut() {
            node.set_config(node.config.clone().seeds([SEED_NAME]));
        }
        let configure = std::mem::replace(&mut world.machines.configure, Box::new(|config| config));
        world.machines.configure =
            Box::new(move |config: Config| configure(config).seeds([SEED_NAME]));
    }

    /// Makes one random change, in a cluster without the autopilot.
    async fn step(&mut self) -> Option<()> {
        let list = self.list().await?;
        if self.rng.chance(150_000) {
            self.request_concurrent_change(&list);
        }
        let leader = list.leader.and_then(|id| list.get(id));
        let targets_leader = leader.is_some() && self.rng.chance(250_000);
        let drawn = self.rng.pick(&list.members);
        let member = if targets_leader { leader? } else { drawn? };
        match self.rng.below(16) {
            0..=2 if list.members.len() < MAX_MEMBERS => self.invite(&list).await,
            0..=4 => self.remove(member, list.leader).await,
            5 | 6 => {
                let (name, address) = self.unused_machine(&list)?;
                self.replace(member.id, &name, &address).await
            }
            7 => self.demote(member).await,
            8 => self.promote(&list).await,
            9 => self.set_address(member).await,
            10 => self.restart_if_allowed(member).await,
            11 => self.move_machine().await,
            12 | 13 => self.wipe().await,
            14 => self.restore().await,
            _ => self.start_removed(),
        }
    }

    // ---- changes

    /// Requests a change in the background, so that it races with the operator's next change.
    fn request_concurrent_change(&mut self, list: &MemberList) -> Option<()> {
        let through = self.rng.pick(&list.members)?;
        let member = self.rng.pick(&list.members)?;
        let members = self.cluster.members(&through.name).ok()?;
        let call = match self.rng.below(3) {
            0 => members.remove(member.id),
            1 => members.demote(member.id),
            _ => members.promote(member.id),
        };
        self.set_activity(&format!("lets {} request a change of {}", through.name, member.name));
        let call = call.timeout(self.rng.duration(self.plan.election / 10, self.plan.election * 4));
        self.cluster.spawn(async move {
            // Ignore the result. If the change remains incomplete, `repair` finishes it.
            let _ = call.await;
        });
        Some(())
    }

    async fn invite(&mut self, list: &MemberList) -> Option<()> {
        let (name, address) = self.unused_machine(list)?;
        let stays_learner = self.rng.chance(250_000);
        self.set_activity(&format!("invites {name}"));
        let invite = |members: &Members| {
            if stays_learner {
                members.invite_learner(&name, &address)
            } else {
                members.invite(&name, &address)
            }
        };
        self.call_with_retries(None, invite).await?;
        self.start_invited(&name, &address)
    }

    async fn replace(&mut self, old: NodeId, name: &str, address: &str) -> Option<()> {
        self.set_activity(&format!("replaces {old} by {name}"));
        let id =
            self.call_with_retries(None, |members| members.replace(old, name, address)).await?;

        // Do not start a node if one is already searching for its cluster from this address. That
        // node accepts the invitation automatically.
        let may_use = |node: &SimNode| {
            node.name == name
                && node.can_run()
                && (node.member == id || repair::claims(node, address))
        };
        let is_there = self.world().machines.iter().any(may_use);
        if is_there { None } else { self.start_invited(name, address) }
    }

    /// Starts the invited member. In 10% of the cases, leaves the invitation unused instead.
    fn start_invited(&mut self, name: &str, address: &str) -> Option<()> {
        if self.rng.chance(100_000) {
            self.cluster.record_rare_path(RarePath::InvitationUnused);
            return None;
        }
        self.set_activity(&format!("starts {name} at {address}"));
        self.cluster.join(name, address).ok()
    }

    async fn remove(&mut self, member: &MemberInfo, leader: Option<NodeId>) -> Option<()> {
        self.set_activity(&format!("removes {}", member.name));
        let through = self.rng.chance(300_000).then_some(member.name.as_str());
        self.call_with_retries(through, |members| members.remove(member.id)).await?;
        if leader == Some(member.id) {
            self.cluster.record_rare_path(RarePath::LeaderRemoved);
        }
        if through.is_some() {
            self.cluster.record_rare_path(RarePath::RemovedItself);
        }
        Some(())
    }

    async fn demote(&mut self, member: &MemberInfo) -> Option<()> {
        self.set_activity(&format!("demotes {}", member.name));
        self.call_with_retries(None, |members| members.demote(member.id)).await?;
        if member.role == MemberRole::Voter {
            self.cluster.record_rare_path(RarePath::MemberDemoted);
        }
        Some(())
    }

    async fn promote(&mut self, list: &MemberList) -> Option<()> {
        let learner = list.members.iter().find(|member| member.role != MemberRole::Voter)?;
        self.set_activity(&format!("promotes {}", learner.name));
        self.call_with_retries(None, |members| members.promote(learner.id)).await?;
        self.cluster.record_rare_path(RarePath::MemberPromoted);
        Some(())
    }

    /// Gives a member a new address. In 25% of the cases, the address is unreachable.
    async fn set_address(&mut self, member: &MemberInfo) -> Option<()> {
        let address = self.new_address(&member.name);
        self.set_activity(&format!("sets the address {address}"));
        if self.rng.chance(750_000) {
            self.cluster.add_address(&member.name, &address).ok()?;
        }
        self.call_with_retries(None, |members| members.set_address(member.id, &address)).await?;
        self.cluster.record_rare_path(RarePath::AddressSet);
        Some(())
    }

    async fn restart_if_allowed(&mut self, member: &MemberInfo) -> Option<()> {
        self.set_activity(&format!("asks whether {} may stop", member.name));
        let may_stop = self.call_with_retries(None, |members| members.may_stop(member.id)).await?;
        if may_stop { self.restart(&member.name) } else { None }
    }

    fn restart(&self, name: &str) -> Option<()> {
        if !self.cluster.is_up(name).ok()? {
            return None;
        }
        self.cluster.crash(name).and_then(|()| self.cluster.start(name)).ok()
    }

    /// Restarts a member at another address.
    ///
    /// The member must have stored the newest member list, so that it can find its peers.
    async fn move_machine(&mut self) -> Option<()> {
        let member = self.pick_when(disks::has_stored_members).await?;
        let address = self.new_address(&member.name);
        self.set_activity(&format!("moves a machine to {address}"));
        self.cluster.move_to(&member.name, &address).ok()?;
        self.cluster.start(&member.name).ok()?;
        while self.list().await?.get(member.id)?.address != address {
            self.world().machines.machine_of(member.id)?;
            self.pause().await?;
        }
        self.cluster.record_rare_path(RarePath::MemberMoved);
        Some(())
    }

    /// Starts a removed member again, with its old data.
    fn start_removed(&self) -> Option<()> {
        let world = self.world();
        let is_removed =
            |node: &&SimNode| node.is_retired() && !world.machines.lost.contains(&node.member);
        let name = world.machines.iter().find(is_removed)?.name.clone();
        drop(world);
        self.set_activity(&format!("starts the removed member {name}"));
        self.cluster.start(&name).ok()
    }

    /// Returns the name and the address of a machine that is not in use.
    fn unused_machine(&self, list: &MemberList) -> Option<(String, String)> {
        let world = self.world();
        let is_used =
            |name: &str| world.machines.iter().any(|node| node.name == name && node.can_run());
        let name =
            MACHINE_NAMES.into_iter().find(|name| list.named(name).is_none() && !is_used(name))?;
        // The default address is the machine's name, but after an address swap another machine may
        // have that address.
        let mut address = name.to_owned();
        while world
            .machines
            .iter()
            .any(|node| node.name != name && node.addresses.contains(&address))
        {
            address.push('+');
        }
        Some((name.to_owned(), address))
    }

    fn new_address(&mut self, name: &str) -> String {
        self.addresses += 1;
        format!("{name}-{}", self.addresses)
    }

    // ---- calls and waiting

    /// Retries a call through random members until it succeeds or is refused.
    ///
    /// The first attempt goes through the member named in `first`, if there is one.
    async fn call_with_retries<T: Send + 'static>(
        &mut self,
        mut first: Option<&str>,
        call: impl Fn(&Members) -> Call<T>,
    ) -> Option<T> {
        loop {
            let names = self.cluster.names();
            let name = first.take().or(self.rng.pick(&names).map(String::as_str))?;
            if let Ok(members) = self.cluster.members(name) {
                match call(&members).timeout(self.plan.election * 4).await {
                    Ok(response) => return Some(response),
                    Err(error) if is_refusal(&error) => {
                        self.cluster.note(format!("the operator is refused: {error}"));
                        self.cluster.record_rare_path(RarePath::ChangeRefused);
                        return None;
                    }
                    Err(_) => {}
                }
            }
            self.pause().await?;
        }
    }

    async fn list(&mut self) -> Option<MemberList> {
        loop {
            if let Some(list) = self.call_with_retries(None, Members::list).await {
                return Some(list);
            }
            self.pause().await?;
        }
    }

    /// Waits a moment. Returns `None` if the faults have ended and the cluster has no quorum.
    async fn pause(&mut self) -> Option<()> {
        let duration = self.rng.duration(self.plan.election / 20, self.plan.election / 4);
        self.cluster.clock().sleep(duration).await;
        let world = self.world();
        (world.faults.is_enabled || world.machines.is_any_down() || world.machines.has_quorum())
            .then_some(())
    }

    fn set_activity(&self, activity: &str) {
        let previous = self.activity.lock().replace(activity.to_owned());
        if previous.as_deref() != Some(activity) {
            self.cluster.note(format!("the operator {activity}"));
        }
    }

    fn world(&self) -> MutexGuard<'_, World> {
        self.cluster.shared.world.lock()
    }
}

fn is_refusal(error: &Error) -> bool {
    let is_invalid_target =
        matches!(error.kind(), ErrorKind::MemberNotFound | ErrorKind::MemberExists);
    let is_temporary = matches!(
        error.kind(),
        ErrorKind::NoQuorum | ErrorKind::Overloaded | ErrorKind::Unavailable
    );
    (is_invalid_target || is_temporary) && error.outcome() == WriteOutcome::NotApplied
}
