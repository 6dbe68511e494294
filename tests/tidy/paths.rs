//! Finds the `crate::..` and `super::..` paths in a source file, with groups expanded.

use super::source::{children_of, is_word, occurrences};

/// A path from the root of the crate, and its position in the code.
pub(crate) struct UsedPath {
    pub(crate) position: usize,
    pub(crate) path: Vec<String>,
}

/// Returns every path in `code` that starts with `crate` or `super`.
pub(crate) fn used_paths(file: &str, code: &str) -> Vec<UsedPath> {
    let home = module_of(file);
    let mut found = Vec::new();
    for at in occurrences(code, "crate::") {
        if !code[..at].ends_with("in ") {
            expand_use_tree(code, at + "crate::".len(), at, &[], &mut found);
        }
    }
    for at in occurrences(code, "super::").filter(|at| !code[..*at].ends_with("super::")) {
        let mut from = at;
        let mut base = home.clone();
        while code[from..].starts_with("super::") {
            base.pop();
            from += "super::".len();
        }
        expand_use_tree(code, from, at, &base, &mut found);
    }
    found
}

/// Returns the module path of a file: `node`, `driver`, `open` for `src/node/driver/open.rs`.
pub(crate) fn module_of(file: &str) -> Vec<String> {
    let path = children_of(file);
    path.split('/').skip(1).map(Into::into).collect()
}

/// Adds the paths of the use tree at `from`, such as `a::{b, c::d}`, to `bootstrap`.
///
/// Returns the position after the use tree.
fn expand_use_tree(
    code: &str,
    from: usize,
    position: usize,
    base: &[String],
    found: &mut Vec<UsedPath>,
) -> usize {
    let bytes = code.as_bytes();
    let mut path = base.to_vec();
    let mut from = from;
    loop {
        from += bytes[from..].iter().take_while(|byte| byte.is_ascii_whitespace()).count();
        if bytes.get(from) == Some(&b'{') {
            from += 1;
            while !matches!(bytes.get(from), None | Some(b'}')) {
                let end = expand_use_tree(code, from, position, &path, found);
                let rest = bytes[end..].iter().position(|byte| matches!(byte, b',' | b'}'));
                from = end + rest.unwrap_or(bytes.len() - end);
                from += usize::from(bytes.get(from) == Some(&b','));
                from += bytes[from..].iter().take_while(|byte| byte.is_ascii_whitespace()).count();
            }
            return (from + 1).min(bytes.len());
        }
        let len = bytes[from..].iter().take_while(|byte| is_word(**byte)).count();
        path.push(code[from..from + len].to_string());
        from += len;
        if !code[from..].starts_with("::") || len == 0 {
            found.push(UsedPath { position, path });
            return from;
        }
        from += 2;
    }
}

#[test]
fn groups_are_expanded_and_relative_paths_resolved() {
    let code = "use crate::{a::{b, c::D}, e};\nlet x = super::super::f::<T>();\npub(in crate::g)";
    let found = used_paths("src/node/driver/open.rs", code);
    let found: Vec<_> = found.iter().map(|named| named.path.join("::")).collect();
    assert_eq!(found, ["a::b", "a::c::D", "e", "node::f::"]);
}
