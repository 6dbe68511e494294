//! The process of a member. It replies to each line of its input, and stops at the end of it.

use std::time::Duration;

use quorate::internals::{NEXT_RELEASE, TRIAL_FORMAT, with_formats};
use quorate::{Access, Config, FormatRange, Node};
use quorate_tcp::{TcpTransport, Tls};

use super::{TIMEOUT, wait_until};

/// The environment variable that makes the test program a member. It has a setting in each line.
pub(super) const SETTINGS_VARIABLE: &str = "QUORATE_TEST_MEMBER";

/// Separates a reply from the output of the test harness.
pub(super) const REPLY_MARK: &str = "reply: ";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Release {
    Previous,
    Next,
    /// The next release with `max_format`.
    NextHeldBack,
}

impl Release {
    fn parse(text: &str) -> Self {
        let all = [Self::Previous, Self::Next, Self::NextHeldBack];
        all.into_iter().find(|release| format!("{release:?}") == text).unwrap()
    }

    fn configure(self, config: Config) -> Config {
        match self {
            Self::Previous => config,
            Self::Next => with_formats(config, NEXT_RELEASE),
            Self::NextHeldBack => {
                with_formats(config, NEXT_RELEASE).max_format(FormatRange::SUPPORTED.newest().get())
            }
        }
    }

    fn announced_formats(self) -> FormatRange {
        if self == Self::Next { NEXT_RELEASE } else { FormatRange::SUPPORTED }
    }
}

pub(super) fn run(settings: &str) {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let settings: Vec<&str> = settings.lines().collect();
    let [name, release, address, client_address, seeds, members, clients] = settings[..] else {
        panic!("invalid settings of a member: {settings:?}");
    };
    let release = Release::parse(release);
    let config = Config::new(name, "data")
        .address(address)
        .seeds(seeds.split(','))
        .bootstrap_if_all_empty(true)
        .heartbeat_interval(Duration::from_millis(50))
        .request_timeout(TIMEOUT)
        // The new replica must not take the place of a member that is only slow.
        .promotion_delay(TIMEOUT)
        // Different releases compare their states, and read the snapshots of each other.
        .state_check_interval(Duration::from_secs(1))
        .snapshot_count(50)
        .segment_bytes(64 << 10);

    let [certificate, key] = ["pem", "key"].map(|end| format!("{members}/{name}.{end}"));
    let tls = Tls::from_pem_files(format!("{members}/ca.pem"), certificate, key).unwrap();
    let for_clients = tls.for_clients(format!("{clients}/ca.pem")).unwrap();
    let transport = TcpTransport::bind(address, tls).unwrap();
    let node = match Node::open(release.configure(config), transport).wait() {
        Ok(node) => node,
        Err(error) => {
            assert!(error.is_unsupported_format(), "{error}");
            println!("{REPLY_MARK}unsupported");
            return;
        }
    };
    let _listener =
        quorate_tcp::serve_clients(&node, client_address, for_clients, |_| Some(Access::all()))
            .unwrap();
    println!("{REPLY_MARK}open");
    for request in std::io::stdin().lines().map_while(Result::ok) {
        println!("{REPLY_MARK}{}", reply(&node, release, &request));
    }
    node.close(TIMEOUT).wait().unwrap();
}

/// Returns the format, unless the request is for the hash or for the members that the rise awaits.
fn reply(node: &Node, release: Release, request: &str) -> String {
    match request {
        "ready" => node.wait_ready(TIMEOUT).wait().unwrap(),
        "announced" => wait_until(|| {
            let list = node.members().list().wait().ok();
            list.and_then(|list| list.get(node.id())?.formats) == Some(release.announced_formats())
        }),
        "raise" => node.raise_format(TRIAL_FORMAT).wait().unwrap(),
        "raised" => wait_until(|| node.status().format == TRIAL_FORMAT),
        "format" | "hash" | "awaited" => {}
        _ => panic!("unknown request: {request}"),
    }
    // After a linearizable read, the state of the member is current.
    node.store().get("any").wait().unwrap();
    let status = node.status();
    assert!(status.healings == 0 && !status.checks.divergence_alarm, "{status:#?}");
    if request == "hash" {
        let hash = node.store().hash().wait().unwrap();
        return format!("{} at revision {}", hash.hash, hash.revision);
    }
    if request == "awaited" {
        return status.format_rise.unwrap().members.join(" ");
    }
    status.format.to_string()
}
