//! Publishes the metrics of the clients in this process through the crate `metrics`.

use std::time::Duration;

use metrics::{Key, Label};

use super::Client;
use crate::base::alarm::AlarmKind;
use crate::base::application_code::contain_panic;
use crate::base::ids::ClusterId;
use crate::base::role_metrics::{GaugeShares, GaugeValues, RoleMetrics};
use crate::base::role_records::RoleRecords;
use crate::base::time::Instant;
use crate::requests::ConnectionState;

const INTERVAL: Duration = Duration::from_secs(1);

/// The name of the metrics recorder in the message that is logged if the recorder panics.
const RECORDER: &str = "the metrics recorder";

/// The kinds of alarms that a client can raise.
const CLIENT_ALARMS: [AlarmKind; 4] = [
    AlarmKind::RoleStalled,
    AlarmKind::RoleFailing,
    AlarmKind::UndecodableRecord,
    AlarmKind::ScheduleReplaced,
];

pub(crate) const CLIENTS: &str = "quorate_clients";
pub(crate) const CLIENTS_DESCRIPTION: &str =
    "clients in this process: connected, reconnecting or refused";

/// Counts one client and its roles in the gauges, until this value is dropped.
#[derive(Default)]
pub(crate) struct ClientMetrics {
    shares: GaugeShares,
    roles: RoleMetrics,
    next_at: Instant,
}

impl ClientMetrics {
    /// Publishes the state and the roles of the client, at most once a second.
    pub(crate) fn publish_if_due(&mut self, now: Instant, client: &Client) {
        if now < self.next_at {
            return;
        }
        self.next_at = now.after(INTERVAL);
        self.publish(now, client.cluster(), &client.connection_state(), &client.roles);
    }

    pub(crate) fn publish(
        &mut self,
        now: Instant,
        cluster: ClusterId,
        state: &ConnectionState,
        roles: &RoleRecords,
    ) {
        contain_panic(RECORDER, || {
            let mut gauges = self.publish_roles(now, cluster, roles);
            let state = match state {
                ConnectionState::Connected => "connected",
                ConnectionState::Reconnecting { .. } => "reconnecting",
                ConnectionState::Refused { .. } => "refused",
            };
            metrics::describe_gauge!(CLIENTS, CLIENTS_DESCRIPTION);
            gauges.insert(Key::from_parts(CLIENTS, vec![Label::new("state", state)]), 1);
            self.shares.publish(gauges);
        });
    }

    /// Publishes the counters of the roles, and returns their gauges and their alarms.
    ///
    /// The series have the same labels as on a node, with an empty name of the member.
    fn publish_roles(
        &mut self,
        now: Instant,
        cluster: ClusterId,
        roles: &RoleRecords,
    ) -> GaugeValues {
        let mut gauges = GaugeValues::new();
        if !cluster.is_known() {
            return gauges;
        }
        let labels = [Label::new("cluster", cluster.to_string()), Label::new("member", "")];
        self.roles.publish(roles, &labels, &mut gauges);
        let mut alarms = roles.alarms(now, |_| true);
        alarms.extend(roles.undecodable_records.alarms(|_| true));
        // A runner of schedules or an index has no gauge, but can have an alarm.
        if gauges.is_empty() && alarms.is_empty() {
            return gauges;
        }
        for kind in CLIENT_ALARMS {
            let labels = [&labels[..], &[Label::new("kind", kind.name())]].concat();
            let is_raised = alarms.iter().any(|alarm| alarm.kind == kind);
            gauges.insert(Key::from_parts("quorate_alarm", labels), is_raised.into());
        }
        gauges
    }
}

impl Drop for ClientMetrics {
    fn drop(&mut self) {
        contain_panic(RECORDER, || self.shares.publish(GaugeValues::new()));
    }
}
