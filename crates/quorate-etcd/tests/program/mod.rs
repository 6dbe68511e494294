//! Tests of the program, with real processes.

/// Runs scenarios that mostly wait, all at the same time. A scenario is an `async fn()`.
///
/// As separate tests, only a few would run at a time.
macro_rules! run_concurrently {
    ($($short:ident),+; at full effort: $($long:ident),+ $(,)?) => {
        if quorate::internals::is_full_effort() {
            run_concurrently!($($short),+, $($long),+);
        } else {
            run_concurrently!($($short),+);
        }
    };
    ($($(#[$condition:meta])* $scenario:ident),+ $(,)?) => {
        super::harness::run_scenarios(&[
            $($(#[$condition])* (stringify!($scenario), || Box::pin($scenario()))),+
        ])
    };
}

mod authority;
mod availability;
mod backups;
mod certificates;
mod cluster;
mod directories;
mod harness;
mod http;
mod membership;
#[cfg(target_os = "linux")]
mod memory;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod names;
mod openssl;
mod peer_urls;
mod restrictions;
mod shares;
mod single;
mod snapshots;
mod sockets;
mod tls;
mod users;
