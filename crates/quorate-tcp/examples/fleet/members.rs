//! Compares the members of a cluster with its running replicas.

use super::workload::FleetWorkload;

/// A line of the response to the command `members`.
#[derive(Clone, Debug)]
pub(crate) struct PrintedMember {
    pub(crate) name: String,
    pub(crate) id: String,
    pub(crate) address: String,
    pub(crate) role: String,
}

impl FleetWorkload {
    /// Waits for full health.
    ///
    /// The members are then exactly the running replicas, as voters at their current addresses.
    /// Each replica is ready and acknowledges writes, and one of them leads the election.
    pub(crate) fn wait_for_health(&mut self) {
        for member in self.running() {
            self.run_command(member, "ready");
        }
        self.wait_for_voters();
        self.run_until_all_write();
        self.run_until_job_leader();
    }

    /// Waits until all running replicas list each other as voters, and no other member.
    ///
    /// Checks that a member has a new id if its data was deleted or damaged, and only then.
    pub(crate) fn wait_for_voters(&mut self) {
        for via in self.running() {
            let list = self.retry(|cluster| {
                let list = cluster.list_members(via);
                let is_done = cluster.are_running_voters(&list);
                if is_done { Ok(list) } else { Err(format!("the expected voters: {list:#?}")) }
            });
            for PrintedMember { name, id, .. } in list {
                let machine = self.machines.iter_mut().find(|it| it.name == name).unwrap();
                let (is_new, old) = (machine.id.as_ref() != Some(&id), &machine.id);
                assert_eq!(is_new, machine.needs_new_id, "{name} has the id {id}, after {old:?}");
                (machine.id, machine.needs_new_id) = (Some(id), false);
            }
        }
    }

    /// Returns the position of the replica that orders the writes.
    pub(crate) fn find_leader(&mut self) -> usize {
        self.retry(|cluster| {
            let list = cluster.list_members(cluster.running()[0]);
            let leader = list.iter().find(|it| it.role == "leader").ok_or("a leader")?;
            Ok(cluster.machines.iter().position(|it| it.name == leader.name).unwrap())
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

    fn are_running_voters(&self, list: &[PrintedMember]) -> bool {
        let running = self.running();
        let is_listed = |member: &usize| {
            let machine = &self.machines[*member];
            list.iter().any(|it| it.name == machine.name && it.address == machine.address)
        };
        list.len() == running.len()
            && running.iter().all(is_listed)
            && list.iter().all(|it| it.role == "voter" || it.role == "leader")
    }
}
