//! Replaces and moves the members of a cluster of processes, while the writes continue.

use super::cluster::{MEMBERS, NAMES, ProcessCluster, free_addresses};

/// A line of the response to the command `members`.
#[derive(Clone, Debug)]
pub(crate) struct PrintedMember {
    pub(crate) name: String,
    pub(crate) id: String,
    pub(crate) address: String,
    pub(crate) role: String,
}

/// How a member comes back after the loss of its disk.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReturnMethod {
    /// Another member calls `replace`, and the new process starts with the invitation.
    Invitation,
    /// The new process has the old settings and `rejoin`. These settings must name a member that
    /// still has the same id and address.
    Rejoin,
}

impl ProcessCluster {
    /// Kills a member, deletes its disk, and waits until a new voter has taken its place.
    pub(crate) fn wipe_and_replace(&mut self, member: usize, method: ReturnMethod) {
        let other = (member + 1) % MEMBERS;
        let old = self.find_member(other, member);
        self.kill(&[member]);
        self.delete_disk(member);
        match method {
            ReturnMethod::Invitation => {
                let replace = format!("replace {} {}", old.name, old.address);
                let invitation = self.run_command(other, &replace);
                self.settings[member] = vec![format!("invitation={invitation}")];
            }
            ReturnMethod::Rejoin => self.settings[member].push("rejoin=true".into()),
        }
        self.restart(&[member]);
        self.wait_for_voters(other, &format!("the replacement of {}", old.name), |it| {
            it.name == old.name && it.id != old.id
        });
    }

    /// Kills a member and starts it at another port. Returns the address once the cluster has it.
    pub(crate) fn restart_at_new_port(&mut self, member: usize) -> String {
        let other = (member + 1) % MEMBERS;
        let (old, [address]) = (self.find_member(other, member), free_addresses());
        self.kill(&[member]);
        self.settings[member].push(format!("address={address}"));
        self.restart(&[member]);
        self.wait_for_voters(other, &format!("the move of {}", old.name), |it| {
            it.id == old.id && it.address == address
        });
        address
    }

    /// Transfers the leadership to a member, and waits until it leads.
    pub(crate) fn make_leader(&mut self, member: usize) {
        self.retry(|cluster| {
            let leader = cluster.list_members(member).into_iter().find(|it| it.role == "leader");
            let leader = leader.and_then(|it| NAMES.iter().position(|name| *name == it.name));
            match leader.ok_or("a leader")? {
                leader if leader == member => Ok(()),
                leader => {
                    let result =
                        cluster.try_command(leader, &format!("transfer {}", NAMES[member]));
                    Err(format!("the transfer of the leadership: {result:?}"))
                }
            }
        });
    }

    /// Returns what the member `via` lists about `member`.
    pub(crate) fn find_member(&mut self, via: usize, member: usize) -> PrintedMember {
        let found = self.list_members(via).into_iter().find(|it| it.name == NAMES[member]);
        found.expect("a member is missing in the list")
    }

    pub(crate) fn list_members(&mut self, via: usize) -> Vec<PrintedMember> {
        let parse = |line: &String| {
            let mut words = line.trim_start().splitn(4, ' ').map(str::to_owned);
            let [name, id, address, role] = [(); 4].map(|()| words.next().expect("a short line"));
            PrintedMember { name, id, address, role }
        };
        self.list(via, "members").iter().map(parse).collect()
    }

    /// Waits until the members are three voters, one of which is the expected one.
    fn wait_for_voters(&mut self, via: usize, what: &str, is_new: impl Fn(&PrintedMember) -> bool) {
        self.retry(|cluster| {
            let list = cluster.list_members(via);
            let are_voters = list.iter().all(|it| it.role == "voter" || it.role == "leader");
            let is_done = list.len() == MEMBERS && are_voters && list.iter().any(&is_new);
            if is_done { Ok(()) } else { Err(format!("{what}: {list:#?}")) }
        });
    }
}
