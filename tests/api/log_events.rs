//! Records the events that the nodes of this process log, from the level `info` on, and tests that
//! the text of a user cannot forge one.

use std::fmt::{Debug, Write};
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use quorate::Node;
use quorate::alarm::{Alarm, AlarmKind};
use quorate::election::Leadership;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber, span};

use super::cluster::{ClusterChecks, open};

/// The level and the fields of each event. Each field is followed by a semicolon.
static EVENTS: Mutex<Vec<(Level, String)>> = Mutex::new(Vec::new());

/// Starts the recording. The subscriber is global, because nodes log on their own threads.
pub(crate) fn record() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| tracing::subscriber::set_global_default(EventRecorder).unwrap());
}

/// Returns the events of one level from all nodes with the cluster and the name of `node`.
pub(crate) fn logged(node: &Node, level: Level) -> Vec<String> {
    let status = node.status();
    let source = format!("cluster={};member={:?};", status.cluster, status.name);
    let events = EVENTS.lock();
    let own = events.iter().filter(|event| event.0 == level && event.1.contains(&source));
    own.map(|(_, fields)| fields.clone()).collect()
}

/// Returns whether a node or a client of the cluster of `node` has warned with all these texts.
pub(crate) fn has_warned(node: &Node, texts: &[&str]) -> bool {
    let source = format!("cluster={};", node.status().cluster);
    EVENTS.lock().iter().any(|(level, fields)| {
        *level == Level::WARN
            && fields.contains(&source)
            && texts.iter().all(|text| fields.contains(text))
    })
}

/// Returns the warnings of all nodes and clients that contain `text`.
pub(crate) fn warnings_with(text: &str) -> Vec<String> {
    events_with(Level::WARN, text)
}

/// Returns the events of one level from all nodes and clients that contain `text`.
pub(crate) fn events_with(level: Level, text: &str) -> Vec<String> {
    let events = EVENTS.lock();
    let found = events.iter().filter(|event| event.0 == level && event.1.contains(text));
    found.map(|(_, fields)| fields.clone()).collect()
}

struct EventRecorder;

impl Subscriber for EventRecorder {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::INFO
    }

    fn event(&self, event: &Event<'_>) {
        let mut fields = EventFields(String::new());
        event.record(&mut fields);
        EVENTS.lock().push((*event.metadata().level(), fields.0));
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

struct EventFields(String);

impl Visit for EventFields {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        write!(self.0, "{field}={value:?};").unwrap();
    }
}

const FORGERY: &str = "forgery\n\x1b[31mERROR the node has halted";
const ESCAPED_FORGERY: &str = r"forgery\n\u{1b}[31mERROR the node has halted";

#[test]
fn an_error_of_a_leader_stays_in_its_line() {
    record();
    let cluster = open(1);
    let election = cluster.store_at(0).election("forger");
    let has_failed = AtomicBool::new(false);
    let lead = election.lead("", async |_: Leadership| {
        anyhow::ensure!(has_failed.swap(true, Ordering::Relaxed), FORGERY);
        Ok(())
    });
    lead.wait().unwrap();
    let warnings = warnings_with("election forger");
    assert!(matches!(&warnings[..], [only] if only.contains(ESCAPED_FORGERY)), "{warnings:?}");
}

#[test]
fn the_texts_of_an_alarm_stay_in_their_lines() {
    let alarm = Alarm::new(AlarmKind::NotReady, FORGERY, FORGERY);
    assert_eq!([alarm.problem, alarm.remedy], [ESCAPED_FORGERY; 2]);
}
