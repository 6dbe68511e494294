//! Translates the requests of callers into inputs of the core.

use super::Driver;
use crate::base::time::Instant;
use crate::cluster::io::{Input, ReplicaInput, RequestId, RequestInput};
use crate::cluster::members::{BootstrapRequest, MemberInput};
use crate::node::driver::lookups;
use crate::node::driver::mailbox::Mailbox;
use crate::requests::{ControlRequest, PendingRequest, Request, WriteRequest, control, write};
use crate::state_machine::{Command, EncodedCommand, MemberChange};

impl Driver {
    /// Registers a request, and returns the input for the core.
    ///
    /// Returns `None` for a request that the driver handles without the core, such as a timer.
    pub(super) fn register_request(
        &mut self,
        now: Instant,
        mut pending: PendingRequest,
        mailbox: &Mailbox,
    ) -> Option<Input> {
        pending.admitted = Some(self.slow.clock.mark());
        let deadline = pending.deadline();
        let request_id = RequestId(self.pending_requests.vacant_key() as u64);
        let input = match &mut pending.request {
            Request::Write(write) => {
                Input::Request(self.write_input(now, request_id, write, deadline))
            }
            Request::Read(read) => {
                if let Some(response) = lookups::immediate_response(&self.core, read) {
                    self.responses.push(pending, response);
                    return None;
                }
                Input::Request(lookups::read_input(request_id, read, deadline))
            }
            Request::Control(control) => control_input(request_id, control, deadline),
            Request::Wait(_) => {
                if !pending.request.is_wait_of_loop() {
                    mailbox.mark_completed(1, pending.bytes);
                    pending.response.reserve_slot = None;
                }
                self.waiters.add(pending, self.core.machine(), mailbox.max_timers());
                return None;
            }
        };

        self.pending_requests.insert(pending);
        Some(input)
    }

    /// Returns the input of the core for a write. It takes the payload out of `write`.
    fn write_input(
        &mut self,
        now: Instant,
        request_id: RequestId,
        write: &mut WriteRequest,
        deadline: Instant,
    ) -> RequestInput {
        match write {
            WriteRequest::Command(command) | WriteRequest::Compact(write::Compact { command }) => {
                self.waiters.key_queues.on_write(now, request_id.0, command);
                self.waiters.jobs.on_write(request_id, command);
                RequestInput::Write { request_id, command: command.take(), deadline }
            }
            WriteRequest::KeepAlive(write::KeepAlive { lease }) => {
                RequestInput::KeepAlive { request_id, lease: *lease, deadline }
            }
            WriteRequest::OpenLease(write::OpenLease { opening }) => {
                RequestInput::OpenLease { request_id, opening: Box::new(opening.take()), deadline }
            }
            WriteRequest::Leave(_) => {
                let leave = MemberChange::Leave { id: self.core.address().node };
                let command = EncodedCommand::new(&Command::ChangeMembers(Box::new(leave)));
                RequestInput::Write { request_id, command, deadline }
            }
        }
    }
}

fn control_input(request_id: RequestId, control: &mut ControlRequest, deadline: Instant) -> Input {
    match *control {
        ControlRequest::SetServing(control::SetServing { is_serving }) => {
            Input::Request(RequestInput::SetServing { request_id, is_serving })
        }
        ControlRequest::BeginStop(_) => Input::Request(RequestInput::BeginStop { request_id }),
        ControlRequest::EndSessions(_) => Input::Request(RequestInput::EndSessions { request_id }),
        ControlRequest::Transfer(control::Transfer { to, is_explicit }) => {
            Input::Replica(ReplicaInput::TransferLeadership {
                request_id,
                to,
                is_explicit,
                deadline,
            })
        }
        ControlRequest::Bootstrap(control::Bootstrap { ref mut data }) => {
            let data = std::mem::take(data);
            MemberInput::Bootstrap(BootstrapRequest { request_id, data }).into()
        }
    }
}
