//! Local addresses that stay free while their server is stopped.

use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::ops::Range;

use parking_lot::Mutex;

/// Operating systems use higher ports for outgoing connections, which could block an address.
const PORTS: Range<u16> = 10_000..32_000;
const PORTS_PER_BLOCK: usize = 16;

static BLOCKS: Mutex<Vec<PortBlock>> = Mutex::new(Vec::new());

/// Consecutive TCP ports that belong to this process.
struct PortBlock {
    unused: Vec<u16>,
    /// The UDP port with the first number keeps other processes away from the block.
    _reservation: UdpSocket,
}

impl PortBlock {
    fn reserve() -> Self {
        // Each process begins at another block, so that few ports have lingering connections.
        let firsts = PORTS.step_by(PORTS_PER_BLOCK);
        let skipped = usize::try_from(std::process::id()).unwrap() % firsts.len();
        let reserve = |first| {
            let reservation = UdpSocket::bind((Ipv4Addr::LOCALHOST, first)).ok()?;
            let unused = (first..PORTS.end).take(PORTS_PER_BLOCK).collect();
            Some(Self { unused, _reservation: reservation })
        };
        firsts.clone().skip(skipped).chain(firsts).find_map(reserve).expect("no free ports")
    }
}

/// Returns a free TCP port, which no other call in any process returns until this process ends.
pub fn reserve_port() -> u16 {
    let mut blocks = BLOCKS.lock();
    loop {
        let Some(port) = blocks.last_mut().and_then(|block| block.unused.pop()) else {
            blocks.push(PortBlock::reserve());
            continue;
        };
        let hosts = [Ipv4Addr::LOCALHOST, host_of(port)];
        if hosts.into_iter().all(|host| TcpStream::connect((host, port)).is_err()) {
            return port;
        }
    }
}

/// Returns a loopback address with a [reserved port](reserve_port).
///
/// On Linux, each one has its own IP address.
pub fn reserve_address() -> String {
    let port = reserve_port();
    format!("{}:{port}", host_of(port))
}

fn host_of(port: u16) -> Ipv4Addr {
    let [high, low] = port.to_be_bytes();
    if cfg!(target_os = "linux") { Ipv4Addr::new(127, high, low, 2) } else { Ipv4Addr::LOCALHOST }
}
