//! Logs the sessions that expire while they hold locks or leaderships.

use super::job_reports::shown_name;
use crate::base::application_code::log_event;
use crate::base::log_limit::LogLimit;
use crate::base::time::Instant;
use crate::cluster::lifecycle::Core;
use crate::state_machine::ExpiredHolder;

/// The number of sessions that are logged in a minute. One crash can end several sessions, and the
/// holder that matters should not be hidden by the first of them.
const LOGGED_SESSIONS: u32 = 10;

pub(super) struct HolderReports {
    limit: LogLimit,
}

impl HolderReports {
    pub(super) fn new() -> Self {
        Self { limit: LogLimit::with_burst(LOGGED_SESSIONS) }
    }

    pub(super) fn end_iteration(&self, now: Instant, core: &Core) {
        if let Some(hidden) = self.limit.take_overdue(now) {
            let cluster = core.address().cluster;
            let member = core.name().to_owned();
            log_event(move || {
                tracing::warn!(
                    %cluster, member, hidden, "further sessions of holders have expired"
                );
            });
        }
    }

    pub(super) fn on_expiry(&self, now: Instant, core: &Core, holder: ExpiredHolder) {
        if self.limit.allows(now) {
            log_expiry(core, holder);
        }
    }
}

fn log_expiry(core: &Core, expired: ExpiredHolder) {
    let cluster = core.address().cluster;
    let member = core.name().to_owned();
    log_event(move || {
        let lease = expired.lease;
        let holder = describe_process(&expired);
        let mut names = Vec::from_iter(expired.held.iter().map(|directory| shown_name(directory)));
        if expired.further_held > 0 {
            names.push(format!("and {} more", expired.further_held));
        }
        let held = names.join(", ");
        let reason = match expired.passed_ttl {
            Some(ttl) => format!("it was not renewed for {ttl:?}"),
            None => "its process has ended".to_owned(),
        };
        tracing::warn!(
            %cluster, member, holder, held, %lease, reason, "the session of a holder has expired"
        );
    });
}

fn describe_process(ExpiredHolder { member, client, address, .. }: &ExpiredHolder) -> String {
    let client = String::from_utf8_lossy(client);
    match member {
        Some(name) => format!("member {name}"),
        None if client.is_empty() => "unnamed".to_owned(),
        None if address.is_empty() => format!("client {client}"),
        None => format!("client {client} at {}", String::from_utf8_lossy(address)),
    }
}
