//! Members with different election timeouts, as during a rolling change of that setting.

use std::time::Duration;

use super::Scenario;
use quorate::Config;
use quorate::internals::sample;
use quorate_sim::node::SimNode;
use quorate_sim::{Builder, Seed};

const SECOND: Duration = Duration::from_secs(1);

impl Scenario {
    /// Asserts that a member sees nothing for which it would raise an alarm about the cluster.
    fn assert_no_alarm(&self, name: &str, election_timeout: Duration) {
        let read = |node: &mut SimNode| {
            let core = node.core().unwrap();
            (core.status(), core.member_list(), core.lagging_voters())
        };
        let (status, list, lagging) = self.cluster.with_machine(name, read).unwrap();
        assert!(status.is_ready && status.obstacle.is_none(), "{name}: {:?}", status.obstacle);
        assert_eq!(lagging, [], "{name}");
        for member in &list.members {
            let is_heard = member.last_heard.is_some_and(|age| age < election_timeout);
            let has_links = member.unheard_voter.is_none() && !member.is_stalled;
            assert!(is_heard && has_links, "{name} with {election_timeout:?} lists {member:?}");
        }
    }

    fn assert_all_may_stop(&self) {
        for name in self.cluster.names() {
            let members = self.cluster.members(&name).unwrap();
            assert!(members.may_stop(self.cluster.id(&name).unwrap()).wait().unwrap(), "{name}");
        }
    }
}

/// CFG-66: After each restart, each member leads for a while.
#[test]
fn a_rolling_change_of_the_election_timeout_causes_no_alarm_and_no_refusal() {
    for long in sample(2, [SECOND * 5, SECOND * 50]) {
        let scenario = Scenario::of(Builder::new(Seed::new(7)));
        let cluster = &scenario.cluster;
        let names = cluster.names();
        let mut timeouts = [SECOND; 3];
        for (step, timeout) in [long, long, long, SECOND, SECOND, SECOND].into_iter().enumerate() {
            let restarted = &names[step % 3];
            let transfer_to = |to: &String| {
                let leader = cluster.wait_for_leader().unwrap();
                cluster.transfer_leader(&leader, to).unwrap().wait().unwrap();
            };
            transfer_to(&names[(step + 1) % 3]);
            cluster.crash(restarted).unwrap();
            let change = |config: Config| config.election_timeout(timeout);
            cluster.configure(restarted, change).unwrap();
            timeouts[step % 3] = timeout;
            cluster.start(restarted).unwrap();
            scenario.run(SECOND);
            scenario.assert_all_may_stop();

            for leader in &names {
                transfer_to(leader);
                scenario.run(SECOND / 2);
                for tenth in 0..80 {
                    if tenth % 20 == 0 {
                        scenario.assert_all_may_stop();
                    }
                    scenario.run(SECOND / 10);
                    for (name, timeout) in names.iter().zip(timeouts) {
                        scenario.assert_no_alarm(name, timeout);
                    }
                }
            }
        }
    }
}
