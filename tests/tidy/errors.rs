//! Checks that the table of the errors lists each kind once, and agrees with `is_transient`.

use syn::{ImplItem, Item};

use super::markdown::Page;
use super::source::{SourceTree, occurrences};
use super::syntax::source_of;
use super::{assert_error, assert_no_errors};

/// The file that defines `ErrorKind`.
const SOURCE: &str = "src/error.rs";

/// The page whose table rows begin with one or more kinds.
const PAGE: &str = "docs/reference/errors.md";

/// Returns each kind that the table lists, with the other cells of its row.
fn rows(page: &str) -> Vec<(&str, Vec<&str>)> {
    let mut found = Vec::new();
    for cells in Page::parse(page).rows.iter().filter(|cells| cells[0].starts_with('`')) {
        for kind in cells[0].split('`').skip(1).step_by(2) {
            found.push((kind, cells[1..].to_vec()));
        }
    }
    found
}

fn check_errors(tree: &SourceTree) -> Vec<String> {
    let file = tree.get(SOURCE).unwrap();
    let mut kinds = Vec::new();
    let mut transient = "";
    for item in file.items() {
        match item {
            Item::Enum(item) if item.ident == "ErrorKind" => {
                kinds.extend(item.variants.iter().map(|kind| source_of(&file.text, &kind.ident)));
            }
            Item::Impl(item) => {
                for member in item.items {
                    if let ImplItem::Fn(method) = member
                        && method.sig.ident == "is_transient"
                    {
                        transient = source_of(file.shipped(), &method.block);
                    }
                }
            }
            _ => {}
        }
    }
    let rows = rows(&tree.get(PAGE).unwrap().text);
    let mut errors = Vec::new();
    for kind in &kinds {
        let count = rows.iter().filter(|(listed, _)| listed == kind).count();
        if count != 1 {
            errors.push(format!("{PAGE}: {kind} has {count} rows instead of one"));
        }
    }
    for (kind, answers) in &rows {
        let is_transient = occurrences(transient, kind).next().is_some();
        if !kinds.contains(kind) {
            errors.push(format!("{PAGE}: {SOURCE} does not define {kind}"));
        } else if answers.len() != 3 || answers.contains(&"") {
            errors.push(format!("{PAGE}: the row of {kind} must answer all three questions"));
        } else if (answers[0] == "yes") != is_transient {
            errors.push(format!("{PAGE}: the row of {kind} contradicts `is_transient`"));
        }
    }
    errors
}

#[test]
fn every_kind_of_error_has_its_row() {
    assert_no_errors(&check_errors(SourceTree::load()));
}

#[test]
fn a_missing_or_wrong_row_is_detected() {
    let code = "pub enum ErrorKind {\n    /// Text.\n    Busy,\n    Old(u64),\n}\n\
                impl Error { pub fn is_transient() { matches!(kind, Busy) /* Old */ } }";
    let with = |rows: &str| {
        let page = format!("|a|b|c|d|\n|-|-|-|-|\n| `Busy` | yes | no | Wait. |\n{rows}");
        check_errors(&SourceTree::of(&[(SOURCE, code), (PAGE, &page)]))
    };
    let old = "| `Old` | no | no | Read. |\n";
    assert_no_errors(&with(old));
    assert_error(&with(""), "Old has 0 rows");
    assert_error(&with(&old.repeat(2)), "Old has 2 rows");
    assert_error(&with("| `Old`, `Gone` | no | no | Read. |"), "does not define Gone");
    assert_error(&with("| `Old` | no | | Read. |"), "all three questions");
    assert_error(&with("| `Old` | no | no |"), "all three questions");
    assert_error(&with("| `Old` | no | no | Read. | More. |"), "all three questions");
    assert_error(&with("| `Old` | yes | no | Read. |"), "contradicts `is_transient`");
}
