//! Describes the groups that the scan of an overview has found, and their members.

use bytes::Bytes;
use std::cmp::Reverse;

use super::Monitor;
use super::overview::text;
use super::unusual::sort_rarest_first;
use crate::admin::locks::describe_owner;
use crate::admin::view::{ROW_BYTES, StateView};
use crate::base::codec::impl_encode;
use crate::base::ids::LeaseId;
use crate::coordination::{Contender, is_entry_of_any_wait_queue, registered_name};
use crate::error::Result;
use crate::mvcc::KeyValue;
use crate::requests::MAX_NAMED_LEASES;
use crate::state_machine::reserved::{ReservedKey, ReservedKind};

/// An overview leaves out a larger value, so that a few members cannot use up the room for values.
const MAX_VALUE_BYTES: usize = 4 << 10;

/// To find the rarest values, an overview loads up to this many times the bytes that it may list.
const LOADED_VALUES_FACTOR: usize = 4;

/// A [group](crate::group) in an [`Overview`](super::Overview).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct GroupSummary {
    /// The name, with the prefix of its scope.
    pub name: String,
    /// The number of its members, including those that are not listed.
    pub member_count: u64,
    /// The members, by name. [`Monitor::overview`] begins with those whose values are the rarest.
    pub members: Vec<GroupMemberSummary>,
}

/// A process in a [`GroupSummary`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct GroupMemberSummary {
    /// The name under which the process has joined.
    pub name: String,
    /// Its value. Empty if it has more than 4 KiB, or if the overview has no room for more values.
    #[cfg_attr(feature = "serde", serde(with = "crate::base::text_or_bytes"))]
    pub value: Bytes,
    /// The size of the whole value.
    pub value_bytes: u64,
    /// The member of the cluster in whose process it runs. `None` if it runs on a client.
    pub member: Option<String>,
    /// The name of its client.
    pub client: Option<String>,
    /// The address of its member, or from which its client has opened the session.
    pub address: Option<String>,
    /// The lease of its session.
    pub lease: LeaseId,
}

impl_encode!(struct GroupSummary { name, member_count, members });
impl_encode!(struct GroupMemberSummary {
    name, value, value_bytes, member, client, address, lease
});

/// The groups of a scan so far.
#[derive(Default)]
pub(super) struct FoundGroups {
    groups: Vec<FoundGroup>,
}

struct FoundGroup {
    directory: Bytes,
    /// The name of the last registration.
    last_name: Option<Bytes>,
    /// The newest registration of each member.
    registrations: Vec<KeyValue>,
}

impl FoundGroups {
    /// Returns the directory of the group in which `kv` is a registration, if it is one.
    pub(super) fn directory_of(kv: &KeyValue) -> Option<&[u8]> {
        let (directory, _) = ReservedKind::Group.split(kv.key())?;
        is_entry_of_any_wait_queue(kv).then_some(directory)
    }

    /// Adds the next registration in the order of the keys. Returns the bytes that it costs.
    pub(super) fn add(
        &mut self,
        directory: &[u8],
        kv: &KeyValue,
        max_listed: Option<usize>,
    ) -> usize {
        if self.groups.last().is_none_or(|group| group.directory != directory) {
            self.groups.push(FoundGroup {
                directory: Bytes::copy_from_slice(directory),
                last_name: None,
                registrations: Vec::new(),
            });
        }
        let group = self.groups.last_mut().expect("the group was added");
        let name = Some(registered_name(kv.key()));
        match group.registrations.last_mut().filter(|_| group.last_name == name) {
            // A process that has restarted has two registrations until its old session expires.
            Some(other) if other.create_revision() > kv.create_revision() => {}
            Some(other) => *other = kv.clone(),
            None => group.registrations.push(kv.clone()),
        }
        group.last_name = name;
        // A member that is not listed costs only a reference.
        let is_listed = max_listed.is_none_or(|max| group.registrations.len() <= max);
        if is_listed { kv.key().len() + ROW_BYTES } else { 0 }
    }

    /// Forgets the group in `directory`, of which the scan has seen only a part.
    pub(super) fn discard(&mut self, directory: &[u8]) {
        self.groups.retain(|group| group.directory != directory);
    }

    /// Describes the groups, with values of up to `value_room` bytes in total.
    pub(super) fn summarize(
        self,
        monitor: &Monitor,
        view: &StateView,
        max_listed: Option<usize>,
        mut value_room: usize,
    ) -> Result<Vec<GroupSummary>> {
        let groups = self.groups.into_iter();
        let mut load_room = value_room.saturating_mul(LOADED_VALUES_FACTOR);
        groups
            .map(|group| {
                group.summarize(monitor, view, max_listed, &mut value_room, &mut load_room)
            })
            .collect()
    }
}

impl FoundGroup {
    fn summarize(
        self,
        monitor: &Monitor,
        view: &StateView,
        max_listed: Option<usize>,
        value_room: &mut usize,
        load_room: &mut usize,
    ) -> Result<GroupSummary> {
        let member_count = self.registrations.len();
        // Each registration has the size of its whole value beside it.
        let mut registrations = Vec::with_capacity(member_count);
        let mut compared = Vec::new();
        let mut room = *value_room;
        for kv in self.registrations {
            let value_bytes = kv.value_len();
            if value_bytes <= MAX_VALUE_BYTES.min(room).min(*load_room) {
                room -= value_bytes;
                *load_room -= value_bytes;
                compared.push(kv);
            } else {
                registrations.push((value_bytes, kv.without_value()));
            }
        }
        let loaded = view.load_values(compared)?.into_iter();
        registrations.extend(loaded.map(|kv| (kv.value_len(), kv)));

        registrations.sort_by_cached_key(|(_, kv)| registered_name(kv.key()));
        if let Some(max) = max_listed {
            if member_count > max {
                // Values with an address are all equally rare, so the latest changes decide then.
                registrations
                    .sort_by_key(|(_, kv)| Reverse((kv.version() > 1).then(|| kv.mod_revision())));
            }
            sort_rarest_first(&mut registrations, |(value_bytes, kv)| {
                (kv.value_len() == *value_bytes).then(|| kv.value_bytes())
            });
            registrations.truncate(max);
        }
        *value_room -= registrations.iter().map(|(_, kv)| kv.value_len()).sum::<usize>();

        let mut members = Vec::with_capacity(registrations.len());
        // Reading the state blocks writes, so describe only a few members at a time.
        for chunk in registrations.chunks(MAX_NAMED_LEASES) {
            monitor.node.with_state(|core| {
                for (value_bytes, kv) in chunk {
                    let mut owner = Contender::new(kv);
                    let address = describe_owner(core.machine(), &mut owner);
                    members.push(GroupMemberSummary {
                        name: text(&registered_name(kv.key())),
                        value: owner.value,
                        value_bytes: *value_bytes as u64,
                        member: owner.member_name,
                        client: owner.client,
                        address,
                        lease: owner.lease,
                    });
                }
            })?;
        }

        let key = ReservedKey::parse(&self.directory).expect("it is the directory of a group");
        let name = text(&[key.scope, &key.name].concat());
        Ok(GroupSummary { name, member_count: member_count as u64, members })
    }
}
