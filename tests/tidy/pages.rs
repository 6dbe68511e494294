//! Checks the links and paths in Markdown pages, and that every rule has a test.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use super::markdown::Page;
use super::source::{SourceTree, line_of};
use super::{assert_error, assert_no_errors};

/// The page that defines the rules. The id of a rule is in bold there.
const RULES: &str = "tests/semantics.md";

/// Rules without a test, with the reason. A pattern such as `WAT-*` covers a whole family.
const UNTESTED_RULES: &[(&str, &str)] = &[
    ("CFG-32", "there is no such setting"),
    ("HSH-5", "it describes an implementation that keeps no hash"),
    ("CFG-40", "the library does not check it"),
    ("KV-12", "the types guarantee it"),
    ("SEL-6", "the types guarantee it"),
    ("TXN-15", "there is no way to cause such a failure"),
    ("WAT-7", "there are no permissions"),
];

/// Rule families that are implemented completely, with the ranges of their rule numbers.
#[expect(clippy::single_range_in_vec_init, reason = "a family can have several ranges")]
const COMPLETE_FAMILIES: &[(&str, &[RangeInclusive<u32>])] = &[
    ("DM", &[1..=18]),
    ("SEL", &[1..=13]),
    ("KV", &[1..=19, 30..=39, 50..=55]),
    ("TXN", &[1..=20]),
    ("CMP", &[1..=17]),
    ("HSH", &[1..=6]),
    ("WAT", &[1..=39]),
    ("LSE", &[1..=26]),
    ("REC", &[1..=43]),
    ("SNP", &[1..=14]),
    ("HLP", &[1..=7]),
    ("MEM", &[1..=31]),
    ("BST", &[1..=17]),
];

/// Rules of [`COMPLETE_FAMILIES`] that the page omits, with the reason.
const OMITTED_RULES: &[(&str, &str)] = &[
    (
        "HLP-2",
        "a handle uses one member, whose revisions never decrease; `at_least` is for other members",
    ),
    ("HLP-3", "a handle uses one member"),
    ("HLP-4", "a handle uses one member"),
    ("HLP-5", "reads use the memory of the process, so a cache of leased keys would be slower"),
    (
        "HLP-7",
        "there is no client that retries: a member repeats its proposals, which are applied once",
    ),
    ("REC-24", "a leadership is not resumed: a candidate that restarts campaigns again"),
    ("REC-40", "the rules JOB-1 to JOB-13 describe the queue"),
    ("REC-41", "every job has a priority (JOB-2)"),
    ("REC-42", "a job does not end with the session of its producer"),
    ("MEM-2", "the id of a member is random"),
    ("MEM-3", "the id of a cluster is random"),
    ("MEM-17", "no member is added as a voter, so nothing counts the started members"),
    ("MEM-18", "the checks of a change cannot be turned off"),
    ("MEM-21", "a member counts if it acknowledges the request, not if it was connected for 5 s"),
    ("BST-2", "there is no list of initial members: one node bootstraps, and the others join"),
    ("BST-3", "no setting says whether the cluster exists: an empty directory searches"),
    ("BST-4", "a new cluster begins with a snapshot, not with entries that add its members"),
    ("BST-11", "the snapshot and its history files contain the whole state"),
    ("BST-14", "a new cluster needs only a majority of its voters"),
    ("BST-15", "a replica with another directory joins as a new member"),
    ("BST-17", "healing needs no setting"),
];

/// Parts of paths that exist only on the machine of the author.
const MACHINE_PATHS: &[&str] = &[
    concat!("/wo", "rk/"),
    concat!("/ro", "ot/"),
    concat!("/ho", "me/"),
    concat!("/Us", "ers/"),
    concat!("arti", "factory"),
];

/// The families of rule ids, which are the letters before the number.
const FAMILIES: &[&str] = &[
    "DM", "SEL", "KV", "TXN", "CMP", "HSH", "WAT", "LSE", "REC", "LIN", "MEM", "BST", "MNT", "SNP",
    "ALM", "AUT", "CFG", "DUR", "ERR", "INV", "HLP", "JOB", "SCH", "VER",
];

fn is_page(path: &str) -> bool {
    path == RULES || path.ends_with(".md") && (path.starts_with("docs/") || !path.contains('/'))
}

fn check_paths(tree: &SourceTree) -> Vec<String> {
    const FOLDERS: &[&str] =
        &["src/", "docs/", "tests/", "examples/", "benches/", "crates/", "tools/", "fuzz/", ".ci/"];
    let part = |c: char| c.is_ascii_alphanumeric() || "_-./".contains(c);
    let mut errors = Vec::new();
    for page in tree.0.iter().filter(|file| is_page(&file.path)) {
        for (number, line) in page.text.lines().enumerate() {
            for word in line.split(|c| !part(c)) {
                let path = word.trim_end_matches(['.', '-']);
                let ours = FOLDERS.iter().any(|folder| path.starts_with(folder));
                if ours && !tree.has(path) {
                    let number = number + 1;
                    errors.push(format!("{}:{number}: {path} does not exist", page.path));
                }
            }
        }
        errors.extend(check_links(tree, &page.path, &page.text));
    }
    errors
}

/// Finds links such as `[text](other.md)` whose target does not exist.
fn check_links(tree: &SourceTree, page: &str, text: &str) -> Vec<String> {
    let folder = page.rsplit_once('/').map_or("", |(folder, _)| folder);
    let links = Page::parse(text).links;
    let targets = links.iter().filter_map(|link| {
        let target = link.target.split('#').next()?;
        (!target.is_empty() && !target.contains("://")).then_some((link.line, target))
    });
    let dead = targets.filter(|(_, target)| {
        let mut path: Vec<&str> = folder.split('/').filter(|part| !part.is_empty()).collect();
        for part in target.split('/') {
            match part {
                ".." => {
                    path.pop();
                }
                "." | "" => {}
                _ => path.push(part),
            }
        }
        !tree.has(&path.join("/"))
    });
    dead.map(|(line, target)| format!("{page}:{line}: dead link {target}")).collect()
}

fn check_machine_paths(tree: &SourceTree) -> Vec<String> {
    let mut errors = Vec::new();
    for file in &tree.0 {
        for part in MACHINE_PATHS {
            errors.extend(file.text.match_indices(part).map(|(at, _)| {
                let line = line_of(&file.text, at);
                format!("{}:{line}: {part} is a path on the author's machine", file.path)
            }));
        }
    }
    errors
}

/// Returns every rule id such as `DM-4` in the text, with its position.
fn rule_ids(text: &str) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    for (dash, _) in text.match_indices('-') {
        let before = &text[..dash];
        let letters = before.bytes().rev().take_while(u8::is_ascii_uppercase).count();
        let family = &before[dash - letters..];
        let joined = before[..dash - letters].bytes().last();
        let number: String = text[dash + 1..].chars().take_while(char::is_ascii_digit).collect();
        let word = joined.is_some_and(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        if FAMILIES.contains(&family) && !word && !number.is_empty() {
            found.push((dash - letters, format!("{family}-{number}")));
        }
    }
    found
}

/// Finds functions and scripts whose names begin with a rule id, such as `dm_4_..` or `r3_..`.
fn check_test_names(tree: &SourceTree) -> Vec<String> {
    let begins_with_id = |name: &str| {
        let mut words = name.split('_');
        let first = words.next().unwrap_or_default();
        let second = words.next().unwrap_or_default();
        let is_number = |word: &str| word.parse::<u32>().is_ok();
        first.strip_prefix('r').is_some_and(is_number)
            || FAMILIES.contains(&&*first.to_ascii_uppercase()) && is_number(second)
    };
    let mut errors = Vec::new();
    for file in tree.0.iter().filter(|file| !file.path.starts_with("tests/tidy")) {
        let functions = file.text.split("fn ").skip(1).filter_map(|rest| rest.split('(').next());
        let names = functions.chain(file.path.rsplit('/').next());
        for name in names.filter(|name| begins_with_id(name)) {
            errors.push(format!("{}: move the rule id from `{name}` to a comment", file.path));
        }
    }
    errors
}

/// Returns the rules that the page defines, whose ids are in bold.
fn defined_rules(page: &str) -> BTreeSet<String> {
    let bold = Page::parse(page).bold_spans.into_iter().map(|(_, text)| text);
    bold.filter(|text| rule_ids(text).iter().any(|(_, id)| id == text)).collect()
}

fn check_rules(tree: &SourceTree, untested: &[(&str, &str)]) -> Vec<String> {
    let known = defined_rules(&tree.get(RULES).unwrap().text);
    let mut errors = Vec::new();
    let mut tested: BTreeMap<String, String> = BTreeMap::new();
    for file in tree.0.iter().filter(|file| file.is_rust() || file.path.starts_with("tests/")) {
        // The tests in that folder contain invented rules.
        if file.path.starts_with("tests/tidy") || file.path == RULES {
            continue;
        }
        for (at, id) in rule_ids(&file.text) {
            let line = line_of(&file.text, at);
            let place = format!("{}:{line}", file.path);
            if !known.contains(&id) {
                errors.push(format!("{place}: {RULES} does not define {id}"));
            } else if file.is_test(at) {
                tested.insert(id, place);
            }
        }
    }
    let listed = |id: &str, row: &str| {
        row == id || row.strip_suffix('*').is_some_and(|family| id.starts_with(family))
    };
    for id in known.iter().filter(|id| !tested.contains_key(*id)) {
        if !untested.iter().any(|(row, _)| listed(id, row)) {
            errors.push(format!("{id}: no test: add one, or add the reason to UNTESTED_RULES"));
        }
    }
    for (row, _) in untested {
        let open = known.iter().any(|id| listed(id, row) && !tested.contains_key(id));
        if !open {
            errors.push(format!("{row}: remove it from UNTESTED_RULES: it has a test or is gone"));
        }
    }
    errors
}

/// Finds rules that are missing from `page` without a reason, and outdated entries in `omitted`.
fn check_omitted_rules(page: &str, omitted: &[(&str, &str)]) -> Vec<String> {
    let defined = defined_rules(page);
    let all: BTreeSet<String> = COMPLETE_FAMILIES
        .iter()
        .flat_map(|(family, spans)| spans.iter().cloned().flatten().map(move |n| (family, n)))
        .map(|(family, number)| format!("{family}-{number}"))
        .collect();
    let excused: BTreeSet<&str> = omitted.iter().map(|(id, _)| *id).collect();
    let mut errors = Vec::new();
    for id in &all {
        match (defined.contains(id), excused.contains(id.as_str())) {
            (false, false) => errors.push(format!("{RULES}: {id} is missing")),
            (true, true) => errors.push(format!("{id}: remove it from OMITTED_RULES")),
            _ => {}
        }
    }
    let unknown = omitted.iter().filter(|(id, _)| !all.contains(*id));
    errors.extend(unknown.map(|(id, _)| format!("{id}: OMITTED_RULES contains an unknown id")));
    errors
}

/// Finds the ids of rules in the pages for users, who do not have the rules.
fn check_rules_in_manual(tree: &SourceTree) -> Vec<String> {
    let is_for_users = |path: &str| {
        path == "README.md"
            || path.starts_with("crates/") && path.ends_with("/README.md")
            || path.starts_with("docs/") && is_page(path) && !path.starts_with("docs/internals/")
    };
    let mut errors = Vec::new();
    for page in tree.0.iter().filter(|file| is_for_users(&file.path)) {
        errors.extend(rule_ids(&page.text).into_iter().map(|(at, id)| {
            format!("{}:{}: state the fact instead of {id}", page.path, line_of(&page.text, at))
        }));
    }
    errors
}

#[test]
fn no_page_for_users_cites_a_rule() {
    assert_no_errors(&check_rules_in_manual(SourceTree::load()));
}

#[test]
fn a_rule_in_a_page_for_users_is_detected() {
    let with = |path| check_rules_in_manual(&SourceTree::of(&[(path, "UTF-8\nsee DM-1")]));
    assert_error(&with("docs/guides/a.md"), "a.md:2: state the fact instead of DM-1");
    assert_no_errors(&with("docs/internals/a.md"));
}

#[test]
fn every_omitted_rule_has_a_reason() {
    let page = &SourceTree::load().get(RULES).unwrap().text;
    assert_no_errors(&check_omitted_rules(page, OMITTED_RULES));
}

#[test]
fn an_omitted_rule_without_a_reason_is_detected() {
    let page = &SourceTree::load().get(RULES).unwrap().text;
    let without = page.replace("**KV-5**", "KV-5");
    assert_error(&check_omitted_rules(&without, OMITTED_RULES), "KV-5 is missing");
    let excused = [OMITTED_RULES, &[("KV-6", "no reason")]].concat();
    assert_error(&check_omitted_rules(page, &excused), "KV-6: remove it from OMITTED_RULES");
}

#[test]
fn every_path_that_a_page_names_exists() {
    assert_no_errors(&check_paths(SourceTree::load()));
}

#[test]
fn the_readme_shows_the_commands_that_ci_runs() {
    let readme = include_str!("../../README.md");
    for (command, script) in [
        ("cargo run --release --example quickstart", include_str!("../../.ci/full")),
        ("cargo test --workspace", include_str!("../../.ci/run")),
    ] {
        let shows = |line: &str| line.split('#').next().map(str::trim) == Some(command);
        assert!(readme.lines().any(shows), "README.md does not show `{command}`");
        assert!(script.replace(" --locked", "").contains(command), "no script runs `{command}`");
    }
}

#[test]
fn the_page_of_the_metrics_names_the_versions_that_the_crates_use() {
    let page = include_str!("../../docs/reference/metrics.md");
    for name in ["metrics", "metrics-exporter-prometheus"] {
        let (_, after) = page.split_once(&format!("\n{name} = \"")).unwrap();
        let (version, _) = after.split_once('"').unwrap();
        let guide = include_str!("../../docs/guides/http-service.md");
        assert!(name != "metrics" || guide.contains(&format!("`metrics = \"{version}\"`")));
        let locked = format!("name = \"{name}\"\nversion = \"{version}.");
        assert!(include_str!("../../Cargo.lock").contains(&locked), "{name} is not {version}");
    }
}

#[test]
fn files_contain_no_machine_paths() {
    assert_no_errors(&check_machine_paths(SourceTree::load()));
}

#[test]
fn every_rule_has_a_test_or_a_reason() {
    assert_no_errors(&check_rules(SourceTree::load(), UNTESTED_RULES));
}

#[test]
fn no_test_name_begins_with_a_rule_id() {
    assert_no_errors(&check_test_names(SourceTree::load()));
}

#[test]
fn a_rule_id_in_a_test_name_is_detected() {
    let with = |path, text| check_test_names(&SourceTree::of(&[(path, text)]));
    assert_error(&with("tests/a.rs", "fn dm_2_holds() {}"), "`dm_2_holds`");
    assert_error(&with("tests/scripts/r3_votes", ""), "`r3_votes`");
    assert_no_errors(&with("tests/a.rs", "fn dm_2nd() {} fn http_1_works() {} fn r_2() {}"));
}

#[test]
fn a_dead_path_is_detected() {
    let bad = |text| check_paths(&SourceTree::of(&[("docs/a.md", text), ("src/b/c.rs", "")]));
    assert_error(&bad("é\n`src/gone.rs`."), "docs/a.md:2: src/gone.rs does not exist");
    assert_error(&bad("[x](../src/d.rs)"), "dead link ../src/d.rs");
    assert_error(&bad("![x](a.svg)"), "dead link a.svg");
    assert_error(&bad("[x](b.md#y)"), "dead link b.md");
    assert_no_errors(&bad(
        "`src/b/c.rs`, src/b/, src/b. [y](a.md#z) [w](https://example.org/src/x.rs)",
    ));
}

#[test]
fn a_machine_path_is_detected() {
    for part in MACHINE_PATHS {
        assert_error(
            &check_machine_paths(&SourceTree::of(&[("a.toml", &format!("x\n{part}y"))])),
            "a.toml:2",
        );
    }
}

#[test]
fn a_rule_without_a_test_is_detected() {
    let page = (RULES, "- **DM-1** x\n- **DM-2** y; see DM-1\n");
    let with = |test, untested: &[(&str, &str)]| {
        check_rules(
            &SourceTree::of(&[page, ("tests/a.rs", test), ("src/a.rs", "// DM-2\nfn f() {}")]),
            untested,
        )
    };
    assert_error(&with("// DM-1", &[]), "DM-2: no test");
    assert_error(
        &with("// DM-1 DM-2 DM-3", &[]),
        "a.rs:1: tests/semantics.md does not define DM-3",
    );
    assert_no_errors(&with("// DM-1", &[("DM-2", "later")]));
    assert_no_errors(&with("// DM-1", &[("DM-*", "later")]));
    assert_error(
        &with("// DM-1 DM-2", &[("DM-*", "later")]),
        "DM-*: remove it from UNTESTED_RULES",
    );
    assert_error(
        &with("// DM-1 DM-2", &[("KV-1", "later")]),
        "KV-1: remove it from UNTESTED_RULES",
    );
}

#[test]
fn unit_tests_count_as_tests_of_a_rule() {
    let code =
        "// DM-1\nfn f() {}\n#[cfg(test)]\nmod tests {\n    // DM-2\n    #[test]\n    fn g() {}\n}";
    let page = (RULES, "**DM-1** **DM-2**");
    assert_error(&check_rules(&SourceTree::of(&[page, ("src/a.rs", code)]), &[]), "DM-1: no test");
}
