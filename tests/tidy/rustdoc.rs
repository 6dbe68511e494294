//! Checks that a reader of the published documentation can follow each of its references.

use super::source::{SourceFile, SourceTree, children_of, occurrences};
use super::{assert_error, assert_no_errors};

/// The file that includes the guides in the documentation of the library.
const GUIDES: &str = "src/guides.rs";

/// The index of the pages. Rustdoc and the book take their order and their groups from it.
const INDEX: &str = "docs/README.md";

/// The index of the pages for contributors.
const INTERNALS_INDEX: &str = "docs/internals/README.md";

/// The folders in `docs/` with the pages for users.
const USER_FOLDERS: [&str; 3] = ["", "guides/", "reference/"];

/// Pages for users that are not guides, with the reason.
const REPORTS: &[(&str, &str)] = &[
    ("etcd-clients", "it reports the results of scripts in the repository"),
    ("performance", "it reports measurements, with images and scripts in the repository"),
];

/// Returns the first path in the repository that a line names. The tutorial's files are not there.
fn repository_path(line: &str) -> Option<&str> {
    const FOLDERS: &[&str] = &[
        "src/",
        "docs/",
        "tests/",
        "examples/",
        "crates/",
        "tools/",
        "benches/",
        "fuzz/",
        "deploy/",
    ];
    let words = line.split(|c: char| !c.is_ascii_alphanumeric() && !"_-./:".contains(c));
    words.map(|word| word.trim_matches(['.', '/', ':'])).find(|word| {
        let is_file = [".md", ".rs"].iter().any(|end| word.ends_with(end))
            && !["docs.rs", "main.rs", "worker.rs"].contains(word);
        !word.contains("://") && (is_file || FOLDERS.iter().any(|folder| word.starts_with(folder)))
    })
}

/// Returns the folder and the page of each guide, followed by its anchors and its picture.
fn guides(tree: &SourceTree) -> Vec<Vec<&str>> {
    let (_, list) = tree.get(GUIDES).unwrap().text.split_once("\nguides! {").unwrap();
    let rows = list.split(';').map(|row| row.split('"').skip(1).step_by(2).collect::<Vec<_>>());
    rows.filter(|row| !row.is_empty()).collect()
}

/// Returns the anchor of a line that is a heading.
pub(crate) fn anchor_of(line: &str) -> Option<String> {
    let heading = line.strip_prefix('#')?.trim_start_matches('#').trim().to_lowercase();
    Some(heading.replace(' ', "-").replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), ""))
}

fn has_anchor(page: &str, anchor: &str) -> bool {
    page.lines().filter_map(anchor_of).any(|found| found == anchor)
}

fn is_picture(name: &str) -> bool {
    name.ends_with(".svg")
}

fn check_guides(tree: &SourceTree, reports: &[(&str, &str)]) -> Vec<String> {
    let guides = guides(tree);

    let mut errors = check_index(tree, &guides);
    let mut labels = Vec::new();
    for guide in &guides {
        labels.push((guide[0], guide[1].to_string()));
        for name in &guide[2..] {
            if is_picture(name) {
                labels.push(("images/", name.to_string()));
            } else {
                labels.push((guide[0], format!("{}#{name}", guide[1])));
            }
        }
    }
    for file in tree.0.iter().filter(|file| file.path != INDEX) {
        let page = file.path.strip_prefix("docs/").and_then(|name| name.strip_suffix(".md"));
        let Some(page) = page.filter(|page| !page.starts_with("decisions/")) else { continue };
        let (folder, name) = page.split_at(page.find('/').map_or(0, |at| at + 1));
        let (index, link) = if folder == "internals/" && file.path != INTERNALS_INDEX {
            (INTERNALS_INDEX, format!("]({name}.md)"))
        } else {
            (INDEX, format!("]: {page}.md\n"))
        };
        if !tree.get(index).unwrap().text.contains(&link) {
            errors.push(format!("{}: list it in {index}", file.path));
        }
        if let Some(guide) = guides.iter().find(|guide| guide[..2] == [folder, name]) {
            let anchors = guide[2..].iter().filter(|name| !is_picture(name));
            let gone = anchors.filter(|anchor| !has_anchor(&file.text, anchor));
            errors.extend(gone.map(|anchor| format!("{}: no heading for #{anchor}", file.path)));
            errors.extend(check_guide(file, folder, &labels));
        } else if USER_FOLDERS.contains(&folder)
            && !reports.iter().any(|(report, _)| *report == name)
        {
            errors.push(format!("{}: add it to {GUIDES}, or move it to internals", file.path));
        }
    }
    errors
}

/// Checks that each link of the index works in the repository and in rustdoc.
fn check_index(tree: &SourceTree, guides: &[Vec<&str>]) -> Vec<String> {
    let index = &tree.get(INDEX).unwrap().text;
    let source = &tree.get(GUIDES).unwrap().text;
    let mut errors = Vec::new();
    if index.contains("](") {
        errors.push(format!("{INDEX}: link to a page as [text][page], which rustdoc can follow"));
    }
    for label in index.split("][").skip(1).filter_map(|rest| rest.split(']').next()) {
        let is_guide = guides.iter().any(|guide| guide[1] == label);
        if !is_guide && !source.contains(&format!("\"[{label}]: #")) {
            errors.push(format!("{INDEX}: add {label} to {GUIDES}"));
        }
        if !index.contains(&format!("\n[{label}]: ")) {
            errors.push(format!("{INDEX}: define the target of [{label}]"));
        }
    }
    for (label, _) in index.lines().filter_map(|line| line.strip_prefix('[')?.split_once("]: ")) {
        if !index.contains(&format!("][{label}]")) {
            errors.push(format!("{INDEX}: no row links to [{label}]"));
        }
    }
    errors
}

/// Checks that each link of a guide works in the repository and in rustdoc.
fn check_guide(file: &SourceFile, folder: &str, labels: &[(&str, String)]) -> Vec<String> {
    let definition = |(target, label): &(&str, String)| {
        let (page, anchor) = label.split_at(label.find('#').unwrap_or(label.len()));
        let up = if folder.is_empty() { "" } else { "../" };
        let path = if *target == folder { String::new() } else { format!("{up}{target}") };
        let extension = if is_picture(page) { "" } else { ".md" };
        format!("[{label}]: {path}{page}{extension}{anchor}")
    };
    let mut errors = Vec::new();
    let mut fenced = false;
    for (number, line) in file.text.lines().enumerate() {
        fenced ^= line.starts_with("```");
        // Rustdoc does not show the path after a fence.
        if line.starts_with("```") || labels.iter().any(|label| definition(label) == line) {
            continue;
        }
        let mut report = |error| errors.push(format!("{}:{}: {error}", file.path, number + 1));
        if let Some(path) = repository_path(line) {
            report(format!("rustdoc cannot open {path}: link to a guide as [text][page#anchor]"));
            continue;
        }
        let prose: String = line.split('`').step_by(2).filter(|_| !fenced).collect();
        for target in prose.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            let anchor = target.strip_prefix('#');
            if !target.contains("://")
                && !anchor.is_some_and(|anchor| has_anchor(&file.text, anchor))
            {
                report(format!("dead link {target}"));
            }
        }
        for label in prose.split("][").skip(1).filter_map(|rest| rest.split(']').next()) {
            match labels.iter().find(|known| known.1 == label).map(definition) {
                None => report(format!("add {label} to {GUIDES}")),
                Some(wanted) if file.text.lines().any(|line| line == wanted) => {}
                Some(wanted) => report(format!("end the page with `{wanted}`")),
            }
        }
    }
    errors
}

/// Returns whether a file is the root of a published library, or a visible module of one.
fn is_public_module(tree: &SourceTree, file: &SourceFile) -> bool {
    if file.path.ends_with("src/lib.rs") {
        return file.path == "src/lib.rs" || file.path.starts_with("crates/");
    }
    let module = children_of(&file.path);
    let Some((folder, name)) = module.rsplit_once('/') else { return false };
    let paths = [".rs", "/mod.rs", "/lib.rs"].map(|end| format!("{folder}{end}"));
    let mut parents = paths.iter().filter_map(|path| tree.get(path));
    parents.any(|parent| {
        parent.code.split_once(&format!("pub mod {name};")).is_some_and(|(before, _)| {
            let attributes = before.rsplit([';', '}']).next().unwrap_or("");
            !attributes.contains("doc(hidden)") && is_public_module(tree, parent)
        })
    })
}

/// Returns whether the `///` comment in line `at` belongs to a public item or to its members.
fn is_public_item(code: &[&str], at: usize, is_exported: impl Fn(&str) -> bool) -> bool {
    let is_item = |line: &&str| line.trim_start().starts_with(char::is_alphabetic);
    let Some(next) = code[at..].iter().position(is_item).map(|offset| at + offset) else {
        return false;
    };
    let item = code[next].trim_start();
    let is_header = |line: &&&str| line.starts_with(char::is_alphabetic) && **line != "where";
    let Some(header) = code[..=next].iter().rev().find(is_header) else { return false };
    // These members have no `pub`. Macros define the ids.
    let inherits =
        ["pub enum ", "pub trait ", " for ", "! {"].iter().any(|marker| header.contains(marker));
    (inherits || item.starts_with("pub ")) && (header.contains("! {") || is_exported(header))
}

fn check_comments(tree: &SourceTree) -> Vec<String> {
    let public: Vec<_> = tree.rust().filter(|file| is_public_module(tree, file)).collect();
    let mut errors = Vec::new();
    for file in tree.rust().filter(|file| !file.is_all_test()) {
        let root = &file.path[..file.path.find("src/").unwrap() + "src/".len()];
        let is_public = public.iter().any(|module| module.path == file.path);
        // An item counts as exported if a public module names it outside of a `pub(crate) use`.
        let is_exported = |header: &str| {
            let words = header.split(|c: char| !c.is_alphanumeric() && c != '_');
            let mut names = words.filter(|word| {
                word.starts_with(char::is_uppercase) || header.contains(&format!("fn {word}"))
            });
            let modules = || public.iter().filter(|module| module.path.starts_with(root));
            let is_named = |name: &str| {
                let mut statements = modules()
                    .flat_map(|module| module.shipped.split(';'))
                    .filter(|statement| !statement.contains("pub(crate) use"));
                name.len() > 1
                    && statements.any(|statement| occurrences(statement, name).count() > 0)
            };
            is_public || names.any(is_named)
        };
        let code: Vec<&str> = file.code.lines().collect();
        for (at, line) in file.text.lines().map(str::trim_start).enumerate() {
            let Some(path) = repository_path(line) else { continue };
            if (line.starts_with("//!") && is_public)
                || (line.starts_with("///") && is_public_item(&code, at, is_exported))
            {
                errors.push(format!("{}:{}: rustdoc cannot open {path}", file.path, at + 1));
            }
        }
    }
    errors
}

#[test]
fn the_guides_are_in_rustdoc_and_their_links_work() {
    assert_no_errors(&check_guides(SourceTree::load(), REPORTS));
}

#[test]
fn public_documentation_names_no_path_in_the_repository() {
    assert_no_errors(&check_comments(SourceTree::load()));
}

#[test]
fn a_missing_guide_or_a_dead_link_is_detected() {
    let with = |path: &str, text: &str| {
        let list = (GUIDES, "\"[i]: #x\"\nguides! {\n a \"\" \"a\" \"b-c\";\n}");
        let index = (INDEX, "[a][a] [i][i]\n[a]: a.md\n[i]: internals/README.md\n");
        let internals = (INTERNALS_INDEX, "[c](c.md)");
        let page = ("docs/a.md", "## B c");
        let mut files = vec![list, index, internals, page];
        files.retain(|(other, _)| *other != path);
        files.push((path, text));
        check_guides(&SourceTree::of(&files), &[])
    };
    let index = "[i][i]\n[i]: internals/README.md\n[a]: a.md\n";
    assert_error(&with(INDEX, index), "no row links to [a]");
    assert_error(&with(INDEX, &format!("{index}[a][a] [b](b.md)")), "as [text][page]");
    assert_error(&with(INDEX, &format!("{index}[a][a] [b][b]\n[b]: b.md")), "add b to");
    assert_no_errors(&with("docs/internals/c.md", "`src/a.rs`"));
    let unlisted = with("docs/guides/u.md", "");
    assert_error(&unlisted[..1], "list it in docs/README.md");
    assert_error(&unlisted[1..], "add it to");
    assert_error(&with("docs/internals/new.md", ""), "list it in docs/internals/README.md");
    assert_no_errors(&with("docs/a.md", "# B c\n[x][a#b-c] [y](#b-c)\n[a#b-c]: a.md#b-c"));
    assert_error(&with("docs/a.md", "# B"), "no heading for #b-c");
    assert_error(&with("docs/a.md", "# B c\n[x](a.md)"), "cannot open a.md");
    assert_error(&with("docs/a.md", "# B c\n[x](#d)"), "dead link #d");
    assert_error(&with("docs/a.md", "# B c\n[x][a#d]"), "add a#d to");
    assert_error(&with("docs/a.md", "# B c\n[x][a]"), "`[a]: a.md`");
}

#[test]
fn a_path_in_public_documentation_is_detected() {
    let root = ("src/lib.rs", "mod a;\npub mod b;\npub use a::Shown;");
    let with = |path, text| check_comments(&SourceTree::of(&[root, (path, text)]));
    assert_error(
        &with("src/b.rs", "//! See `docs/a.md`."),
        "b.rs:1: rustdoc cannot open docs/a.md",
    );
    assert_error(&with("src/a.rs", "/// `a.rs`\npub struct Shown;"), "a.rs:1");
    assert_error(&with("src/a.rs", "pub enum Shown {\n    /// `a.rs`\n    A,\n}"), "a.rs:2");
    assert_error(&with("src/a.rs", "impl Shown {\n    /// `a.rs`\n    pub fn f() {}\n}"), "a.rs:2");
    assert_no_errors(&with("src/a.rs", "impl Shown {\n    /// `a.rs`\n    fn f() {}\n}"));
    assert_no_errors(&with("src/a.rs", "//! `a.rs`\n/// `a.rs`\npub struct Internal;"));
}
