//! An edit changes stored JSON of which the type knows only a part (HLP-24, HLP-25).

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::atomic::Ordering;

use quorate::Store;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use self::Written::{Silently, Warning};
use super::log_events;
use super::via::Via;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Account {
    balance: u64,
}

const FROZEN: &str = r#"{"balance":10,"frozen":true}"#;
const ELEVEN: Account = Account { balance: 11 };

/// Reads `stored` as a `T`, and changes it through each route. Returns the stored text.
fn edit<T>(store: &Store, stored: &str, change: impl Fn(&mut T)) -> String
where
    T: Serialize + DeserializeOwned,
{
    let records = store.typed::<T>();
    let keys = ["update", "write_back", "transact"];
    for key in keys {
        store.put(key, stored).wait().unwrap();
    }
    records.update("update", &change).wait().unwrap();

    let mut record = records.get("write_back").wait().unwrap().unwrap();
    change(&mut record.value);
    records.write_back(&record).wait().unwrap();

    let transact = store.transact(async |tx| {
        let mut value = records.within(tx).get("transact").await?.unwrap();
        change(&mut value);
        records.within(tx).put("transact", value)
    });
    transact.wait().unwrap();

    let [first, others @ ..] = keys.map(|key| text(store, key));
    assert!(others.iter().all(|other| *other == first), "{first:.300} and {:.300}", others[0]);
    first
}

fn text(store: &Store, key: &str) -> String {
    store.get(key).wait().unwrap().kv.unwrap().value_str().unwrap().to_owned()
}

/// The text that an edit stores, and whether the edit warns of dropped parts.
#[derive(Debug, PartialEq)]
enum Written<'a> {
    Silently(&'a str),
    Warning(&'a str),
}

/// Checks cases of the form `type: stored, change => written`.
macro_rules! check_cases {
    ($($type:ty: $stored:expr, $change:expr => $expected:expr;)+) => {
        log_events::record();
        let (_cluster, store) = Via::Node.open_single();
        $(
            // The scope identifies the warnings of the case.
            let scope = format!("edit-{:x}/", fastrand::u64(..));
            let text = edit::<$type>(&store.scoped(&scope), $stored, $change);
            let is_silent = log_events::warnings_with(&scope).is_empty();
            let written = if is_silent { Silently(&text) } else { Warning(&text) };
            assert_eq!(written, $expected, "{} after {}", $stored, stringify!($change));
        )+
    };
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Customer {
    #[serde(alias = "name", skip_serializing_if = "String::is_empty")]
    title: String,
    #[serde(alias = "main", skip_serializing_if = "Option::is_none")]
    account: Option<Account>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    others: BTreeMap<String, Account>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    history: Vec<Account>,
    #[serde(skip_serializing_if = "Limits::is_empty")]
    limits: Limits,
    #[serde(skip_serializing, rename = "legacy")]
    _legacy: IgnoredAny,
}

#[derive(Default, Serialize, Deserialize)]
struct Limits {
    daily: Option<u32>,
}

impl Limits {
    fn is_empty(&self) -> bool {
        self.daily.is_none()
    }
}

#[test]
fn structs_keep_what_they_do_not_know_and_lose_what_they_remove() {
    check_cases! {
        Account:
            r#" { "z" : 1e400, "balance": 1, "a\n": [340282366920938463463374607431768211456] }"#,
            |a| a.balance = 2 =>
            Silently(r#"{"balance":2,"z":1e400,"a\n":[340282366920938463463374607431768211456]}"#);
        Customer: r#"{"x":null}"#, |_| () => Silently(r#"{"x":null}"#);
        Customer: r#"{"account":{"balance":1,"x":1},"y":2}"#, |c| c.account = Some(ELEVEN) =>
            Silently(r#"{"account":{"balance":11,"x":1},"y":2}"#);
        Customer: r#"{"account":{"balance":1,"x":1},"y":2}"#, |c| c.account = None =>
            Silently(r#"{"y":2}"#);
        Option<Account>: FROZEN, |a| *a = None => Silently("null");
        Customer: r#"{"account":null,"title":"","y":2}"#, |_| () =>
            Silently(r#"{"account":null,"title":"","y":2}"#);
        Customer: r#"{"title":"","y":2}"#, |c| c.title = "a".into() =>
            Silently(r#"{"title":"a","y":2}"#);
        Customer: r#"{"others":{"a":{"balance":1,"x":1},"b":{"balance":2,"x":2}}}"#,
            |c| {
                c.others.remove("a");
                c.others.insert("c".into(), ELEVEN);
            } => Silently(r#"{"others":{"b":{"balance":2,"x":2},"c":{"balance":11}}}"#);
        Customer: r#"{"name":"a","y":2}"#, |c| c.title = "b".into() =>
            Silently(r#"{"title":"b","y":2}"#);
        Customer: r#"{"name":"a","y":2}"#, |c| c.title.clear() => Silently(r#"{"y":2}"#);
        Customer: r#"{"main":{"balance":1,"x":1}}"#, |_| () =>
            Silently(r#"{"account":{"balance":1,"x":1}}"#);
        Customer: r#"{"legacy":{"a":1},"y":2}"#, |_| () => Silently(r#"{"legacy":{"a":1},"y":2}"#);
        Customer: r#"{"limits":{"weekly":7}}"#, |_| () => Silently(r#"{"limits":{"weekly":7}}"#);
        Customer: r#"{"limits":{"weekly":7}}"#, |c| c.limits.daily = Some(1) =>
            Silently(r#"{"limits":{"daily":1,"weekly":7}}"#);
    }
}

#[test]
fn a_missing_field_is_written_unless_it_stays_null() {
    #[derive(Serialize, Deserialize)]
    struct Policy {
        #[serde(default)]
        days: u32,
        owner: Option<u32>,
        #[serde(default = "five")]
        tries: Option<u32>,
    }

    #[expect(clippy::unnecessary_wraps, reason = "it is the default of an `Option`")]
    fn five() -> Option<u32> {
        Some(5)
    }

    check_cases! {
        Policy: r#"{"x":1}"#, |_| () => Silently(r#"{"days":0,"tries":5,"x":1}"#);
        Policy: "{}", |p| p.tries = None => Silently(r#"{"days":0,"tries":null}"#);
        Policy: r#"{"owner":1}"#, |p| p.owner = None =>
            Silently(r#"{"days":0,"owner":null,"tries":5}"#);
        Vec<Policy>: r#"[{"tries":1,"x":1},{"days":2,"tries":1}]"#, |list| list[0].days = 0 =>
            Silently(r#"[{"days":0,"tries":1,"x":1},{"days":2,"tries":1}]"#);
        BTreeMap<u8, Option<u8>>: r#"{ "1": 1 }"#, |map| map.extend([(2, None)]) =>
            Silently(r#"{"1":1,"2":null}"#);
    }
}

#[test]
fn unchanged_elements_keep_their_text_and_changed_elements_are_edited() {
    const LIST: &str = r#"[{"balance":1, "x":1},{"balance":2, "x":2},{"balance":3}]"#;
    const SETS: &str = r#"[[[1,2,3,4,5,6,7,8],{"balance":1,"x":1}]]"#;
    check_cases! {
        Vec<Account>: LIST, |_| () => Silently(LIST);
        Vec<Account>: LIST, |list| list.reverse() =>
            Silently(r#"[{"balance":3},{"balance":2, "x":2},{"balance":1, "x":1}]"#);
        Vec<Account>: LIST, |list| list[1].balance = 3 =>
            Silently(r#"[{"balance":1, "x":1},{"balance":3,"x":2},{"balance":3}]"#);
        Vec<Account>: LIST, |list| list.iter_mut().for_each(|account| account.balance *= 10) =>
            Silently(r#"[{"balance":10,"x":1},{"balance":20,"x":2},{"balance":30}]"#);
        Vec<Account>: LIST, |list| list.retain(|account| account.balance != 1) =>
            Silently(r#"[{"balance":2, "x":2},{"balance":3}]"#);
        Vec<Account>: LIST, |list| {
            list[1].balance = 4;
            list.insert(0, ELEVEN);
        } => Silently(r#"[{"balance":11},{"balance":1, "x":1},{"balance":4,"x":2},{"balance":3}]"#);
        Vec<Account>: LIST, Vec::clear => Silently("[]");
        Customer: r#"{"history":[{"balance":1,"x":1}]}"#, |c| c.history.clear() => Silently("{}");
        Vec<(HashSet<u8>, Account)>: SETS, |_| () => Silently(SETS);
        Vec<(HashSet<u8>, Account)>: SETS, |list| list[0].0.clear() =>
            Silently(r#"[[[],{"balance":1,"x":1}]]"#);
        Vec<(Vec<u8>, Account)>: SETS, |list| list[0].0.reverse() =>
            Silently(r#"[[[8,7,6,5,4,3,2,1],{"balance":1,"x":1}]]"#);
        Vec<Customer>: r#"[{"name":"a","y":2}]"#, |list| list[0].title = "b".into() =>
            Silently(r#"[{"title":"b","y":2}]"#);
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
struct Point {
    id: u32,
    n: u32,
}

#[test]
fn an_element_never_receives_the_unknown_fields_of_another() {
    const LIST: &str = r#"[{"id":1,"n":0,"x":1},{"id":2,"n":0,"x":2}]"#;
    const TWINS: &str = r#"[{"id":1,"n":0,"x":1},{"id":1,"n":0,"x":2}]"#;
    const NEW: Point = Point { id: 3, n: 0 };
    check_cases! {
        Vec<Point>: LIST, |list| *list = vec![list[1], NEW] =>
            Warning(r#"[{"id":2,"n":0,"x":2},{"id":3,"n":0}]"#);
        Vec<Point>: LIST, |list| *list = vec![Point { n: 5, ..list[1] }] =>
            Silently(r#"[{"id":2,"n":5,"x":2}]"#);
        Vec<Point>: LIST, |list| *list = vec![list[0], Point { n: 5, ..list[1] }, NEW] =>
            Silently(r#"[{"id":1,"n":0,"x":1},{"id":2,"n":5,"x":2},{"id":3,"n":0}]"#);
        Vec<Point>: LIST, |list| *list = vec![list[0], NEW, Point { n: 5, ..list[1] }] =>
            Silently(r#"[{"id":1,"n":0,"x":1},{"id":3,"n":0},{"id":2,"n":5,"x":2}]"#);
        Vec<Point>: LIST, |list| *list = vec![Point { id: 2, n: 5 }, Point { id: 1, n: 5 }] =>
            Silently(r#"[{"id":2,"n":5,"x":2},{"id":1,"n":5,"x":1}]"#);
        Vec<Point>: LIST, |list| *list = vec![NEW] => Warning(r#"[{"id":3,"n":0}]"#);
        Vec<Point>: TWINS, |list| list[0].n = 5 =>
            Silently(r#"[{"id":1,"n":5,"x":1},{"id":1,"n":0,"x":2}]"#);
        Vec<Point>: TWINS, |list| list.truncate(1) => Warning(r#"[{"id":1,"n":0}]"#);
        Vec<Point>: r#"[{"id":1,"n":0,"x":1},{"id":1,"n":0,"x":1}]"#, |list| list.truncate(1) =>
            Silently(r#"[{"id":1,"n":0,"x":1}]"#);
        BTreeSet<Point>: r#"[{"id":2,"n":0,"x":2},{"id":1,"n":0,"x":1}]"#,
            |set| set.retain(|point| point.id == 2) => Silently(r#"[{"id":2,"n":0,"x":2}]"#);
    }
}

#[test]
fn only_the_first_distinct_field_identifies_a_changed_element() {
    const RANKED: &str = r#"[{"id":1,"n":1,"x":1},{"id":2,"n":2,"x":2}]"#;
    let point = |id, n| Point { id, n };
    check_cases! {
        Vec<Point>: RANKED, |list| list.iter_mut().for_each(|point| point.n += 1) =>
            Silently(r#"[{"id":1,"n":2,"x":1},{"id":2,"n":3,"x":2}]"#);
        Vec<Point>: RANKED, |list| *list = vec![point(2, 1), point(1, 2)] =>
            Warning(r#"[{"id":2,"n":1},{"id":1,"n":2}]"#);
        Vec<Point>: RANKED, |list| *list = vec![point(2, 1), point(3, 2)] =>
            Warning(r#"[{"id":2,"n":1},{"id":3,"n":2}]"#);
        Vec<Point>: RANKED, |list| list[1] = point(3, 3) =>
            Warning(r#"[{"id":1,"n":1,"x":1},{"id":3,"n":3}]"#);
        Vec<Point>: RANKED, |list| list[1].id = 3 =>
            Silently(r#"[{"id":1,"n":1,"x":1},{"id":3,"n":2,"x":2}]"#);
        Vec<Point>: RANKED, |list| *list = vec![point(1, 2)] => Warning(r#"[{"id":1,"n":2}]"#);
        Vec<Point>: RANKED, |list| *list = vec![point(3, 1)] => Warning(r#"[{"id":3,"n":1}]"#);
        Vec<Point>: r#"[{"id":1,"n":0,"x":1}]"#, |list| *list = vec![point(1, 1), point(2, 0)] =>
            Silently(r#"[{"id":1,"n":1,"x":1},{"id":2,"n":0}]"#);
        Vec<Point>: r#"[{"id":1,"n":0,"x":1},{"id":2,"n":0,"x":2},{"id":3,"n":0,"x":3}]"#,
            |list| *list = vec![point(2, 1)] => Silently(r#"[{"id":2,"n":1,"x":2}]"#);
    }
}

#[test]
fn moved_elements_that_look_alike_keep_their_own_parts() {
    check_cases! {
        Vec<Pair<Vec<u8>, ()>>: r#"[{"a":[1,2],"b":null,"x":1},{"a":[2,1],"b":null,"x":2}]"#,
            |list| list.reverse() =>
            Silently(r#"[{"a":[2,1],"b":null,"x":2},{"a":[1,2],"b":null,"x":1}]"#);
        Vec<State>: r#"["Running","Paused","Stopped"]"#, |list| list.rotate_left(1) =>
            Silently(r#"["Paused","Stopped","Running"]"#);
    }
}

/// Each decoding gives a `HashSet` another order, so the cases are repeated.
#[test]
fn an_edit_of_a_set_does_not_depend_on_its_order() {
    #[derive(PartialEq, Eq, Hash, Serialize, Deserialize)]
    struct Defaulted {
        id: u32,
        #[serde(default)]
        n: u32,
    }

    fn check<T: Serialize + DeserializeOwned>(
        store: &Store,
        stored: &str,
        change: impl Fn(&mut T),
        expected: &[&str],
    ) {
        for _ in 0..20 {
            store.put("k", stored).wait().unwrap();
            store.typed::<T>().update("k", &change).wait().unwrap();
            let written: Vec<serde_json::Value> = serde_json::from_str(&text(store, "k")).unwrap();
            let mut written = Vec::from_iter(written.iter().map(ToString::to_string));
            written.sort();
            assert_eq!(written, expected);
        }
    }

    const POINTS: &str = r#"[{"id":1,"n":0,"x":1},{"id":3,"n":0,"x":3}]"#;
    const OTHER: &str = r#"{"id":3,"n":0,"x":3}"#;
    let (_cluster, store) = Via::Node.open_single();
    for (new, expected) in
        [(Point { id: 2, n: 0 }, r#"{"id":2,"n":0}"#), (Point { id: 1, n: 5 }, r#"{"id":1,"n":5}"#)]
    {
        let old = Point { id: 1, n: 0 };
        let hashed = |set: &mut HashSet<Point>| assert!(set.remove(&old) && set.insert(new));
        check(&store, POINTS, hashed, &[expected, OTHER]);
        let sorted = |set: &mut BTreeSet<Point>| assert!(set.remove(&old) && set.insert(new));
        check(&store, POINTS, sorted, &[expected, OTHER]);
    }

    let reroute = |set: &mut HashSet<Vec<u8>>| {
        assert!(set.remove(&vec![3, 2, 1]) && set.insert(vec![2, 1, 3]));
    };
    check(&store, "[[1,2,3],[3,2,1]]", reroute, &["[1,2,3]", "[2,1,3]"]);

    let filled = [r#"{"id":1,"n":0}"#, r#"{"id":2,"n":0}"#, r#"{"id":3,"n":7}"#];
    let stored = r#"[{"id":1},{"id":2},{"id":3,"n":7}]"#;
    check(&store, stored, |_: &mut HashSet<Defaulted>| (), &filled);
}

#[test]
fn the_elements_that_a_type_skips_stay() {
    #[derive(Clone, Serialize, Deserialize)]
    #[serde(from = "Vec<serde_json::Value>")]
    struct Numbers(Vec<u64>);

    impl From<Vec<serde_json::Value>> for Numbers {
        fn from(values: Vec<serde_json::Value>) -> Self {
            Self(values.iter().filter_map(serde_json::Value::as_u64).collect())
        }
    }

    check_cases! {
        Numbers: r#"["x"]"#, |_| () => Silently(r#"["x"]"#);
        Numbers: r#"["x",1]"#, |numbers| numbers.0.push(2) => Silently(r#"[1,2,"x"]"#);
    }
}

#[test]
fn the_elements_of_a_large_hash_set_keep_their_own_unknown_fields() {
    let point = |at: u32| serde_json::json!({"id": at / 50, "n": at % 50, "x": at});
    let stored = serde_json::Value::from_iter((0..2500).map(point)).to_string();
    let (_cluster, store) = Via::Node.open_single();
    assert!(edit::<HashSet<Point>>(&store, &stored, |_| ()) == stored);

    let sets = store.typed::<HashSet<Point>>();
    sets.update("update", |set| set.retain(|point| point.id > 0)).wait().unwrap();
    let mut points: Vec<serde_json::Value> = serde_json::from_str(&text(&store, "update")).unwrap();
    points.sort_by_key(|point| point["x"].as_u64());
    assert!(points.into_iter().eq((50..2500).map(point)));
}

#[test]
fn an_unknown_part_that_prevents_the_new_value_goes_alone_and_unquoted() {
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "t")]
    enum Door {
        Open {},
        Locked(Lock),
    }

    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    #[expect(clippy::empty_structs_with_brackets, reason = "a unit struct has no fields to deny")]
    struct Lock {}

    log_events::record();
    let (_cluster, store) = Via::Node.open_single();
    let stored = r#"{"a":{"t":"Open","pin":"4711"},"b":{"t":"Open","pin":"0815"},"y":2}"#;
    let written = edit::<Pair<Door, Door>>(&store.scoped("doors/"), stored, |doors| {
        doors.a = Door::Locked(Lock {});
    });
    assert_eq!(written, r#"{"a":{"t":"Locked"},"b":{"t":"Open","pin":"0815"},"y":2}"#);
    let warnings = log_events::warnings_with("doors/update");
    assert_eq!(warnings.len(), 1);
    assert!(!warnings[0].contains("pin") && !warnings[0].contains("4711"), "{warnings:?}");
}

#[test]
fn an_unknown_field_can_be_deep_or_invalid() {
    let deep = format!("{}{}", "[".repeat(100_000), "]".repeat(100_000));
    let list = |balance| format!(r#"[{{"balance":{balance},"x":{deep}}}]"#);
    let (_cluster, store) = Via::Node.open_single();
    assert!(edit::<Vec<Account>>(&store, &list(1), |list| list[0] = ELEVEN) == list(11));

    store.put("k", &b"{\"balance\":1,\"x\":\"\xff\",\"y\":2}"[..]).wait().unwrap();
    store.typed::<Account>().update("k", |account| *account = ELEVEN).wait().unwrap();
    assert_eq!(text(&store, "k"), "{\"balance\":11,\"x\":\"\u{fffd}\",\"y\":2}");
}

#[derive(Serialize, Deserialize)]
struct Flat<T> {
    id: u32,
    #[serde(flatten)]
    rest: T,
}

macro_rules! define_states {
    ($($(#[$attribute:meta])* $name:ident)+) => {$(
        #[derive(Serialize, Deserialize)]
        $(#[$attribute])*
        enum $name {
            Open { since: u32 },
            Closed { since: u32 },
        }
    )+};
}

define_states! {
    External
    #[serde(tag = "type")] Internal
    #[serde(tag = "t", content = "c")] Adjacent
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Card { number: u32 },
    Cash { coins: u32 },
}

#[derive(Serialize, Deserialize)]
enum Status {
    Open,
    Closed,
}

/// Its JSON looks like an enum with a tag.
#[derive(Serialize, Deserialize)]
struct Plain {
    t: Status,
    c: Account,
}

#[test]
fn flattened_structs_and_enums_keep_their_unknown_fields() {
    const EXTERNAL: &str = r#"{"Open":{"since":1,"x":1}}"#;
    const INTERNAL: &str = r#"{"type":"Open","since":1,"x":1}"#;
    const ADJACENT: &str = r#"{"t":"Open","c":{"since":1,"x":1}}"#;
    const FLAT: &str = r#"{"id":1,"type":"Open","since":1,"x":1}"#;
    check_cases! {
        Flat<Account>: r#"{"id":1,"balance":1,"x":1}"#, |f| f.rest = ELEVEN =>
            Silently(r#"{"id":1,"balance":11,"x":1}"#);
        Flat<Customer>: r#"{"id":1,"name":"a","main":{"balance":1,"y":2},"x":1}"#, |_| () =>
            Silently(r#"{"id":1,"title":"a","account":{"balance":1,"y":2},"x":1}"#);
        Flat<BTreeMap<String, u32>>: r#"{"a":1,"id":1}"#, |f| f.rest.clear() =>
            Silently(r#"{"id":1}"#);

        External: EXTERNAL, |e| *e = External::Open { since: 2 } =>
            Silently(r#"{"Open":{"since":2,"x":1}}"#);
        External: EXTERNAL, |e| *e = External::Closed { since: 1 } =>
            Silently(r#"{"Closed":{"since":1}}"#);
        Internal: INTERNAL, |e| *e = Internal::Open { since: 2 } =>
            Silently(r#"{"type":"Open","since":2,"x":1}"#);
        Internal: INTERNAL, |e| *e = Internal::Closed { since: 1 } =>
            Silently(r#"{"type":"Closed","since":1,"x":1}"#);
        Adjacent: ADJACENT, |e| *e = Adjacent::Open { since: 2 } =>
            Silently(r#"{"t":"Open","c":{"since":2,"x":1}}"#);
        Adjacent: ADJACENT, |e| *e = Adjacent::Closed { since: 1 } =>
            Silently(r#"{"t":"Closed","c":{"since":1,"x":1}}"#);
        Untagged: r#"{"number":1,"x":1}"#, |e| *e = Untagged::Card { number: 2 } =>
            Silently(r#"{"number":2,"x":1}"#);
        Untagged: r#"{"number":1,"x":1}"#, |e| *e = Untagged::Cash { coins: 1 } =>
            Silently(r#"{"coins":1,"x":1}"#);
        Flat<Internal>: FLAT, |f| f.id = 2 => Silently(r#"{"id":2,"type":"Open","since":1,"x":1}"#);
        Flat<Internal>: FLAT, |f| f.rest = Internal::Closed { since: 1 } =>
            Silently(r#"{"id":1,"type":"Closed","since":1,"x":1}"#);

        BTreeMap<u8, Internal>:
            r#"{"1":{"type":"Open","since":1},"2":{"type":"Open","since":1,"x":1}}"#,
            |map| map.extend([(1, Internal::Closed { since: 1 })]) =>
            Silently(r#"{"1":{"type":"Closed","since":1},"2":{"type":"Open","since":1,"x":1}}"#);
        Plain: r#"{"t":"Open","c":{"balance":1,"x":1},"y":2}"#, |p| p.t = Status::Closed =>
            Silently(r#"{"t":"Closed","c":{"balance":1,"x":1},"y":2}"#);
    }
}

#[test]
fn a_type_that_encodes_differently_each_time_keeps_unknown_fields() {
    #[derive(Serialize, Deserialize)]
    struct Unstable {
        tags: HashSet<u32>,
        #[serde(default = "next_id")]
        id: u64,
    }

    fn next_id() -> u64 {
        static NEXT: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
        NEXT.fetch_add(1, Ordering::Relaxed)
    }

    #[derive(Serialize, Deserialize)]
    struct NeverEqual {
        #[serde(skip_deserializing, default = "next_id")]
        seen: u64,
        totals: BTreeMap<State, u32>,
    }

    let (_cluster, store) = Via::Node.open_single();
    store.put("k", r#"{"seen":0,"totals":{"Paused":1},"x":1}"#).wait().unwrap();
    store.typed::<NeverEqual>().update("k", |value| value.totals.clear()).wait().unwrap();
    assert_eq!(text(&store, "k"), r#"{"seen":0,"totals":{},"x":1}"#);

    store.delete("k").wait().unwrap();
    store.put("k", r#"{"tags":[1,2,3,4,5,6,7,8],"x":1}"#).wait().unwrap();
    for _ in 0..2 {
        let id = store.typed::<Unstable>().update("k", |_| ()).wait().unwrap().value.unwrap().id;
        assert_eq!(text(&store, "k"), format!(r#"{{"tags":[1,2,3,4,5,6,7,8],"id":{id},"x":1}}"#));
    }
    assert_eq!(store.get("k").wait().unwrap().kv.unwrap().version(), 2);
}

#[test]
fn a_large_map_with_renamed_and_unknown_fields_is_edited() {
    let map = |field: &str| {
        let entries = (1000..3000).map(|key| format!(r#""{key}":{{"{field}":"a","x":{key}}}"#));
        format!("{{{}}}", entries.collect::<Vec<_>>().join(","))
    };
    let (_cluster, store) = Via::Node.open_single();
    let written = edit::<BTreeMap<u32, Customer>>(&store, &map("name"), |_| ());
    assert!(written == map("title"));
}

#[derive(Serialize, Deserialize)]
struct Pair<A, B> {
    a: A,
    b: B,
}

#[test]
fn a_name_that_is_known_in_one_place_is_kept_in_another() {
    type Map = BTreeMap<u32, Pair<Customer, Account>>;

    let map = |field: &str| {
        let entry =
            |key| format!(r#""{key}":{{"a":{{"{field}":"a"}},"b":{{"balance":1,"name":2}}}}"#);
        format!("{{{}}}", Vec::from_iter((1000..2000).map(entry)).join(","))
    };
    let maps = |field| format!(r#"{{"a":{0},"b":{0}}}"#, map(field));
    let (_cluster, store) = Via::Node.open_single();
    let written = edit::<Pair<Map, Map>>(&store, &maps("name"), |_| ());
    assert!(written == maps("title"));
}

#[derive(Serialize, Deserialize)]
struct Renamed {
    #[serde(alias = "name")]
    label: String,
    #[serde(alias = "legacy")]
    primary: Account,
}

#[test]
fn each_of_several_renamed_fields_keeps_its_unknown_fields() {
    check_cases! {
        Renamed: r#"{"name":"a", "legacy" : {"balance":1,"x":1}}"#, |_| () =>
            Silently(r#"{"label":"a","primary":{"balance":1,"x":1}}"#);
    }
}

#[test]
fn a_name_that_is_discarded_in_one_place_is_renamed_in_another() {
    check_cases! {
        Pair<Customer, Renamed>:
            r#"{"a":{"legacy":{"x":1}},"b":{"label":"a","legacy":{"balance":1,"x":1}}}"#, |_| () =>
            Silently(r#"{"a":{"legacy":{"x":1}},"b":{"label":"a","primary":{"balance":1,"x":1}}}"#);
    }
}

#[test]
fn a_type_that_hides_its_errors_keeps_the_fields_in_a_renamed_one() {
    check_cases! {
        Flat<Option<Renamed>>: r#"{"id":1,"label":"a","legacy":{"balance":1,"x":1}}"#, |_| () =>
            Silently(r#"{"id":1,"label":"a","primary":{"balance":1,"x":1}}"#);
    }
}

#[test]
fn a_field_that_the_type_stops_writing_goes_with_its_contents() {
    const LIMITS: &str = r#"{"limits":{"daily":1,"weekly":7}}"#;
    check_cases! {
        Customer: LIMITS, |c| c.limits.daily = None => Silently("{}");
        Customer: r#"{"others":{"a":{"balance":1,"x":1}}}"#, |c| c.others.clear() => Silently("{}");
        BTreeMap<String, Limits>: LIMITS, BTreeMap::clear => Silently("{}");
        Flat<Option<Renamed>>: r#"{"id":1,"label":"a","primary":{"balance":1,"x":1}}"#,
            |f| f.rest = None => Silently(r#"{"id":1}"#);
    }
}

#[test]
fn every_entry_of_a_large_map_can_change() {
    let map = |status: &str| {
        let entry = |key| format!(r#""{key}":{{"t":"{status}","c":{{"balance":1,"x":1}}}}"#);
        format!("{{{}}}", Vec::from_iter((1000..4000).map(entry)).join(","))
    };
    let (_cluster, store) = Via::Node.open_single();
    let written = edit::<BTreeMap<u32, Plain>>(&store, &map("Open"), |map| {
        map.values_mut().for_each(|plain| plain.t = Status::Closed);
    });
    assert!(written == map("Closed"));
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum State {
    #[serde(alias = "Started")]
    Running,
    #[serde(other)]
    Unknown,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "t")]
enum Event {
    Set {
        state: State,
    },
    Reset {
        state: State,
    },
    #[serde(other)]
    Unknown,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "t", content = "c")]
enum Command {
    Add(u32),
    #[serde(other)]
    Unknown,
}

#[derive(Serialize, Deserialize)]
struct Counted<T> {
    n: u32,
    #[serde(alias = "old")]
    e: T,
}

#[test]
fn an_unknown_variant_without_a_tag_stays_until_the_caller_sets_another() {
    const PAUSED: &str = r#"{"n":1,"e":"Paused"}"#;
    check_cases! {
        Counted<State>: PAUSED, |c| c.n = 2 => Silently(r#"{"n":2,"e":"Paused"}"#);
        Counted<State>: PAUSED, |c| c.e = State::Running => Silently(r#"{"n":1,"e":"Running"}"#);
        Counted<Option<State>>: PAUSED, |c| c.e = None => Silently(r#"{"n":1,"e":null}"#);
        Counted<State>: r#"{"n":1,"old":"Paused"}"#, |_| () => Silently(PAUSED);
        Counted<State>: r#"{"n":1,"e":{"Paused":null}}"#, |c| c.n = 2 =>
            Silently(r#"{"n":2,"e":{"Paused":null}}"#);
        Counted<State>: r#"{"n":1,"e":"Started","u":1}"#, |c| c.n = 2 =>
            Silently(r#"{"n":2,"e":"Started","u":1}"#);
        Flat<Counted<State>>: r#"{"id":1,"n":1,"e":"Paused"}"#, |f| f.id = 2 =>
            Silently(r#"{"id":2,"n":1,"e":"Paused"}"#);
        State: r#""Paused""#, |_| () => Silently(r#""Paused""#);
        State: r#""Paused""#, |s| *s = State::Running => Silently(r#""Running""#);
    }
}

#[test]
fn an_unknown_tag_stays_until_the_caller_sets_another() {
    const NEW: &str = r#"{"t":"New"}"#;
    const FIELDS: &str = r#"{"t":"New","state":7,"u":1}"#;
    const NESTED: &str = r#"{"t":"Set","state":"Paused"}"#;
    check_cases! {
        Counted<Event>: r#"{"n":1,"e":{"t":"New","u":1}}"#, |c| c.n = 2 =>
            Silently(r#"{"n":2,"e":{"t":"New","u":1}}"#);
        Counted<Event>: r#"{"n":1,"e":{"t":"New"}}"#, |c| c.n = 2 =>
            Silently(r#"{"n":2,"e":{"t":"New"}}"#);
        Flat<Event>: r#"{"id":1,"t":"New","u":1}"#, |f| f.id = 2 =>
            Silently(r#"{"id":2,"t":"New","u":1}"#);
        Event: FIELDS, |_| () => Silently(FIELDS);
        Event: FIELDS, |e| *e = Event::Set { state: State::Running } =>
            Silently(r#"{"t":"Set","state":"Running","u":1}"#);
        Event: NEW, |e| *e = Event::Set { state: State::Running } =>
            Silently(r#"{"t":"Set","state":"Running"}"#);
        Event: NESTED, |_| () => Silently(NESTED);
        Event: NESTED, |e| *e = Event::Reset { state: State::Unknown } =>
            Silently(r#"{"t":"Reset","state":"Paused"}"#);
    }
}

#[test]
fn an_unknown_adjacent_tag_stays_until_the_caller_sets_another() {
    check_cases! {
        Counted<Command>: r#"{"n":1,"e":{"t":"New"}}"#, |c| c.n = 2 =>
            Silently(r#"{"n":2,"e":{"t":"New"}}"#);
        Command: r#"{"t":"New"}"#, |c| *c = Command::Add(1) => Silently(r#"{"t":"Add","c":1}"#);
    }
}

#[test]
fn an_array_keeps_its_unknown_variants() {
    const STATES: &str = r#"{"n":1,"e":["Paused","Running","Stopped"]}"#;
    const EVENTS: &str = r#"[{"t":"New"},{"t":"Newer","u":1}]"#;
    check_cases! {
        Counted<Vec<State>>: STATES, |_| () => Silently(STATES);
        Counted<BTreeSet<State>>: STATES, |c| c.n = 1 => Silently(STATES);
        Counted<Vec<State>>: STATES, |c| c.e.push(State::Running) =>
            Silently(r#"{"n":1,"e":["Paused","Running","Stopped","Running"]}"#);
        Counted<Vec<State>>: STATES, |c| c.e.clear() => Silently(r#"{"n":1,"e":[]}"#);
        Counted<Vec<State>>: STATES, |c| c.e = c.e.split_off(1) =>
            Silently(r#"{"n":1,"e":["Running","Stopped"]}"#);
        Counted<BTreeSet<State>>: STATES, |c| c.e.retain(|state| *state != State::Running) =>
            Silently(r#"{"n":1,"e":["Stopped","Paused"]}"#);
        Counted<BTreeSet<State>>: STATES, |c| c.e.retain(|state| *state == State::Running) =>
            Warning(r#"{"n":1,"e":["Running"]}"#);
        Vec<Event>: EVENTS, |_| () => Silently(EVENTS);
        Counted<Vec<State>>: r#"{"n":1,"e":["Started"],"u":1}"#, |c| c.e.push(State::Running) =>
            Silently(r#"{"n":1,"e":["Started","Running"],"u":1}"#);
    }
}

#[test]
fn the_values_of_a_map_keep_their_unknown_variants() {
    let map = |first: &str| {
        let entries = Vec::from_iter((1001..3000).map(|key| format!(r#""{key}":"New{key}""#)));
        format!(r#"{{"1000":"{first}",{}}}"#, entries.join(","))
    };
    let (_cluster, store) = Via::Node.open_single();
    let written = edit::<BTreeMap<u32, State>>(&store, &map("Paused"), |map| {
        map.insert(1000, State::Running);
    });
    assert!(written == map("Running"));
}

#[test]
fn a_map_keeps_the_unknown_variants_in_its_keys() {
    type Totals = Counted<BTreeMap<State, u32>>;

    const TOTALS: &str = r#"{"n":1,"e":{"Paused":1,"Running":2,"Stopped":3}}"#;
    check_cases! {
        Totals: TOTALS, |c| c.n = 2 =>
            Silently(r#"{"n":2,"e":{"Paused":1,"Running":2,"Stopped":3}}"#);
        Totals: TOTALS, |c| c.e.extend([(State::Running, 3)]) =>
            Silently(r#"{"n":1,"e":{"Running":3,"Paused":1,"Stopped":3}}"#);
        Totals: TOTALS, |c| c.e.clear() => Warning(r#"{"n":1,"e":{}}"#);
    }
}
