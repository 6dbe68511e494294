//! Finds the `crate::..` and `super::..` paths in a source file, with groups expanded.

use proc_macro2::{Delimiter, TokenTree};

use super::source::{SourceTree, children_of};
use super::syntax::{is_ident, is_punct};

/// A path from the root of the crate, and its position in the code.
pub(crate) struct UsedPath {
    pub(crate) position: usize,
    pub(crate) path: Vec<String>,
}

/// Returns every path that starts with `crate` or `super`, also in the arguments of macros.
pub(crate) fn used_paths(file: &str, lists: &[Vec<TokenTree>]) -> Vec<UsedPath> {
    let home = module_of(file);
    let mut found = Vec::new();
    for list in lists {
        for (at, token) in list.iter().enumerate() {
            let is_root = is_ident(token, "crate") || is_ident(token, "super");
            if !is_root || !list.get(at + 1).is_some_and(|next| is_punct(next, ':')) {
                continue;
            }
            match &list[..at] {
                // A visibility such as `pub(in crate::a)` uses nothing.
                [only] if is_ident(only, "in") => {}
                [.., before, colon, _] if is_ident(before, "super") && is_punct(colon, ':') => {}
                _ => expand(&list[at..], token.span().byte_range().start, home.clone(), &mut found),
            }
        }
    }
    found.sort_by_key(|used| used.position);
    found
}

/// Returns the module path of a file: `node`, `driver`, `open` for `src/node/driver/open.rs`.
pub(crate) fn module_of(file: &str) -> Vec<String> {
    let path = children_of(file);
    path.split('/').skip_while(|part| *part != "src").skip(1).map(Into::into).collect()
}

/// Adds the paths at the start of `tokens`, such as `a::{b, c::d}`, which continue `path`.
fn expand(tokens: &[TokenTree], position: usize, mut path: Vec<String>, found: &mut Vec<UsedPath>) {
    match tokens.first() {
        Some(TokenTree::Group(group)) if group.delimiter() == Delimiter::Brace => {
            let list = Vec::from_iter(group.stream());
            for tree in list.split(|token| is_punct(token, ',')).filter(|tree| !tree.is_empty()) {
                expand(tree, position, path.clone(), found);
            }
            return;
        }
        Some(TokenTree::Ident(name)) => {
            match name.to_string().as_str() {
                "crate" => path.clear(),
                "super" => path.truncate(path.len().saturating_sub(1)),
                name => path.push(name.to_owned()),
            }
            if let [_, first, second, rest @ ..] = tokens
                && is_punct(first, ':')
                && is_punct(second, ':')
            {
                return expand(rest, position, path, found);
            }
        }
        _ => {}
    }
    found.push(UsedPath { position, path });
}

#[test]
fn groups_are_expanded_and_relative_paths_resolved() {
    let code = "use crate::{a::{b, c::D}, e};\n\
                pub(in crate::g) fn f() { super::super::f::<T>(); m!(x, [crate::h::I]) }";
    let tree = SourceTree::of(&[("src/node/driver/open.rs", code)]);
    let found = Vec::from_iter(tree.0[0].syntax().paths.iter().map(|used| used.path.join("::")));
    assert_eq!(found, ["a::b", "a::c::D", "e", "node::f", "h::I"]);
}
