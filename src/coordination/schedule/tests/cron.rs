//! Cron patterns. Most cases are faults that other libraries have.

use jiff::Timestamp;
use jiff::tz::TimeZoneDatabase;

use super::*;
use crate::base::schedule::Timetable;

const BERLIN: &str = "Europe/Berlin";

fn time(text: &str) -> u64 {
    text.parse::<Timestamp>().unwrap().as_millisecond().try_into().unwrap()
}

/// Returns the due times of a schedule that was declared, stored and read again.
fn stored_timetable(pattern: &str, zone: &str) -> Timetable {
    let bench = ScheduleBench::new();
    bench.schedules.declare(Schedule::cron("a", pattern, bench.job()).zone(zone)).wait().unwrap();
    let kv = bench.store.get(record_key("a").unwrap()).wait().unwrap().kv.unwrap();
    Timetable::new(&ScheduleRecord::decode(&kv).unwrap().definition.timing).unwrap()
}

/// Checks the first due times after `from`, as local times with the hours of their offset.
#[track_caller]
fn assert_due(pattern: &str, zone: &str, from: &str, expected: &[&str]) {
    let timetable = stored_timetable(pattern, zone);
    let mut cursor = time(from);
    let zone = TimeZoneDatabase::bundled().get(zone).unwrap();
    let due = expected.iter().map(|_| {
        cursor = timetable.next_after(cursor).unwrap();
        let due = Timestamp::from_millisecond(cursor.try_into().unwrap()).unwrap();
        due.to_zoned_datetime(zone.clone()).strftime("%a %m-%d %H:%M%:::z").to_string()
    });
    assert_eq!(due.collect::<Vec<_>>(), expected);
}

/// SCH-8: the serialized form of croner turns Monday into Tuesday, and saffron adds Friday.
#[test]
fn weekdays_keep_their_meaning_in_the_store() {
    let from = "2027-01-01T00:00Z";
    assert_due("0 9 * * MON", "UTC", from, &["Mon 01-04 09:00+00", "Mon 01-11 09:00+00"]);
    let weekend = ["Sat 01-02 09:00+00", "Sun 01-03 09:00+00", "Sat 01-09 09:00+00"];
    for pattern in ["0 9 * * SAT-SUN", "0 9 * * 6-7", "0 9 * * 0,6"] {
        assert_due(pattern, "UTC", from, &weekend);
    }
}

/// SCH-8: croniter reads `5-5` as all hours, and cronexpr misses the last day of December.
#[test]
fn the_fields_have_their_documented_meaning() {
    for (pattern, expected) in [
        ("0 5-5 * * *", ["Wed 12-01 05:00+00", "Thu 12-02 05:00+00"]),
        ("0 0 L * *", ["Fri 12-31 00:00+00", "Mon 01-31 00:00+00"]),
        ("0 0 * * FRI#2", ["Fri 12-10 00:00+00", "Fri 01-14 00:00+00"]),
        ("0 0 2 * MON", ["Thu 12-02 00:00+00", "Mon 12-06 00:00+00"]),
        ("0 0 29 2 *", ["Tue 02-29 00:00+00", "Sun 02-29 00:00+00"]),
        ("30 0 3 * * *", ["Wed 12-01 03:00+00", "Thu 12-02 03:00+00"]),
        ("0/5 * * * *", ["Wed 12-01 00:05+00", "Wed 12-01 00:10+00"]),
        ("0 3/12 * * *", ["Wed 12-01 03:00+00", "Wed 12-01 15:00+00"]),
        ("0 0 2/10 * *", ["Thu 12-02 00:00+00", "Sun 12-12 00:00+00"]),
        ("@daily", ["Thu 12-02 00:00+00", "Fri 12-03 00:00+00"]),
    ] {
        assert_due(pattern, "UTC", "2027-12-01T00:00:00.5Z", &expected);
    }
}

/// SCH-8: by default, croner skips such a list in the gap and doubles it in the repeated hour.
#[test]
fn a_fixed_time_runs_at_the_end_of_a_gap_and_once_in_a_repeated_hour() {
    let spring = ["Sun 03-28 03:00+02", "Sun 03-28 14:30+02", "Mon 03-29 02:30+02"];
    assert_due("30 2,14 * * *", BERLIN, "2027-03-27T23:00Z", &spring);
    let autumn = ["Sun 10-31 02:30+02", "Sun 10-31 14:30+01"];
    assert_due("30 2,14 * * *", BERLIN, "2027-10-30T23:00Z", &autumn);
    assert_due("30 2,14 * * *", BERLIN, "2027-10-31T01:10Z", &autumn[1..]);
    let merged = ["Sun 03-28 03:00+02", "Sun 03-28 03:30+02"];
    assert_due("0,30 2,3 * * *", BERLIN, "2027-03-27T23:00Z", &merged);
}

/// SCH-8: croner 5.1.2 drops this run.
#[test]
fn a_fixed_time_runs_even_if_its_gap_ends_on_the_next_day() {
    let expected = ["Sun 03-28 00:00-01", "Sat 04-03 23:30-01"];
    assert_due("30 23 * * SAT", "America/Nuuk", "2027-03-25T00:00Z", &expected);
}

/// SCH-8: jiff-cron loses the rest of the day on which summer time begins.
#[test]
fn a_wildcard_follows_the_local_time() {
    let spring = ["Sun 03-28 00:00+01", "Sun 03-28 04:00+02", "Sun 03-28 06:00+02"];
    assert_due("0 */2 * * *", BERLIN, "2027-03-27T22:30Z", &spring);
    assert_due("0 0/2 * * *", BERLIN, "2027-03-27T22:30Z", &spring);
    let autumn = ["Sun 10-31 02:30+02", "Sun 10-31 02:30+01", "Sun 10-31 03:30+01"];
    assert_due("30 * * * *", BERLIN, "2027-10-31T00:00Z", &autumn);
}

/// SCH-8: in the repeated hour, the crate cron returns a time in the past.
#[test]
fn the_next_time_is_the_same_from_every_earlier_time() {
    for pattern in ["30 2 * * *", "*/20 * * * *", "15,45 1-3 * * *", "10 */2 * * *"] {
        let timetable = stored_timetable(pattern, BERLIN);
        for start in ["2027-03-27T23:00Z", "2027-10-30T23:00Z"].map(time) {
            let mut next = timetable.next_after(start).unwrap();
            for now in (start..start + 4 * HOUR).step_by(299_500) {
                if now >= next {
                    next = timetable.next_after(next).unwrap();
                }
                assert!(next > now);
                assert_eq!(timetable.next_after(now), Some(next), "{pattern} at {now}");
            }
        }
    }
}

/// SCH-8: summer time has started one job thousands of times in Nomad.
#[test]
fn a_daily_time_runs_once_on_each_day_of_a_year() {
    let start = time("2027-01-01T00:00:01Z");
    let end = time("2028-01-01T00:00:01Z");
    for zone in [BERLIN, "America/New_York", "America/Santiago", "Australia/Lord_Howe"] {
        for pattern in ["0 0 * * *", "45 1 * * *", "15 2 * * *", "30 23 * * *"] {
            assert_eq!(stored_timetable(pattern, zone).count(start, end), 365, "{pattern} {zone}");
        }
    }
}

/// SCH-2, SCH-4, SCH-8
#[test]
fn a_runner_catches_up_after_years_and_the_default_zone_is_utc() {
    let bench = ScheduleBench::new();
    let often = Schedule::cron("a", "* * * * * *", bench.job()).missed_runs(MissedRuns::UpTo(2));
    let mut runner =
        bench.start([often.allow_overlap(), Schedule::cron("b", "0 3 1 1 *", bench.job())]);
    let now = time("2027-06-01T00:00Z");
    bench.run_at(now + 999, &mut runner);
    let new_year = time("2027-01-01T03:00Z");
    let expected = [format!("a@{}", now - 1000), format!("a@{now}"), format!("b@{new_year}")];
    assert_eq!(bench.jobs(), expected);
    assert_eq!((bench.counts("a"), bench.counts("b")), ((2, 10_000), (1, 56)));
}

/// SCH-9
#[test]
fn an_invalid_pattern_or_zone_is_refused() {
    let bench = ScheduleBench::new();
    let cron = |pattern: &str| Schedule::cron("a", pattern, bench.job());
    for (schedule, text) in [
        (cron(""), "is invalid"),
        (cron("61 * * * *"), "is invalid"),
        (cron("0/0 * * * *"), "is invalid"),
        (cron("*/0 * * * *"), "is invalid"),
        (cron("0 0 0 1 1 * 2030"), "is invalid"),
        (cron(&"1,".repeat(300)), "limit 512"),
        (cron("0 0 30 2 *"), "never due"),
        (cron("@daily").zone("Europe/Atlantis"), "is unknown"),
        (cron("@daily").zone("Etc/Unknown"), "is unknown"),
        (bench.hourly("a").zone(BERLIN), "has no zone"),
    ] {
        let error = bench.schedules.declare(schedule).wait().unwrap_err();
        assert!(error.is_invalid() && error.to_string().contains(text), "{error}");
    }
}

/// SCH-9
#[test]
fn a_pattern_that_does_not_mean_what_it_seems_to_is_refused_with_what_to_write() {
    let bench = ScheduleBench::new();
    let declare = |pattern| bench.schedules.declare(Schedule::cron("a", pattern, bench.job()));
    for (pattern, text) in [
        ("* /5 * * * *", r#"write "*/5 * * * *""#),
        ("0 *\t/2 * * *", r#"write "0 */2 * * *""#),
        ("0 9-17 /2 * * *", r#"write "0 9-17/2 * * *""#),
        ("0 /2 * * *", r#"write "0 */2 * * *""#),
        ("0 9, 17 * * *", r#"write "0 9,17 * * *""#),
        ("0, 30 * * * *", r#"write "0,30 * * * *""#),
        ("0 9 ,17 * * *", r#"write "0 9,17 * * *""#),
        ("0 9 - 17 * * MON, WED", r#"write "0 9-17 * * MON,WED""#),
        ("*/ 5 * * * *", r#"write "*/5 * * * *""#),
        ("0 /2 /3 * * *", r#"write "0 */2 */3 * * *""#),
        ("0 9, * * *", "Empty field or list entry"),
        ("*/90 * * * *", "Schedule::every"),
        ("*/90 * * * *", r#"write "0" "#),
        ("*/120 * * * * *", r#"write "0" "#),
        ("0 */36 * * *", r#"write "0" "#),
        ("0 0 */45 * *", r#"write "1" "#),
        ("0 0 1 */18 *", r#"write "1" "#),
        ("0 0 * * */14", r#"write "0" "#),
        ("50/20 * * * *", r#"write "50" "#),
        ("0 3,9-17/10 * * *", r#"write "9" "#),
        ("0 0 * * mon-fri/5", r#"write "1" "#),
    ] {
        let error = declare(pattern).wait().unwrap_err();
        assert!(error.is_invalid() && error.to_string().contains(text), "{pattern}: {error}");
    }
    for pattern in [
        "*/60 * * * *",
        "30/60 */24 * * *",
        "*/45 * * * *",
        "/5 * * * *",
        "0 0 * */12 */7",
        "0 5-5/1 ?/2 jan-jun/5 +MON-FRI/2",
        " 0  3 * * * \n",
    ] {
        assert!(declare(pattern).wait().unwrap(), "{pattern}");
    }
}

/// SCH-9
#[test]
fn a_stored_pattern_that_a_declaration_refuses_still_runs() {
    let bench = ScheduleBench::new();
    for (name, pattern) in [("blank", "* /5 * * * *"), ("step", "*/90 * * * *")] {
        bench.store_timing(name, Timing::Cron { pattern: pattern.into(), zone: "UTC".into() });
    }
    bench.run_at(11 * HOUR, &mut bench.start([]));
    assert_eq!(bench.jobs(), [ids("blank", [11]), ids("step", [11])].concat());
}

/// Returns the days of January 2027 on which a stored pattern is due. The 1st is a Friday.
fn days_in_january(pattern: &str) -> Vec<u64> {
    let timing = Timing::Cron { pattern: pattern.into(), zone: "UTC".into() };
    let timetable = Timetable::new(&timing).unwrap();
    let start = time("2027-01-01T00:00Z");
    let is_due = |day: &u64| {
        timetable.count(start + (day - 1) * 24 * HOUR - 1, start + day * 24 * HOUR - 1) > 0
    };
    (1..=31).filter(is_due).collect()
}

/// SCH-8: stored schedules rely on these rows, so never change one for a release of `croner`.
#[test]
fn a_stored_pattern_keeps_its_days() {
    let all = Vec::from_iter(1..=31);
    let mondays = [4, 11, 18, 25];
    let odd_days_and_mondays = [1, 3, 4, 5, 7, 9, 11, 13, 15, 17, 18, 19, 21, 23, 25, 27, 29, 31];
    let table: [(&str, &[u64]); _] = [
        ("* * MON", &mondays),
        ("? * 1", &mondays),
        ("*,1 * mon", &mondays),
        ("1,* * MON", &all),
        ("*/1 * MON", &all),
        ("1/1 * MON", &all),
        ("1-31 * MON", &all),
        ("*/2 * MON", &odd_days_and_mondays),
        ("/2 * MON", &odd_days_and_mondays),
        ("*/2 * +MON", &[11, 25]),
        ("1-7 * +MON", &[4]),
        ("5 * MON", &[4, 5, 11, 18, 25]),
        ("5 * ?", &[5]),
        ("5 * *,MON", &[5]),
        ("5 * */1", &all),
        ("5 * */7", &[3, 5, 10, 17, 24, 31]),
        ("*/10 * *", &[1, 11, 21, 31]),
        ("2/10 * *", &[2, 12, 22]),
        ("5-20/7,30 * *", &[5, 12, 19, 30]),
        ("L * *", &[31]),
        ("LW * *", &[29]),
        ("L,LW * *", &[29, 31]),
        ("2W,10W,31W * *", &[1, 11, 29]),
        ("* * 0", &[3, 10, 17, 24, 31]),
        ("* * 7", &[3, 10, 17, 24, 31]),
        ("* * SUN-SUN", &[3, 10, 17, 24, 31]),
        ("* * SAT-SUN", &[2, 3, 9, 10, 16, 17, 23, 24, 30, 31]),
        ("* * */4", &[3, 7, 10, 14, 17, 21, 24, 28, 31]),
        ("* * 1-7/6", &[3, 4, 10, 11, 17, 18, 24, 25, 31]),
        ("* * MON/6", &mondays),
        ("* * FRI#2", &[8]),
        ("* * 7#5", &[31]),
        ("* * MON-WED#1", &[4, 5, 6]),
        ("* * 5L", &[29]),
        ("* * FRI#L", &[29]),
        ("* * 5-6L", &[29, 30]),
        ("* * 5/2#L", &[29]),
        ("5 */5 *", &[5]),
        ("5 JAN-MAR/2 *", &[5]),
        ("5 2/11 *", &[]),
    ];
    for (days, expected) in table {
        assert_eq!(days_in_january(&format!("0 9 {days}")), expected, "{days}");
    }

    // An open step ends on Saturday, unless it begins at 7.
    for start in 0..=7_u64 {
        for step in 1..=7 {
            let weekdays = Vec::from_iter((start..=start.max(6)).step_by(step).map(|day| day % 7));
            let expected =
                Vec::from_iter((1..=31).filter(|day| weekdays.contains(&((day + 4) % 7))));
            assert_eq!(days_in_january(&format!("0 9 * * {start}/{step}")), expected);
        }
    }
}

/// SCH-8: stored schedules rely on these rows, so never change one for a release of `croner`.
#[test]
fn a_stored_pattern_keeps_its_times() {
    for (pattern, expected) in [
        ("*/45 * * * *", ["01-01 00:45:00", "01-01 01:00:00"]),
        ("*/90 * * * *", ["01-01 01:00:00", "01-01 02:00:00"]),
        ("/25 1 * * *", ["01-01 01:00:00", "01-01 01:25:00"]),
        ("50/9 * * * *", ["01-01 00:50:00", "01-01 00:59:00"]),
        ("*,5 * * * *", ["01-01 00:01:00", "01-01 00:02:00"]),
        ("* /5 * * * *", ["01-01 00:00:01", "01-01 00:00:02"]),
        ("50/9 0 0 * * *", ["01-01 00:00:50", "01-01 00:00:59"]),
        ("0 20/3 * * *", ["01-01 20:00:00", "01-01 23:00:00"]),
        ("0 0 1 6/6 *", ["06-01 00:00:00", "12-01 00:00:00"]),
        ("0 0 31 * *", ["01-31 00:00:00", "03-31 00:00:00"]),
        ("@hourly", ["01-01 01:00:00", "01-01 02:00:00"]),
        ("@midnight", ["01-02 00:00:00", "01-03 00:00:00"]),
        ("@weekly", ["01-03 00:00:00", "01-10 00:00:00"]),
        ("@monthly", ["02-01 00:00:00", "03-01 00:00:00"]),
        ("@annually", ["01-01 00:00:00", "01-01 00:00:00"]),
    ] {
        let timing = Timing::Cron { pattern: pattern.into(), zone: "UTC".into() };
        let timetable = Timetable::new(&timing).unwrap();
        let first = timetable.next_after(time("2027-01-01T00:00Z")).unwrap();
        let due = [first, timetable.next_after(first).unwrap()].map(|due| {
            let due = Timestamp::from_millisecond(due.try_into().unwrap()).unwrap();
            due.strftime("%m-%d %T").to_string()
        });
        assert_eq!(due, expected, "{pattern}");
    }
}

/// SCH-9
#[test]
fn a_new_pattern_that_cron_programs_read_differently_is_refused_with_what_to_write() {
    let bench = ScheduleBench::new();
    let cron = |pattern: &str| Schedule::cron("a", pattern, bench.job());
    for (pattern, meant) in [
        ("0 9 * * 1/2", "0 9 * * 1-6/2"),
        ("0 0 9 ? * mon/2", "0 0 9 ? * mon-SAT/2"),
        ("0 9 * * 0,3/2#1", "0 9 * * 0,3-6/2#1"),
        ("0 9 1-7 * +1/3", "0 9 1-7 * +1-6/3"),
        ("0 9 * * 7/1", "0 9 * * 7-7/1"),
        ("0 3 */1 * MON", "0 3 * * MON"),
        ("0 3 1 * */1", "0 3 1 * *"),
        ("0 3 */2 * MON", "0 3 */2 * +MON"),
        ("0 0 3 ?/2,4 * MON", "0 0 3 ?/2,4 * +MON"),
        ("0 3 1 * */2", "0 3 1 * +*/2"),
        ("0 3 */2 * */2", "0 3 */2 * +*/2"),
    ] {
        let declared = bench.schedules.declare(cron(pattern)).wait().unwrap_err();
        let run = poll_once(&mut bench.schedules.run([cron(pattern)])).unwrap().unwrap_err();
        for error in [declared, run] {
            let text = format!("write {meant:?}");
            assert!(error.is_invalid() && error.to_string().contains(&text), "{pattern}: {error}");
        }
        assert!(bench.schedules.declare(cron(meant)).wait().unwrap(), "{meant}");
    }
    for pattern in [
        "0 9 * * */2",
        "0 9 ? * */2",
        "0 9 * * 1-7/2",
        "0 9 */2 * *",
        "0 9 */2 * ?",
        "0 9 1/1 * ?",
        "0 9 1-31/2 * MON",
        "0 9 1 */2 MON",
        "*/1 */1 */1 */1 */1",
    ] {
        assert!(bench.schedules.declare(cron(pattern)).wait().unwrap(), "{pattern}");
    }
}

/// SCH-9: a program that declares its schedules at each start keeps running after an upgrade.
#[test]
fn an_ambiguous_pattern_can_be_declared_where_it_is_stored() {
    // The clock begins on a Thursday, so both patterns are first due on Friday.
    for pattern in ["0 3 * * 1/2", "0 3 */1 * MON"] {
        let bench = ScheduleBench::new();
        let cron = |name| Schedule::cron(name, pattern, bench.job());
        bench.store_timing("a", Timing::Cron { pattern: pattern.into(), zone: "UTC".into() });
        let mut runner = bench.start([cron("a").allow_overlap()]);
        bench.run_at(27 * HOUR, &mut runner);
        assert_eq!(bench.jobs(), ids("a", [27]));

        // The runner also restores its pattern after the rollback of another version.
        let mut other = bench.start([bench.hourly("a")]);
        bench.run_at(27 * HOUR, &mut other);
        bench.run_at(27 * HOUR, &mut runner);
        assert!(!bench.info("a").timing.contains(pattern));
        let all = bench.store.range(KeyRange::prefix(ReservedKind::Schedule.prefix()));
        let lease = all.wait().unwrap().kvs.iter().find_map(crate::KeyValue::lease).unwrap();
        bench.store.revoke(lease).wait().unwrap();
        drop(other);
        bench.run_at(27 * HOUR, &mut runner);
        assert!(bench.info("a").timing.contains(pattern));
        drop(runner);

        assert!(bench.schedules.declare(cron("a").zone(BERLIN)).wait().unwrap());
        assert!(!bench.schedules.declare(cron("a").zone(BERLIN)).wait().unwrap());
        assert!(bench.schedules.declare(cron("b")).wait().unwrap_err().is_invalid());
        bench.schedules.declare(bench.hourly("a")).wait().unwrap();
        assert!(bench.schedules.declare(cron("a")).wait().unwrap_err().is_invalid());
    }
}

/// SCH-3
#[test]
fn a_run_that_is_due_under_the_old_and_the_new_pattern_happens() {
    let due = time("2027-01-04T03:00Z");
    for (pattern, zone, is_kept) in [
        ("0 3,15 * * MON-FRI", "UTC", true),
        ("0 3 * * mon-fri", "UTC", true),
        ("0 4 * * MON-FRI", BERLIN, true),
        ("1 3 * * MON-FRI", "UTC", false),
        ("0 3 * * TUE", "UTC", false),
    ] {
        let bench = ScheduleBench::new();
        bench.set_time(due - 60_000);
        drop(bench.start([Schedule::cron("a", "0 3 * * MON-FRI", bench.job())]));
        bench.set_time(due + 60_000);
        let changed = Schedule::cron("a", pattern, bench.job()).zone(zone);
        bench.run_at(due + 60_000, &mut bench.start([changed]));
        assert_eq!(bench.jobs(), Vec::from_iter(is_kept.then(|| format!("a@{due}"))), "{pattern}");
        assert_eq!(bench.counts("a"), (u64::from(is_kept), u64::from(!is_kept)));
    }
}
