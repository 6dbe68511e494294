//! Passes arguments to the CLI as people and scripts type them.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::unwrap_used,
    reason = "a test may use files and processes"
)]

use std::fs;
use std::process::Command;
use std::time::{Duration, SystemTime};

use quorate::schedule::Schedule;
use quorate::{Access, Config, LocalNetwork, Node, Store};
use quorate_tcp::{ClientListener, serve_clients_without_tls};
use serde_json::{Value, json};
use tempfile::TempDir;

const HOUR: Duration = Duration::from_secs(3_600);

struct Member {
    store: Store,
    port: ClientListener,
    node: Node,
    root: TempDir,
}

impl Member {
    fn start(name: &str) -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), name, u8::MAX)
    }

    fn start_in(root: TempDir, name: &str, max_format: u8) -> Self {
        let config = Config::new(name, root.path().join("a")).bootstrap_if_all_empty(true);
        let endpoint = LocalNetwork::new().endpoint();
        let node = Node::open(config.max_format(max_format), endpoint).wait().unwrap();
        let access = Access::all().administration();
        let port = serve_clients_without_tls(&node, "127.0.0.1:0", access).unwrap();
        fs::write(root.path().join("input"), "").unwrap();
        Self { store: node.store(), port, node, root }
    }

    /// Sets the standard input of the next commands.
    fn set_input(&self, text: &str) {
        fs::write(self.root.path().join("input"), text).unwrap();
    }

    fn command(&self) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.current_dir(self.root.path()).arg("--no-tls");
        command.env("QUORATE_ENDPOINTS", format!(" {}\r", self.port.local_addr()));
        command.stdin(fs::File::open(self.root.path().join("input")).unwrap());
        command
    }

    /// Checks the exit code and the output of a command. Returns its standard output.
    #[track_caller]
    fn check(&self, arguments: &[&str], code: i32, expected: &str) -> String {
        let out = self.command().args(arguments).output().unwrap();
        let stdout = String::from_utf8(out.stdout).unwrap();
        let text = format!("{stdout}{}", String::from_utf8(out.stderr).unwrap());
        let is_expected = out.status.code() == Some(code) && text.contains(expected);
        assert!(is_expected, "{arguments:?}: {}: {text}", out.status);
        stdout
    }

    /// Returns a cell of the first row of a table, as a person would copy it.
    #[track_caller]
    fn cell(&self, arguments: &[&str], column: usize) -> String {
        let table = self.check(arguments, 0, "");
        let cells = table.lines().nth(1).unwrap().split("  ").map(str::trim);
        cells.filter(|cell| !cell.is_empty()).nth(column).unwrap().to_owned()
    }

    fn value(&self, key: impl AsRef<[u8]>) -> Option<Vec<u8>> {
        let found = self.store.get(key.as_ref().to_vec()).wait().unwrap();
        found.kv.map(|kv| kv.value().to_vec())
    }

    fn declare_ahead(&self, name: &str) {
        let schedules = self.store.schedules().with_clock(|| SystemTime::now() + HOUR * 10);
        let schedule = Schedule::every(name, HOUR, self.store.queue("q").enqueue(""));
        schedules.declare(schedule).wait().unwrap();
    }
}

#[test]
fn an_argument_is_stored_as_typed() {
    let member = Member::start("a");
    for text in [r#"{"dir":"C:\\new"}"#, r"C:\new", r"\x41", r"ends\", " blanks ", "two\r\nlines"] {
        member.check(&["put", text, text], 0, "revision");
        assert_eq!(member.value(text).unwrap(), text.as_bytes());
        assert_eq!(member.check(&["get", text, "--raw"], 0, ""), text);
        member.check(&["history", text], 0, "");
        member.check(&["keys", "--prefix", text], 0, "KEY");
        member.check(&["delete", "-y", text], 0, "deleted");
    }
    member.check(&["put", "k", "-1"], 0, "revision");
    assert_eq!(member.value("k").unwrap(), b"-1");
    #[cfg(unix)]
    {
        let latin_1: &std::ffi::OsStr = std::os::unix::ffi::OsStrExt::from_bytes(b"caf\xe9");
        assert!(
            member.command().args(["put", "k"]).arg(latin_1).output().unwrap().status.success()
        );
        assert_eq!(member.value("k").unwrap(), b"caf\xe9");
    }
}

/// BST-26
#[test]
fn status_says_when_the_format_rises_and_an_operator_raises_it_sooner() {
    let rise = |member: &Member| {
        // The write follows the announcement of the start.
        member.node.wait_ready(HOUR).wait().unwrap();
        member.store.put("key", "").wait().unwrap();
        let status: Value =
            serde_json::from_str(&member.check(&["status", "--json"], 0, "")).unwrap();
        (status["format"].clone(), status["format_rise"].clone())
    };
    let held = Member::start_in(tempfile::tempdir().unwrap(), "a", 1);
    assert_eq!(
        rise(&held),
        (json!(1), json!({"format": 2, "remaining_s": null, "members": ["a"]}))
    );
    held.check(&["raise-format", "--yes"], 2, "upgrade a, or remove max_format");
    held.node.close(HOUR).wait().unwrap();

    let member = Member::start_in(held.root, "a", u8::MAX);
    let pending = (json!(1), json!({"format": 3, "remaining_s": 3600, "members": ["a"]}));
    assert_eq!(rise(&member), pending);
    member.check(&["status"], 0, "to 3 in 60 min");
    member.check(&["raise-format"], 2, "older releases cannot start: pass --yes");
    member.check(&["raise-format"], 2, "in 60 min of serving on a");
    assert_eq!(member.node.status().format.get(), 1);
    member.check(&["raise-format", "--yes"], 0, "the cluster has format 3");
    assert_eq!(rise(&member), (json!(3), Value::Null));
    member.check(&["raise-format"], 0, "no rise is pending");
}

#[test]
fn escapes_need_the_flag() {
    let member = Member::start("a");
    member.check(&["put", "--escaped", r"k\xff", r#"\\ \x00\n\r\t\'\""#], 0, "revision");
    assert_eq!(member.value(b"k\xff").unwrap(), b"\\ \0\n\r\t'\"");
    member.check(&["get", r"k\xff"], 1, "add --escaped");
    member.check(&["keys", "--prefix", r"k\xff"], 0, "add --escaped");
    member.check(&["--escaped", "put", "k", r"C:\dir"], 2, "a backslash must begin");
    member.check(&["--escaped", "queues", "retry", "q", r"\xff"], 2, "not UTF-8");
}

#[test]
fn a_queue_whose_name_is_not_text_is_selected_by_its_bytes() {
    let member = Member::start("a");
    member.store.queue(b"caf\xe9".to_vec()).enqueue("").id("job").wait().unwrap();
    member.check(&["queues"], 0, "caf\u{fffd}");
    member.check(&["queues", "list", "--escaped", r"caf\xe9"], 0, "job");
}

#[test]
fn what_a_listing_prints_can_be_passed_back() {
    let member = Member::start(r"a\b");
    let store = &member.store;
    for name in [r"a\b", r"a\\b", r"a\x0ab", "a\nb", " a b ", "größe"] {
        store.put(name, "").wait().unwrap();
        member.check(&["delete", "--escaped", "-y", &member.cell(&["keys"], 0)], 0, "deleted");

        store.scoped(name).queue(name).enqueue("").id(name).wait().unwrap();
        let [scope, queue] = [0, 1].map(|column| member.cell(&["queues"], column));
        let id = member.cell(&["queues", "list", "--escaped", &queue, "--scope", &scope], 0);
        member.check(
            &["queues", "cancel", "--escaped", "-y", &queue, &id, "--scope", &scope],
            0,
            "",
        );

        let guard = store.lock(name).acquire().ttl(HOUR).wait().unwrap();
        member.check(&["unlock", "--escaped", "-y", &member.cell(&["locks"], 0)], 0, "");
        guard.lost().wait();
    }
    member.declare_ahead("a\\b\n");
    let name = member.cell(&["schedules"], 0);
    member.check(&["schedules", "reset", "--escaped", "-y", &name], 0, &name);
    let name = member.cell(&["members"], 0);
    member.check(&["members", "remove", "--escaped", &name, "--node", &name], 2, "pass --yes");
}

#[test]
fn an_unset_variable_erases_no_value() {
    let member = Member::start("a");
    member.store.put("k", "kept").wait().unwrap();
    member.check(&["put", "k"], 2, "--stdin");
    member.check(&["put", "k", ""], 2, "--allow-empty");
    member.check(&["put", "k", "--stdin"], 2, "--allow-empty");
    member.set_input("the list that a loop of the script reads\n");
    member.check(&["put", "k"], 2, "--stdin");
    member.check(&["put", "k", "v", "--stdin"], 2, "cannot be used with");
    assert_eq!(member.value("k").unwrap(), b"kept");

    member.check(&["put", "k", "", "--allow-empty"], 0, "revision");
    assert_eq!(member.value("k").unwrap(), b"");
    member.set_input("a\\\\b\n");
    member.check(&["put", "k", "--stdin", "--escaped"], 0, "revision");
    assert_eq!(member.value("k").unwrap(), b"a\\\\b\n");
}

/// KV-57
#[test]
fn a_deletion_in_parts_keeps_the_keys_outside_its_range() {
    let member = Member::start("a");
    for key in ["k/1", "k/2", "l"] {
        member.store.put(key, "kept").wait().unwrap();
    }
    member.check(&["delete", "--prefix", "k/", "--in-parts", "--yes"], 0, "deleted");
    assert_eq!(["k/1", "k/2", "l"].map(|key| member.value(key).is_some()), [false, false, true]);
}

#[test]
fn an_unset_variable_deletes_no_keys() {
    let member = Member::start("a");
    member.store.put("k", "kept").wait().unwrap();
    member.check(&["delete", "--prefix", "", "--yes"], 2, "--prefix is empty");
    member.check(&["delete", "--start", "", "--end", "l", "--yes"], 2, "--start is empty");
    member.check(&["delete", "--start", "a", "--end", "", "--yes"], 2, "--end is empty");
    member.check(&["delete", "", "--yes"], 2, "is empty");
    member.check(&["keys", "--prefix", ""], 0, "KEY");
    member.check(&["delete", "--prefix", "", "--allow-empty", "--yes"], 0, "deleted");
    assert_eq!(member.value("k"), None);
}

#[test]
fn an_unset_variable_selects_no_other_queue_or_schedule() {
    let member = Member::start("a");
    let queue = member.store.queue("q");
    queue.enqueue("").id("1").wait().unwrap();
    member.declare_ahead("daily");
    for line in [
        "queues clear q",
        "queues cancel q 1",
        "queues retry q --all",
        "queues pause q",
        "queues resume q",
        "schedules reset daily",
    ] {
        let arguments = Vec::from_iter(line.split(' ').chain(["--yes", "--scope", ""]));
        member.check(&arguments, 2, "--scope is empty");
    }
    member.check(&["schedules", "reset", "--yes"], 2, "<NAME|--all>");
    member.check(&["queues", "list", "q", "--scope", ""], 0, "ready");

    member.check(&["schedules", "reset", "--all", "--yes"], 0, "daily");
    member.check(&["queues", "clear", "q", "--scope", "", "--allow-empty", "--yes"], 0, "jobs");
    assert!(queue.counts().wait().unwrap().is_empty());
}

#[test]
fn options_have_the_forms_of_the_settings() {
    let member = Member::start("a");
    let revision = member.store.put("k", "v").wait().unwrap().header.revision;
    for timeout in ["60", "60\r", "60s", "1.5m", "1h30m", "1d"] {
        member.check(&["get", "k", "--timeout", timeout], 0, "value");
    }
    for (timeout, cause) in [("1M", "months"), ("1.5s", "from 2s to 1d"), ("2d", "from 2s to 1d")] {
        member.check(&["get", "k", "--timeout", timeout], 2, cause);
    }
    member.check(&["get", "k", "--revision", &format!(" {revision}\r")], 0, "value");
    member.check(&["queues", "list", "q", "--state", "dead\r"], 2, r"'dead\x0d'");
}

#[test]
fn a_mistyped_path_creates_no_files() {
    let member = Member::start("a");
    member.check(&["credentials", "--dir", "~/tls"], 2, "only a shell expands");
    member.check(&["credentials", "--dir", "tls\r"], 2, r"'\r'");
    member.check(&["backup", "saved\r"], 2, r"'\r'");
    let names = fs::read_dir(member.root.path()).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(names.count(), 2, "only the member's directory and the input exist");
}

#[test]
fn the_usage_has_the_order_of_the_arguments() {
    let member = Member::start("a");
    let usage = "Usage: quorate put [OPTIONS] <KEY> <VALUE|--stdin>";
    member.check(&["put", "--help"], 0, usage);
    member.check(&["put", "k"], 2, usage);
    member.check(&["put", "k", "v", "--stdin"], 2, usage);
    member.check(&["put"], 2, "<KEY>\n  <VALUE>");
}

#[test]
fn a_cell_without_the_flag_gets_one_hint() {
    let member = Member::start("a");
    member.store.queue(r"a b\c").enqueue("").wait().unwrap();
    let hints = |line: &str, name| {
        let arguments = line.split(' ').map(|word| if word == "NAME" { name } else { word });
        let out = member.command().arg("--yes").args(arguments).output().unwrap();
        String::from_utf8(out.stderr).unwrap().matches("add --escaped").count()
    };
    for line in [
        "queues pause NAME",
        "queues resume NAME",
        "queues pause q --scope NAME",
        "queues clear NAME",
        "queues clear NAME --outcomes",
        "queues retry NAME --all",
        "schedules reset NAME",
        "unlock NAME",
        "members remove NAME",
        "members transfer NAME",
        "put NAME v",
    ] {
        assert_eq!(hints(line, r"a b\\c"), 1, "{line}");
        assert_eq!(hints(&format!("{line} --escaped"), r"a b\\c"), 0, "{line}");
        assert_eq!(hints(line, "plain"), 0, "{line}");
    }
    assert_eq!(hints("put k NAME", r"a b\\c"), 0);
}

#[test]
fn a_timeout_may_have_a_fraction_and_its_examples_are_valid() {
    let member = Member::start("a");
    member.check(&["keys", "--timeout", "20.5"], 0, "");
    for timeout in ["1.5", "1e99", "nan"] {
        member.check(&["keys", "--timeout", timeout], 2, "from 2s to 1d");
    }
    let out = member.command().args(["keys", "--timeout", "soon"]).output().unwrap();
    let error = String::from_utf8(out.stderr).unwrap();
    let examples = Vec::from_iter(error.split_once("examples").unwrap().1.split('"').skip(1));
    assert!(!examples.is_empty(), "{error}");
    for example in examples.into_iter().step_by(2) {
        member.check(&["completions", "bash", "--timeout", example], 0, "");
    }
}

#[test]
fn an_unset_variable_selects_no_lock() {
    let member = Member::start("a");
    member.check(&["unlock", "", "--yes"], 2, "NAME is empty");
    member.check(&["unlock", "", "--yes", "--allow-empty"], 1, r#""" has no holder"#);
}

fn json_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn a_repair_does_not_overwrite_a_concurrent_change() {
    let member = Member::start("a");
    let file = |name| member.root.path().join(name);
    let read = |name| {
        let fields =
            &json_lines(&member.check(&["get", "k", "--output", name, "--json"], 0, ""))[0];
        assert!(fields.get("value").is_none(), "{fields}");
        fields["mod_revision"].to_string()
    };
    member.store.put("k", b"\xff\0\x1b\n".to_vec()).wait().unwrap();
    let stale = read("first");
    assert_eq!(fs::read(file("first")).unwrap(), b"\xff\0\x1b\n");

    let current = member.store.put("k", "concurrent").wait().unwrap().header.revision;
    fs::write(file("input"), b"\xfe repaired\n").unwrap();
    let cause = format!("has mod_revision {current}, and not {stale}");
    assert_eq!(member.check(&["put", "k", "--stdin", "--if-revision", &stale], 6, &cause), "");
    let json = member.check(&["put", "k", "v", "--if-revision", &stale, "--json"], 6, &cause);
    assert_eq!(json_lines(&json), [json!({ "mod_revision": current.get() })]);
    assert_eq!(member.store.get("k").wait().unwrap().header.revision, current);

    // The first file has the operator's edits by now.
    member.check(&["get", "k", "--output", "first"], 2, "exists");
    assert_eq!(fs::read(file("first")).unwrap(), b"\xff\0\x1b\n");
    let fresh = format!(" {}\r", read("second"));
    let json = member.check(&["put", "k", "--stdin", "--if-revision", &fresh, "--json"], 0, "");
    assert_eq!(json_lines(&json), [json!({ "revision": current.get() + 1 })]);
    assert_eq!(member.value("k").unwrap(), b"\xfe repaired\n");

    member.check(&["get", "missing", "--output", "third"], 1, "does not exist");
    assert_eq!(fs::read_dir(member.root.path()).unwrap().count(), 4, "a, input, first and second");
}

#[test]
fn a_repair_keeps_the_lease_and_a_plain_put_detaches_it() {
    let member = Member::start("a");
    let lease = || member.store.get("k").wait().unwrap().kv.unwrap().lease();
    let put = member.store.put("k", "old").ttl(HOUR).wait().unwrap();
    member.check(&["put", "k", "new", "--if-revision", &put.header.revision.to_string()], 0, "");
    assert_eq!(member.value("k").unwrap(), b"new");
    assert!(put.lease.is_some() && lease() == put.lease);
    assert!(member.store.time_to_live(lease().unwrap()).wait().unwrap().granted.is_some());

    member.check(&["put", "k", "plain"], 0, "");
    assert_eq!(lease(), None);
}

#[test]
fn conditions_tell_a_missing_key_from_a_changed_one() {
    let member = Member::start("a");
    // The second key is reserved.
    for key in [r"k\x1b\xfe", r"\xffquorate/lock/k"] {
        let check = |line: &str, code, expected: &str| {
            let flags = ["--escaped", "--yes", "--json"];
            let words = line.split(' ').map(|word| if word == "KEY" { key } else { word });
            json_lines(&member.check(&Vec::from_iter(words.chain(flags)), code, expected)).remove(0)
        };
        let first = check("put KEY first --if-absent", 0, "")["revision"].take();
        check("put KEY second --if-absent", 6, &format!("{key} exists, with mod_revision {first}"));
        assert_eq!(check("get KEY", 0, "")["value"], "first");

        let second = check("put KEY second", 0, "")["revision"].take();
        let refused = check(&format!("delete KEY --if-revision {first}"), 6, "nothing was written");
        assert_eq!(refused["mod_revision"], second);
        check(&format!("delete KEY --if-revision {}", u64::MAX), 6, "read it again");
        assert_eq!(check(&format!("delete KEY --if-revision {second}"), 0, "")["deleted"], 1);

        for line in ["delete KEY", "put KEY third"] {
            let refused = check(&format!("{line} --if-revision {second}"), 6, "does not exist");
            assert_eq!(refused, json!({ "mod_revision": null }));
        }
        member.check(&["get", "--escaped", key], 1, "does not exist");
    }
}

#[test]
fn options_without_a_meaning_are_refused() {
    let member = Member::start("a");
    let revision = member.store.put("k", "kept").wait().unwrap().header.revision;
    assert_eq!(revision.get(), 2);
    for (line, cause) in [
        ("put k v --if-revision 0", "--if-absent"),
        ("put k v --if-revision=", "a whole number"),
        ("put k v --if-revision null", "a whole number"),
        ("put k v --if-revision 2 --if-absent", "cannot be used with"),
        ("put k v --limit 1", "only to a listing"),
        ("delete k --if-revision 2", "pass --yes"),
        ("delete -y k --if-revision 0", "no key has the revision 0"),
        ("delete -y k --if-absent", "unexpected argument"),
        ("delete -y --if-revision 2", "required"),
        ("delete -y k --if-revision 2 --in-parts", "cannot be used with"),
        ("delete -y --prefix k --if-revision 2", "cannot be used with"),
        ("delete -y --start k --if-revision 2", "cannot be used with"),
        ("delete -y --prefix k --limit 1", "only to a listing"),
        ("--limit 1 queues cancel q --all -y", "only to a listing"),
        ("keys --limit 0", "from 1 on"),
        ("keys --limit=-1", "from 1 on"),
        ("get", "<KEY>"),
        ("get k --limit 1", "only to a listing"),
        ("get k --output -", "--raw"),
        ("get k --output f --raw", "cannot be used with"),
        ("get k --salvage", "need PATH"),
        ("get --prefix k --wal-dir log", "need PATH"),
        ("get --prefix k --raw", "cannot be used with"),
        ("get --prefix k --output f", "cannot be used with"),
        ("get --prefix k --node a", "cannot be used with"),
        ("get a k --prefix k", "cannot be used with"),
    ] {
        member.check(&Vec::from_iter(line.split(' ')), 2, cause);
    }
    assert_eq!(member.store.get("k").wait().unwrap().header.revision, revision);
}

#[test]
fn a_range_has_the_rows_of_its_single_keys() {
    let member = Member::start("a");
    let old = member.store.put("k/1", "old").wait().unwrap().header.revision.to_string();
    member.store.put("k/1", b"\xff".to_vec()).ttl(HOUR).wait().unwrap();
    member.store.put("k/2", "\x1b[2J\u{9b}\n").wait().unwrap();
    member.store.put("l", "outside").wait().unwrap();

    let singles = ["k/1", "k/2"].map(|key| member.check(&["get", key, "--json"], 0, ""));
    assert_eq!(member.check(&["get", "--prefix", "k/", "--json"], 0, ""), singles.concat());
    assert_eq!(member.check(&["get", "--start", "k/2", "--end", "l", "--json"], 0, ""), singles[1]);
    member.check(&["get", "--prefix", "k/"], 0, r"\x1b[2J\xc2\x9b\x0a");
    let past = member.check(&["get", "--prefix", "k/", "--revision", &old, "--json"], 0, "old");
    assert_eq!(past.lines().count(), 1);
    member.check(&["get", "--prefix", "k/", "--revision", "99"], 2, "does not exist yet");
    member.check(&["get", "--prefix", "m"], 0, "there are no such keys");
}

#[test]
fn a_limit_cuts_every_listing_and_says_so() {
    let member = Member::start("a");
    let store = &member.store;
    let lease = store.grant(HOUR).wait().unwrap().id;
    for name in ["a", "b", "c"] {
        store.put(format!("{name}/k"), "").wait().unwrap();
        store.put("k", name).wait().unwrap();
        store.lock(name).acquire_with_lease(lease).wait().unwrap();
        store.queue(name).enqueue("").wait().unwrap();
        member.declare_ahead(name);
    }
    // The jobs have two states, which the command reads separately.
    store.queue("a").enqueue("").wait().unwrap();
    store.queue("a").enqueue("").delay(HOUR).wait().unwrap();

    for line in [
        "keys",
        "get --prefix=",
        "history k",
        "usage",
        "locks",
        "queues",
        "queues list a",
        "schedules",
    ] {
        let run = |options: String| {
            let out = member.command().args(line.split(' ').chain(options.split(','))).output();
            let out = out.unwrap();
            assert!(out.status.success(), "{line} {options}: {out:?}");
            let is_cut = String::from_utf8(out.stderr).unwrap().contains("is cut at --limit");
            (String::from_utf8(out.stdout).unwrap(), is_cut)
        };
        let names = |text: &str| {
            let name = |row: &Value| ["key", "prefix", "name", "id"].map(|name| row[name].clone());
            Vec::from_iter(json_lines(text).iter().map(name))
        };
        let all = names(&run("--json".into()).0);
        assert!(all.len() >= 3, "{line}: {all:?}");
        for limit in [1, 2, all.len(), usize::MAX] {
            let (text, is_cut) = run(format!("--json,--limit, {limit}\r"));
            assert_eq!(names(&text), all[..limit.min(all.len())], "{line} {limit}");
            assert_eq!(is_cut, limit < all.len(), "{line} {limit}");
        }
        let (table, is_cut) = run("--limit=2".into());
        assert!(is_cut && table.lines().count() == 3, "{line}: {table}");
    }
    for line in ["members", "members list", "queues workers", "groups", "shards", "clients"] {
        member.check(&Vec::from_iter(line.split(' ').chain(["--limit", "1"])), 0, "");
    }
}
