//! Copies the source that each test compiles to a folder of `OUT_DIR`, and changes the copy.
//!
//! `src/lib.rs` describes the format of the bug files. `tests/threads/main.rs` describes the
//! modules that the thread tests replace.
//!
//! One copy contains all injected bugs, because a build for each bug would take minutes.
#![allow(clippy::disallowed_methods, reason = "reads the files of the repository")]

use std::collections::BTreeMap;
use std::fs;
use std::io::Result;
use std::path::{Path, PathBuf};

/// A folder to copy, and the texts to replace in it.
type Folder = (&'static str, &'static [(&'static str, &'static str)]);

const WITHOUT_UNIT_TESTS: (&str, &str) = ("#[cfg(test)]", "#[cfg(any())]");
const WITHOUT_INTERNALS: (&str, &str) =
    ("#[cfg(any(test, feature = \"internals\"))]", "#[cfg(any())]");
/// The short run of a test may omit the case that detects a bug.
const WITH_FULL_EFFORT: (&str, &str) = ("Some(DEFAULT_PERCENT)", "Some(100)");

/// The source that `tests/bugs/main.rs` compiles as one crate.
const BUG_TEST_SOURCES: &[Folder] = &[
    ("src", &[WITHOUT_UNIT_TESTS, WITH_FULL_EFFORT]),
    ("crates/quorate-sim/src", &[WITHOUT_UNIT_TESTS, ("crate::", "crate::simulator::")]),
    // The scenarios become functions, which the tests of the bugs can call.
    (
        "tests/simulator",
        &[
            ("quorate_sim::", "crate::simulator::"),
            ("\nmod ", "\npub mod "),
            ("#[test]\nfn ", "pub fn "),
            ("#[test]", ""),
        ],
    ),
];

/// The source that `tests/threads/main.rs` compiles. That file declares `sync` and `clock` itself.
const THREAD_TEST_SOURCES: &[Folder] = &[
    (
        "src",
        &[
            WITHOUT_UNIT_TESTS,
            WITHOUT_INTERNALS,
            ("\npub mod sync;", "\npub(crate) use crate::sync;"),
            ("\npub mod clock;", "\npub(crate) use crate::clock;"),
            // A schedule of threads must not depend on the real time.
            ("wall_time().duration_since(", "SystemTime::UNIX_EPOCH.duration_since("),
        ],
    ),
    // Copy this folder again with wider visibility, overwriting the first copy. The scenarios need
    // access to the private items of a node.
    (
        "src/node",
        &[
            WITHOUT_UNIT_TESTS,
            WITHOUT_INTERNALS,
            ("\nmod ", "\npub(crate) mod "),
            ("pub(super)", "pub(crate)"),
            ("pub(in super::super)", "pub(crate)"),
            ("pub(in crate::node)", "pub(crate)"),
        ],
    ),
];

/// Replacements for inner doc comments and inner attributes, which `include!` does not allow.
const WITHOUT_INNER_ATTRIBUTES: [(&str, &str); 2] = [("//!", "//"), ("\n#![", "\n#[")];

/// A part of a bug: a change in one function.
struct BugPatch<'a> {
    bug: &'a str,
    old: Vec<&'a str>,
    new: Vec<&'a str>,
}

/// The bug patches, grouped by the path of the file that they change.
type Changes<'a> = BTreeMap<&'a str, Vec<BugPatch<'a>>>;

fn main() -> Result<()> {
    println!("cargo::rerun-if-changed=bugs");
    let out = PathBuf::from(std::env::var_os("OUT_DIR").expect("Cargo sets this variable"));
    if cfg!(feature = "threads") {
        copy(THREAD_TEST_SOURCES, &out.join("threads"), BTreeMap::new())?;
    }
    if cfg!(feature = "bugs") {
        let mut descriptions = String::new();
        for entry in fs::read_dir("bugs")? {
            descriptions += &fs::read_to_string(entry?.path())?;
        }
        let (changes, tests) = parse(&descriptions);
        copy(BUG_TEST_SOURCES, &out.join("bugs"), changes)?;
        fs::write(out.join("bugs/tests.rs"), tests)?;
    }
    Ok(())
}

/// Copies folders of the repository to `out`, and applies the bug patches in `changes`.
fn copy(folders: &[Folder], out: &Path, mut changes: Changes<'_>) -> Result<()> {
    let root = Path::new("../..");
    // Files that no longer exist in the repository must not stay in `out`.
    if out.exists() {
        fs::remove_dir_all(out)?;
    }
    for (folder, replacements) in folders {
        println!("cargo::rerun-if-changed=../../{folder}");
        let mut paths = Vec::new();
        find_files(root, folder, &mut paths)?;
        for path in paths {
            let mut text = fs::read_to_string(root.join(&path))?;
            if let Some(changes) = changes.remove(path.as_str()) {
                text = add_bugs(&path, &text, &changes);
            }
            for (old, new) in WITHOUT_INNER_ATTRIBUTES.iter().chain(*replacements) {
                text = text.replace(old, new);
            }
            fs::create_dir_all(out.join(&path).with_file_name(""))?;
            fs::write(out.join(path), text)?;
        }
    }
    for (path, changes) in changes {
        println!("cargo::error=the bug {}: there is no file {path}", changes[0].bug);
    }
    Ok(())
}

/// Adds the paths of all files in a folder, relative to `root`.
fn find_files(root: &Path, folder: &str, paths: &mut Vec<String>) -> Result<()> {
    for entry in fs::read_dir(root.join(folder))? {
        let entry = entry?;
        let path = format!("{folder}/{}", entry.file_name().display());
        if entry.file_type()?.is_dir() {
            find_files(root, &path, paths)?;
        } else {
            paths.push(path);
        }
    }
    Ok(())
}

/// Returns the bug patches grouped by file, and the source code of one test for each bug.
fn parse(descriptions: &str) -> (Changes<'_>, String) {
    let mut files = BTreeMap::<_, Vec<_>>::new();
    let mut tests = String::new();
    for description in descriptions.split("=== ").skip(1) {
        let mut parts = description.split("\n--- ");
        let mut head = parts.next().unwrap_or_default().lines();
        let bug = head.next().unwrap_or_default();
        let calls: String = head.skip(1).map(|call| format!("    bug.{call};\n")).collect();
        tests += &format!("#[test]\nfn {bug}() {{\n    let bug = Bug({bug:?});\n{calls}}}\n");
        for part in parts {
            let (path, lines) = part.split_once('\n').unwrap_or_default();
            let with = |sign: char| {
                let lines = lines.lines().filter(move |line| line.starts_with([' ', sign]));
                lines.map(|line| &line[1..]).collect()
            };
            files.entry(path).or_default().push(BugPatch { bug, old: with('-'), new: with('+') });
        }
    }
    (files, tests)
}

/// Turns the body of each patched function into a `match` with one arm for each of its bugs.
fn add_bugs(path: &str, text: &str, changes: &[BugPatch<'_>]) -> String {
    let lines: Vec<_> = text.lines().collect();
    let mut functions = BTreeMap::<_, BTreeMap<_, Vec<_>>>::new();
    for change in changes {
        match find_function(&lines, &change.old) {
            Ok(body) => {
                functions.entry(body).or_default().entry(change.bug).or_default().push(change)
            }
            Err(problem) => println!(
                "cargo::error=the bug {} does not fit {path} any more: {problem}. \
                 Copy the current lines of that file to the description of the bug.",
                change.bug
            ),
        }
    }
    let mut result = String::new();
    let mut copied = 0;
    for ((start, end), bugs) in functions {
        let body = format!("\n{}\n", lines[start..end].join("\n"));
        result += &lines[copied..start].join("\n");
        result += "\nmatch quorate_instrumented::injected() {\n";
        for (bug, changes) in bugs {
            let changed = changes.iter().fold(body.clone(), |body, change| {
                let [old, new] = [&change.old, &change.new].map(|lines| lines.join("\n"));
                body.replace(&format!("\n{old}\n"), &format!("\n{new}\n"))
            });
            result += &format!("{bug:?} => {{{changed}}}\n");
        }
        result += &format!("_ => {{{body}}}\n}}\n");
        copied = end;
    }
    result + &lines[copied..].join("\n")
}

/// Returns the line range of the function body that contains `old`. `old` must occur exactly once.
fn find_function(lines: &[&str], old: &[&str]) -> std::result::Result<(usize, usize), String> {
    let fits = |at: &usize| !old.is_empty() && lines[*at..].starts_with(old);
    let found: Vec<_> = (0..lines.len()).filter(fits).collect();
    let [at] = found[..] else {
        return Err(format!("found {} times instead of once: {}", found.len(), old.join(" ")));
    };
    let headers = (0..at).rev().filter(|line| lines[*line].split(' ').any(|word| word == "fn"));
    // The closing brace of a function has the same indentation as its first line.
    let bodies = headers.filter_map(|header| {
        let indentation = lines[header].len() - lines[header].trim_start().len();
        let close = format!("{:indentation$}}}", "");
        let find =
            |fits: &dyn Fn(&str) -> bool| (header..lines.len()).find(|line| fits(lines[*line]));
        Some((find(&|line| line.ends_with('{'))? + 1, find(&|line| line == close)?))
    });
    let mut around = bodies.filter(|(start, end)| *start <= at && at + old.len() <= *end);
    around.next().ok_or_else(|| format!("not in a function: {}", old.join(" ")))
}
