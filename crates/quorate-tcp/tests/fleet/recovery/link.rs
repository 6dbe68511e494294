//! A proxy that limits the bandwidth toward one member.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// An idle link saves up this much time, which makes up for threads that wake late.
const BURST: Duration = Duration::from_millis(5);

/// All connections to one address. They share the bandwidth in turns, like flows on a real link.
pub(super) struct ShapedLink {
    pub(super) address: String,
    bandwidth: Arc<Mutex<Bandwidth>>,
}

struct Bandwidth {
    bytes_per_second: u64,
    busy_until: Instant,
}

impl ShapedLink {
    /// Starts a link without a limit. Its listener lasts as long as the process.
    pub(super) fn to(target: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let unlimited = Bandwidth { bytes_per_second: u64::MAX, busy_until: Instant::now() };
        let bandwidth = Arc::new(Mutex::new(unlimited));
        let shared = Arc::clone(&bandwidth);
        thread::spawn(move || {
            for near in listener.incoming().map_while(Result::ok) {
                let Ok(far) = TcpStream::connect(&target) else { continue };
                carry(far.try_clone().unwrap(), near.try_clone().unwrap(), Arc::clone(&shared));
                carry(near, far, Arc::clone(&shared));
            }
        });
        Self { address, bandwidth }
    }

    pub(super) fn limit(&self, megabits_per_second: u64) {
        self.bandwidth.lock().bytes_per_second = megabits_per_second * 125_000;
    }
}

impl Bandwidth {
    /// Returns the time until `bytes` further bytes have crossed the link.
    fn reserve(&mut self, bytes: usize) -> Duration {
        let now = Instant::now();
        let duration = Duration::from_nanos(bytes as u64 * 1_000_000_000 / self.bytes_per_second);
        self.busy_until = self.busy_until.max(now - BURST) + duration;
        self.busy_until.saturating_duration_since(now)
    }
}

fn carry(mut from: TcpStream, mut to: TcpStream, bandwidth: Arc<Mutex<Bandwidth>>) {
    thread::spawn(move || -> io::Result<()> {
        to.set_nodelay(true)?;
        let mut buffer = vec![0; 16 << 10];
        while let Ok(bytes @ 1..) = from.read(&mut buffer) {
            let delay = bandwidth.lock().reserve(bytes);
            if !delay.is_zero() {
                thread::park_timeout(delay);
            }
            to.write_all(&buffer[..bytes])?;
        }
        to.shutdown(Shutdown::Both)
    });
}
