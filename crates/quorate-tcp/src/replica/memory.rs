//! Derives the budget for the memory of a node from the limit of its container.
//!
//! Linux shows that limit in the files of the process's control groups: see `cgroups(7)`.

use std::fs;
use std::path::Path;

use quorate::Config;

use crate::logging::log_event;

/// The node takes the limit divided by this number. The rest is for the application, for the
/// memory that the allocator keeps, and for the page cache.
const LIMIT_DIVISOR: u64 = 3;

/// The least [`Config::memory_bytes`].
const MIN_BUDGET_BYTES: u64 = 8 << 20;

/// The limits of a group in version 2, each as a file and the text before the number. Above
/// `memory.high`, the kernel throttles the process.
const VERSION_2_LIMITS: [(&str, &str); 2] = [("memory.max", ""), ("memory.high", "")];

/// The same in version 1. Only `memory.stat` has the limits of groups that a container cannot see.
const VERSION_1_LIMITS: [(&str, &str); 2] =
    [("memory.limit_in_bytes", ""), ("memory.stat", "hierarchical_memory_limit ")];

/// Version 1 of control groups shows a number above this one instead of "max".
const NO_LIMIT: u64 = 1 << 60;

/// Gives a node without a budget a part of its container's limit, if there is one.
///
/// Warns of a budget that the container cannot hold. `root` is the root of the file system.
pub(super) fn with_default_budget(config: Config, root: &Path) -> Config {
    let Some(limit) = memory_limit(root) else { return config };
    let member = config.get_name();
    if let Some(memory_bytes) = config.get_memory_bytes() {
        // The kernel evicts the pages of the program before it kills the process. So such a node
        // can become very slow without ever being restarted.
        if memory_bytes >= limit {
            log_event(|| {
                tracing::warn!(
                    member,
                    limit,
                    memory_bytes,
                    "the budget does not fit the limit of the container"
                );
            });
        }
        return config;
    }
    let memory_bytes = (limit / LIMIT_DIVISOR).max(MIN_BUDGET_BYTES);
    log_event(|| tracing::info!(member, limit, memory_bytes, "chose a budget for the memory"));
    config.memory_bytes(memory_bytes)
}

/// Returns the lowest limit of the control group of this process and of its ancestors.
#[expect(clippy::disallowed_methods, reason = "control groups are not data of the node")]
fn memory_limit(root: &Path) -> Option<u64> {
    let groups = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    let limit_of = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let (mount, limits) = match controllers {
            "" => ("sys/fs/cgroup", VERSION_2_LIMITS),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("sys/fs/cgroup/memory", VERSION_1_LIMITS)
            }
            _ => return None,
        };
        // A container can have its own group at the mount point, although its path is longer. The
        // missing directories are skipped then.
        let read = |dir: &Path, (file, label): (&str, &str)| {
            let text = fs::read_to_string(root.join(mount).join(dir).join(file)).ok()?;
            text.lines().find_map(|line| line.strip_prefix(label)?.parse::<u64>().ok())
        };
        let dirs = Path::new(group.trim_start_matches('/')).ancestors();
        dirs.flat_map(|dir| limits.map(|limit| read(dir, limit))).flatten().min()
    };
    groups.lines().filter_map(limit_of).min().filter(|limit| *limit < NO_LIMIT)
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "the test writes the files of control groups")]
mod tests {
    use super::*;

    /// CFG-46
    #[test]
    fn a_budget_that_reaches_the_limit_causes_a_warning() {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in [("proc/self/cgroup", "0::/"), ("sys/fs/cgroup/memory.max", "67108864")]
        {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        for (mib, warns) in [(63, false), (64, true), (256, true)] {
            let log = tempfile::NamedTempFile::new().unwrap();
            let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish();
            let config = Config::new("a", "a").memory_bytes(mib << 20);
            tracing::subscriber::with_default(subscriber, || {
                with_default_budget(config, root.path())
            });
            let logged = fs::read_to_string(log.path()).unwrap();
            assert_eq!(logged.contains("does not fit the limit"), warns, "{mib} MiB: {logged}");
        }
    }

    /// CFG-46
    #[test]
    fn a_node_takes_a_third_of_the_lowest_limit() {
        let version_1 = "memory/memory.limit_in_bytes";
        let stat = "cache 0\nhierarchical_memory_limit 62914560\nhierarchical_memsw_limit 4096\n";
        let cases: [(&str, &[(&str, &str)], _); 10] = [
            ("0::/", &[("memory.max", "125829120\n")], Some(40)),
            ("0::/a/b", &[("a/b/memory.max", "max\n"), ("a/memory.max", "62914560\n")], Some(20)),
            ("0::/", &[("memory.max", "max\n")], None),
            ("5:cpu:/\n4:memory:/docker/1\n0::/", &[(version_1, "125829120\n")], Some(40)),
            ("4:memory:/", &[(version_1, "9223372036854771712\n")], None),
            ("0::/", &[("memory.max", "125829120\n"), ("memory.high", "62914560\n")], Some(20)),
            ("0::/", &[("memory.max", "125829120\n"), ("memory.high", "max\n")], Some(40)),
            ("0::/a/b", &[("a/b/memory.max", "max\n"), ("a/memory.high", "62914560\n")], Some(20)),
            (
                "4:memory:/pod/1",
                &[(version_1, "125829120\n"), ("memory/memory.stat", stat)],
                Some(20),
            ),
            ("0::/", &[("memory.max", "4096\n")], Some(8)),
        ];
        for (groups, files, mib) in cases {
            let root = tempfile::tempdir().unwrap();
            let files = files.iter().map(|(name, text)| (format!("sys/fs/cgroup/{name}"), *text));
            for (name, text) in files.chain([("proc/self/cgroup".to_owned(), groups)]) {
                let path = root.path().join(name);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, text).unwrap();
            }
            let chosen = with_default_budget(Config::new("a", "a"), root.path());
            chosen.validate().unwrap();
            assert_eq!(chosen.get_memory_bytes().map(|bytes| bytes >> 20), mib, "{groups}");
            let explicit = with_default_budget(chosen.memory_bytes(1 << 30), root.path());
            assert_eq!(explicit.get_memory_bytes(), Some(1 << 30));
        }
    }
}
