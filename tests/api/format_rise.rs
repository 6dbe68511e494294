//! The rise of the format on request. The simulator has the scenarios of the hour before it.

use std::time::Duration;

use quorate::internals::{NEXT_RELEASE, TRIAL_FORMAT, with_formats, with_rise_minute};
use quorate::{Access, Config, ErrorKind, Format, FormatRange, LocalCluster, Result};

use super::administration::admin;
use super::cluster::{ClusterChecks, SOON, TIMEOUT, assert_says, open_with};

const HOUR: Duration = Duration::from_secs(3600);

fn upgrade(cluster: &LocalCluster, member: usize, change: fn(Config) -> Config) -> Result<()> {
    cluster.crash(member).wait()?;
    let config = with_formats(cluster.config(member), NEXT_RELEASE).max_format(u8::MAX);
    cluster.start_with(member, change(config)).wait()?;
    cluster.wait_ready(TIMEOUT).wait()
}

/// Waits until the status of member 0 describes the rise with `expected`.
#[track_caller]
fn await_description(cluster: &LocalCluster, expected: &str) {
    let described = || cluster.at(0).status().format_rise.map(|rise| rise.to_string());
    cluster.wait_until(expected, || described().as_deref() == Some(expected));
}

/// BST-26
#[test]
fn a_caller_raises_the_format_when_all_members_allow_it() -> Result<()> {
    let cluster = open_with(3, |_, config| config.max_format(1));
    assert!(cluster.at(0).raise_format(TRIAL_FORMAT).wait().unwrap_err().is_invalid());
    upgrade(&cluster, 0, |config| config)?;
    upgrade(&cluster, 1, |config| config)?;
    await_description(
        &cluster,
        "to 2 an hour after all members allow it: upgrade m2, or remove max_format",
    );
    cluster.wait_until("the refusal", || {
        let error = cluster.at(0).raise_format(TRIAL_FORMAT).timeout(SOON).wait().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
        error.to_string().ends_with(r#"upgrade "m2", or remove max_format"#)
    });

    upgrade(&cluster, 2, |config| config)?;
    await_description(&cluster, "to 4 in 60 min of serving on m0, m1, m2");
    let reader = admin(&cluster.at(0), Access::all());
    assert_eq!(reader.format_rise()?.unwrap().remaining, Some(HOUR));
    assert_says(&reader.raise_format(TRIAL_FORMAT).unwrap_err(), "may not raise the format to 4");
    assert_eq!(cluster.at(0).status().format, Format::FIRST);

    let node = cluster.at(cluster.roles()[1]);
    for format in [FormatRange::SUPPORTED.newest(), TRIAL_FORMAT] {
        node.raise_format(format).wait()?;
        assert_eq!(node.status().format, format);
    }
    node.raise_format(Format::FIRST).wait()?;
    assert_eq!((node.status().format, node.status().format_rise), (TRIAL_FORMAT, None));
    cluster.assert_equal_hashes();
    Ok(())
}

/// BST-26
#[test]
fn the_announced_minutes_change_no_address_and_no_version() -> Result<()> {
    let cluster = open_with(1, |_, config| config.address("m0").application_version("1.2"));
    upgrade(&cluster, 0, |config| with_rise_minute(config, Duration::from_millis(500)))?;
    let node = cluster.at(0);
    let remaining = || node.status().format_rise.unwrap().remaining;
    cluster.wait_until("the announcement", || remaining().is_some());
    assert!(node.members().compare_and_set_address(node.id(), "m0", "moved").wait()?);
    let before = remaining();
    cluster.wait_until("another minute", || remaining() < before);

    let own = cluster.list().members.remove(0);
    assert_eq!(own.address, "moved");
    assert_eq!(own.version.as_deref(), Some(env!("CARGO_PKG_VERSION")));
    assert_eq!(own.application_version.as_deref(), Some("1.2.0"));
    Ok(())
}
