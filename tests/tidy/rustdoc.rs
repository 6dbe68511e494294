//! Checks that a reader of the published documentation can follow each of its references.

use std::cell::LazyCell;

use syn::spanned::Spanned;
use syn::{ImplItem, Item};

use super::markdown::{Link, Page};
use super::source::{SourceFile, SourceTree, children_of, occurrences};
use super::syntax::{is_pub, is_punct, source_of, string_of, token_lists};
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
const REPORTS: &[(&str, &str)] = &[("performance", "its commands name scripts in the repository")];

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
fn guides(tree: &SourceTree) -> Vec<Vec<String>> {
    let call = tree.get(GUIDES).unwrap().items().into_iter().find_map(|item| match item {
        Item::Macro(item) if item.mac.path.is_ident("guides") => Some(item.mac.tokens),
        _ => None,
    });
    let tokens = Vec::from_iter(call.unwrap());
    let rows = tokens.split(|token| is_punct(token, ';')).filter(|row| !row.is_empty());
    let rows = rows.map(|row| token_lists(row.iter().cloned().collect()));
    rows.map(|lists| lists.iter().flatten().filter_map(string_of).collect()).collect()
}

fn is_picture(name: &str) -> bool {
    name.ends_with(".svg")
}

fn check_guides(tree: &SourceTree, reports: &[(&str, &str)]) -> Vec<String> {
    let guides = guides(tree);
    let index = Page::parse(&tree.get(INDEX).unwrap().text);
    let internals = Page::parse(&tree.get(INTERNALS_INDEX).unwrap().text);

    let mut errors = check_index(tree, &index, &guides);
    let mut labels = Vec::new();
    for guide in &guides {
        labels.push((&*guide[0], guide[1].clone()));
        for name in &guide[2..] {
            if is_picture(name) {
                labels.push(("images/", name.clone()));
            } else {
                labels.push((&*guide[0], format!("{}#{name}", guide[1])));
            }
        }
    }
    for file in tree.0.iter().filter(|file| file.path != INDEX) {
        let page = file.path.strip_prefix("docs/").and_then(|name| name.strip_suffix(".md"));
        let Some(page) = page else { continue };
        let (folder, name) = page.split_at(page.find('/').map_or(0, |at| at + 1));
        if folder == "internals/" && file.path != INTERNALS_INDEX {
            if !internals.links.iter().any(|link| link.target == format!("{name}.md")) {
                errors.push(format!("{}: list it in {INTERNALS_INDEX}", file.path));
            }
        } else if !index.definitions.values().any(|target| *target == format!("{page}.md")) {
            errors.push(format!("{}: list it in {INDEX}", file.path));
        }
        if let Some(guide) = guides.iter().find(|guide| guide[..2] == [folder, name]) {
            let page = Page::parse(&file.text);
            let anchors = guide[2..].iter().filter(|name| !is_picture(name));
            let gone = anchors.filter(|anchor| !page.has_anchor(anchor));
            errors.extend(gone.map(|anchor| format!("{}: no heading for #{anchor}", file.path)));
            errors.extend(check_guide(file, &page, folder, &labels));
        } else if USER_FOLDERS.contains(&folder)
            && !reports.iter().any(|(report, _)| *report == name)
        {
            errors.push(format!("{}: add it to {GUIDES}, or move it to internals", file.path));
        }
    }
    errors
}

/// Checks that each link of the index works in the repository and in rustdoc.
fn check_index(tree: &SourceTree, index: &Page<'_>, guides: &[Vec<String>]) -> Vec<String> {
    let source = &tree.get(GUIDES).unwrap().text;
    let mut errors = Vec::new();
    for link in &index.links {
        let Some(label) = &link.label else {
            errors
                .push(format!("{INDEX}: link to a page as [text][page], which rustdoc can follow"));
            continue;
        };
        let is_guide = guides.iter().any(|guide| guide[1] == *label);
        if !is_guide && !source.contains(&format!("\"[{label}]: #")) {
            errors.push(format!("{INDEX}: add {label} to {GUIDES}"));
        }
        if link.target.is_empty() {
            errors.push(format!("{INDEX}: define the target of [{label}]"));
        }
    }
    for label in index.definitions.keys() {
        if !index.links.iter().any(|link| link.label.as_ref() == Some(label)) {
            errors.push(format!("{INDEX}: no row links to [{label}]"));
        }
    }
    errors
}

/// Checks that each link of a guide works in the repository and in rustdoc.
fn check_guide(
    file: &SourceFile,
    page: &Page<'_>,
    folder: &str,
    labels: &[(&str, String)],
) -> Vec<String> {
    let definition = |(target, label): &(&str, String)| {
        let (page, anchor) = label.split_at(label.find('#').unwrap_or(label.len()));
        let up = if folder.is_empty() { "" } else { "../" };
        let path = if *target == folder { String::new() } else { format!("{up}{target}") };
        let extension = if is_picture(page) { "" } else { ".md" };
        format!("[{label}]: {path}{page}{extension}{anchor}")
    };
    let definitions = Vec::from_iter(labels.iter().map(definition));
    let mut errors = Vec::new();
    for (number, line) in (1..).zip(file.text.lines()) {
        // Rustdoc does not show the path after a fence.
        let is_fence = page.code_blocks.iter().any(|block| block.line == number);
        if is_fence || definitions.iter().any(|known| known == line) {
            continue;
        }
        let mut report = |error| errors.push(format!("{}:{number}: {error}", file.path));
        if let Some(path) = repository_path(line) {
            report(format!("rustdoc cannot open {path}: link to a guide as [text][page#anchor]"));
            continue;
        }
        for Link { label, target, .. } in page.links.iter().filter(|link| link.line == number) {
            let Some(label) = label else {
                let is_anchor = target.strip_prefix('#').is_some_and(|name| page.has_anchor(name));
                if !is_anchor && !target.contains("://") {
                    report(format!("dead link {target}"));
                }
                continue;
            };
            match labels.iter().find(|known| known.1 == *label).map(definition) {
                None => report(format!("add {label} to {GUIDES}")),
                Some(wanted) if wanted == format!("[{label}]: {target}") => {}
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
        let mut modules = parent.syntax().modules.iter();
        is_public_module(tree, parent)
            && modules.any(|module| module.name == name && module.is_visible)
    })
}

/// Returns the node whose source, with its documentation, includes the line with this number.
fn node_in_line<'a, T: Spanned>(
    nodes: impl IntoIterator<Item = &'a T>,
    line: usize,
) -> Option<&'a T> {
    nodes
        .into_iter()
        .find(|node| (node.span().start().line..=node.span().end().line).contains(&line))
}

/// Returns whether the `///` comment in a line belongs to a public item or to its members.
///
/// `is_exported` receives the source of the item's name, or of the type or trait of an `impl`.
fn is_public_item(
    text: &str,
    items: &[Item],
    line: usize,
    is_exported: &impl Fn(&str) -> bool,
) -> bool {
    let is_public = |vis, name: &syn::Ident| is_pub(vis) && is_exported(source_of(text, name));
    match node_in_line(items, line) {
        Some(Item::Const(item)) => is_public(&item.vis, &item.ident),
        Some(Item::Enum(item)) => is_public(&item.vis, &item.ident),
        Some(Item::Fn(item)) => is_public(&item.vis, &item.sig.ident),
        Some(Item::Static(item)) => is_public(&item.vis, &item.ident),
        Some(Item::Trait(item)) => is_public(&item.vis, &item.ident),
        Some(Item::Type(item)) => is_public(&item.vis, &item.ident),
        Some(Item::Use(item)) => is_pub(&item.vis) && is_exported(source_of(text, &item.tree)),
        Some(Item::Struct(item)) => {
            is_public(&item.vis, &item.ident)
                && node_in_line(&item.fields, line).is_none_or(|field| is_pub(&field.vis))
        }
        Some(Item::Mod(item)) => match &item.content {
            Some((_, items)) if node_in_line(items, line).is_some() => {
                is_public_item(text, items, line, is_exported)
            }
            _ => is_public(&item.vis, &item.ident),
        },
        Some(Item::Impl(item)) => {
            let is_type_exported = is_exported(source_of(text, &item.self_ty));
            match (&item.trait_, node_in_line(&item.items, line)) {
                (Some((name, _)), _) => is_type_exported || is_exported(source_of(text, name)),
                (None, Some(ImplItem::Fn(member))) => is_type_exported && is_pub(&member.vis),
                (None, Some(ImplItem::Const(member))) => is_type_exported && is_pub(&member.vis),
                (None, _) => is_type_exported,
            }
        }
        // The requests of handles are internal.
        Some(Item::Macro(item)) if item.mac.path.is_ident("requests") => false,
        // Other macros define public items, such as the ids and the settings.
        Some(Item::Macro(item)) => node_in_line([&item.mac], line).is_some(),
        _ => false,
    }
}

fn check_comments(tree: &SourceTree) -> Vec<String> {
    let public: Vec<_> = tree.rust().filter(|file| is_public_module(tree, file)).collect();
    let mut errors = Vec::new();
    for file in tree.rust().filter(|file| !file.is_all_test) {
        let root = &file.path[..file.path.find("src/").unwrap() + "src/".len()];
        let is_public = public.iter().any(|module| module.path == file.path);
        // An item counts as exported if a public module names it outside of a `pub(crate) use`.
        let is_exported = |source: &str| {
            let mut names = source.split(|c: char| !c.is_alphanumeric() && c != '_');
            let modules = || public.iter().filter(|module| module.path.starts_with(root));
            let is_named = |name: &str| {
                let mut statements = modules()
                    .flat_map(|module| module.shipped().split(';'))
                    .filter(|statement| !statement.contains("pub(crate) use"));
                name.len() > 1
                    && statements.any(|statement| occurrences(statement, name).count() > 0)
            };
            is_public || names.any(is_named)
        };
        let items = LazyCell::new(|| file.items());
        for (at, line) in file.text.lines().map(str::trim_start).enumerate() {
            let Some(path) = repository_path(line) else { continue };
            if (line.starts_with("//!") && is_public)
                || (line.starts_with("///")
                    && is_public_item(&file.text, &items, at + 1, &is_exported))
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
        let list = (GUIDES, "m!(\"[i]: #x\");\nguides! {\n a \"\" \"a\" \"b-c\";\n}");
        let index = (INDEX, "[a][a] [i][i]\n\n[a]: a.md\n[i]: internals/README.md\n");
        let internals = (INTERNALS_INDEX, "[c](c.md)");
        let page = ("docs/a.md", "## B c");
        let mut files = vec![list, index, internals, page];
        files.retain(|(other, _)| *other != path);
        files.push((path, text));
        check_guides(&SourceTree::of(&files), &[])
    };
    let index = "[i][i]\n\n[i]: internals/README.md\n[a]: a.md\n\n";
    assert_error(&with(INDEX, index), "no row links to [a]");
    assert_error(&with(INDEX, &format!("{index}[a][a] [b](b.md)")), "as [text][page]");
    assert_error(&with(INDEX, &format!("{index}[a][a] [b][b]\n\n[b]: b.md")), "add b to");
    assert_error(&with(INDEX, "[x][a] [i][i]\n\n[i]: internals/README.md")[..1], "target of [a]");
    assert_no_errors(&with("docs/internals/c.md", "`src/a.rs`"));
    let unlisted = with("docs/guides/u.md", "");
    assert_error(&unlisted[..1], "list it in docs/README.md");
    assert_error(&unlisted[1..], "add it to");
    assert_error(&with("docs/internals/new.md", ""), "list it in docs/internals/README.md");
    assert_no_errors(&with("docs/a.md", "# B c\n[x][a#b-c] [y](#b-c)\n\n[a#b-c]: a.md#b-c"));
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
    assert_error(&with("src/a.rs", "impl Eq for Shown {\n/// `a.rs`\nfn f() {}\n}"), "a.rs:2");
    assert_error(&with("src/a.rs", "pub struct Shown {\n/// `a.rs`\npub a: A }"), "a.rs:2");
    assert_error(&with("src/a.rs", "ids! {\n    /// `a.rs`\n    Id\n}"), "a.rs:2");
    assert_no_errors(&with("src/a.rs", "pub struct Shown {\n/// `a.rs`\na: A }"));
    assert_no_errors(&with("src/a.rs", "impl Shown {\n    /// `a.rs`\n    fn f() {}\n}"));
    assert_no_errors(&with("src/a.rs", "//! `a.rs`\n/// `a.rs`\npub struct Internal;"));
}
