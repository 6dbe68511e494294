//! The addresses on which the replicas of one cluster can run.

use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::ops::Range;

/// The number of addresses. Three replicas can all move, and five can run.
const POOL_SIZE: u16 = 8;
/// Operating systems use higher ports for outgoing connections, which could block an address.
const PORTS: Range<u16> = 21_000..32_000;

/// A fixed list of local addresses. As the seeds, it stands for a DNS name with many addresses.
pub(crate) struct AddressPool {
    pub(crate) addresses: Vec<String>,
    /// The port before the addresses. It keeps other clusters on this machine away from them.
    _reservation: TcpListener,
}

impl AddressPool {
    pub(crate) fn reserve() -> Self {
        let reserve = |first: u16| {
            let reservation = TcpListener::bind((Ipv4Addr::LOCALHOST, first)).ok()?;
            let addresses: Vec<_> =
                (1..=POOL_SIZE).map(|offset| format!("127.0.0.1:{}", first + offset)).collect();
            let is_free = addresses.iter().all(|address| TcpStream::connect(address).is_err());
            is_free.then_some(Self { addresses, _reservation: reservation })
        };
        PORTS.step_by(usize::from(POOL_SIZE) + 1).find_map(reserve).expect("no free ports")
    }
}
