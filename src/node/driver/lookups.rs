//! What the event loop does for each read: what it waits for, and how it finds the response.

use std::sync::Arc;

use crate::base::time::Instant;
use crate::cluster::io::{RequestId, RequestInput};
use crate::cluster::lifecycle::Core;
use crate::error::{Error, Result};
use crate::mvcc::MissingValues;
use crate::requests::{
    LeaseState, Lookup, MAX_NAMED_LEASES, ReadRequest, Response, TypedRequest, read,
};
use crate::state_machine::{LeaseKeys, Turn};

/// Returns the response to a read that needs nothing from the core.
///
/// Only the refusal of a lock needs a quorum. If the lock looks free, the caller enters the queue,
/// and learns the truth from that write.
pub(super) fn immediate_response(core: &Core, read: &ReadRequest) -> Option<Response> {
    let ReadRequest::Lookup(lookup) = read else { return None };
    let Lookup::CurrentTurn(request) = &**lookup else { return None };
    let query = &request.query;
    let looks_free = query.token.is_none() && core.machine().turn(query) == Turn::Granted;
    looks_free.then(|| request.respond(Turn::Granted))
}

/// Returns the input that makes the core respond, or tell when a lookup may [`run`].
pub(super) fn read_input(
    request_id: RequestId,
    read: &mut ReadRequest,
    deadline: Instant,
) -> RequestInput {
    let linearizable = RequestInput::Read { request_id, deadline };
    let local = RequestInput::Inspect { request_id };
    match read {
        ReadRequest::Barrier(_) | ReadRequest::Probe(_) => linearizable,
        ReadRequest::Joined(_) => RequestInput::AwaitJoin { request_id, deadline },
        ReadRequest::Members(_) => local,
        ReadRequest::Values(read::Values { missing, .. }) => {
            let files = Arc::clone(&missing.files);
            let stubs = std::mem::take(&mut missing.stubs);
            RequestInput::Values { request_id, missing: MissingValues { files, stubs }, deadline }
        }
        ReadRequest::Lookup(lookup) => match &**lookup {
            Lookup::Lease(_) | Lookup::Outdated(_) => linearizable,
            Lookup::CurrentTurn(request) if request.query.token.is_none() => linearizable,
            Lookup::Hash(_) => RequestInput::Pin { request_id },
            Lookup::CurrentTurn(_)
            | Lookup::Leases(_)
            | Lookup::Attributes(_)
            | Lookup::MemberNames(_)
            | Lookup::Clock(_)
            | Lookup::ClientNames(_)
            | Lookup::Keys(_)
            | Lookup::Chunk(_) => local,
        },
    }
}

/// Answers a lookup from this member's state.
pub(super) fn run(core: &Core, lookup: &Lookup) -> Result<Response> {
    core.watch_hub().check_not_diverged()?;
    let machine = core.machine();
    let revision = machine.mvcc().revision();
    Ok(match lookup {
        Lookup::Lease(request @ read::Lease { lease, filter, with_keys }) => {
            let info = core.lease_info(*lease, filter);
            let has_keys = *with_keys && info.is_some();
            let keys = if has_keys { machine.lease_keys(*lease)? } else { LeaseKeys::default() };
            request.respond(LeaseState { revision, info, keys })
        }
        Lookup::Leases(request) => {
            request.respond((revision, machine.leases().page(&request.filter, request.after)))
        }
        Lookup::Attributes(request) => request.respond(machine.attributes().list(&request.range)),
        Lookup::CurrentTurn(request) => request.respond(machine.turn(&request.query)),
        Lookup::Clock(request) => request.respond(core.estimate_clock()),
        Lookup::ClientNames(request) => {
            let view = machine.mvcc().view();
            let found = request.keys.iter().filter_map(|key| view.get(key));
            let leases = Vec::from_iter(found.map(|kv| kv.lease_or_zero()));
            request.respond(machine.leases().clients_of(&leases).into_iter().collect())
        }
        Lookup::Outdated(request) => {
            let caller = request.caller.as_ref();
            request.respond(machine.describe_outdated(
                &request.version,
                request.names_clients,
                caller,
            ))
        }
        Lookup::MemberNames(request) => {
            let members = core.member_list().members.into_iter();
            request.respond(members.map(|member| (member.id, member.name)).collect())
        }
        Lookup::Keys(_) | Lookup::Chunk(_) | Lookup::Hash(_) => return Err(direct_only_error()),
    })
}

/// Returns about how many items of the state a lookup has examined for `response`.
pub(super) fn examined_items(response: &Response) -> usize {
    match response {
        Response::Lease(LeaseState { keys: LeaseKeys::Listed(keys), .. }) => keys.len(),
        Response::Leases((_, page)) => page.examined,
        Response::Attributes(attributes) => attributes.len(),
        Response::ClientNames(_) => MAX_NAMED_LEASES,
        _ => 1,
    }
}

/// Returns the error for a request that only the caller's task runs (`api/direct_reads.rs`).
pub(super) fn direct_only_error() -> Error {
    Error::invalid("the event loop does not run this request")
}
