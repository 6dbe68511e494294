//! Compares the members of a cluster with its running replicas.

use super::workload::{FleetWorkload, MEMBERS};

/// A line of the response to the command `members`.
#[derive(Clone, Debug)]
pub(crate) struct PrintedMember {
    pub(crate) name: String,
    pub(crate) id: String,
    pub(crate) address: String,
    pub(crate) role: String,
}

impl PrintedMember {
    pub(crate) fn is_voter(&self) -> bool {
        self.role == "voter" || self.role == "raft-leader"
    }
}

impl FleetWorkload {
    /// Waits for full health.
    ///
    /// The running replicas are then members at their current addresses, and have all votes.
    /// Each replica is ready and acknowledges writes, and one of them leads the election.
    pub(crate) fn wait_for_health(&mut self) {
        for member in self.running() {
            self.run_command(member, "ready");
        }
        self.wait_for_voters();
        self.run_until_all_write();
        self.run_until_job_leader();
    }

    /// Waits until all running replicas list each other as voters or standbys, and no other voter.
    ///
    /// Checks that a member has a new id if its data was deleted or corrupt, and only then.
    pub(crate) fn wait_for_voters(&mut self) {
        for via in self.running() {
            let list = self.retry(|cluster| {
                let list = cluster.list_members(via);
                let is_done = cluster.has_running_voters(&list);
                if is_done { Ok(list) } else { Err(format!("the expected voters: {list:#?}")) }
            });
            for member in self.running() {
                let machine = &mut self.machines[member];
                let is_own = |listed: &&PrintedMember| {
                    listed.name == machine.member_name && listed.address == machine.address
                };
                let PrintedMember { name, id, .. } = list.iter().find(is_own).unwrap().clone();
                let is_new = machine.id.as_ref() != Some(&id);
                let old = &machine.id;
                assert_eq!(is_new, machine.needs_new_id, "{name} has the id {id}, after {old:?}");
                machine.id = Some(id);
                machine.needs_new_id = false;
            }
        }
    }

    /// Returns the position of the replica that orders the writes.
    pub(crate) fn find_leader(&mut self) -> usize {
        self.retry(|cluster| {
            let list = cluster.list_members(cluster.running()[0]);
            let leader =
                list.iter().find(|listed| listed.role == "raft-leader").ok_or("a leader")?;
            Ok(cluster.machines.iter().position(|machine| machine.name == leader.name).unwrap())
        })
    }

    /// Returns the highest Raft term of the running replicas.
    pub(crate) fn find_term(&mut self) -> u64 {
        let terms = self.running().into_iter().map(|member| self.run_command(member, "term"));
        terms.map(|term| term.parse().expect("invalid term")).max().unwrap_or_default()
    }

    pub(crate) fn list_members(&mut self, via: usize) -> Vec<PrintedMember> {
        let parse = |line: &String| {
            let mut words = line.trim_start().splitn(4, ' ').map(str::to_owned);
            let [name, id, address, role] = [(); 4].map(|()| words.next().expect("a short line"));
            PrintedMember { name, id, address, role }
        };
        self.list(via, "members").iter().map(parse).collect()
    }

    fn has_running_voters(&self, list: &[PrintedMember]) -> bool {
        let running = self.running();
        let is_running = |listed: &&PrintedMember| {
            let mut machines = running.iter().map(|member| &self.machines[*member]);
            machines.any(|machine| {
                listed.name == machine.member_name && listed.address == machine.address
            })
        };
        let (up, down): (Vec<_>, Vec<_>) = list.iter().partition(is_running);
        let voters = up.iter().filter(|listed| listed.is_voter()).count();
        up.len() == running.len()
            && voters == running.len().min(MEMBERS)
            && up.iter().all(|listed| listed.is_voter() || listed.role.starts_with("standby"))
            && !down.iter().any(|listed| listed.is_voter())
    }
}
