//! Reads a Rust file with `syn`, and keeps what the checks need.
//!
//! A syntax tree cannot leave its thread, so the tests share only these results. `syn` does not
//! parse the arguments of a macro, so a check that must see them reads the tokens.

use std::ops::Range;

use proc_macro2::{TokenStream, TokenTree};
use syn::spanned::Spanned;
use syn::visit::{self, Visit};

use super::paths::{UsedPath, used_paths};

/// Attributes of items that are compiled only for tests.
const TEST_ATTRIBUTES: [&str; 3] = [
    "#[cfg(test)]",
    r#"#[cfg(any(test, feature = "internals"))]"#,
    r#"#[cfg(any(test, feature = "test-util"))]"#,
];

pub(crate) struct Syntax {
    /// The text with spaces in place of comments, strings, characters and test items.
    pub(crate) shipped: String,
    /// The byte ranges of the items that are compiled only for tests.
    pub(crate) tests: Vec<Range<usize>>,
    pub(crate) modules: Vec<Module>,
    /// The paths outside of test items that start with `crate` or `super`.
    pub(crate) paths: Vec<UsedPath>,
}

/// A declaration `mod name;`.
pub(crate) struct Module {
    pub(crate) name: String,
    pub(crate) is_test: bool,
    /// Whether the module is `pub`, and not hidden from rustdoc.
    pub(crate) is_visible: bool,
}

impl Syntax {
    pub(crate) fn parse(path: &str, text: &str) -> syn::Result<Self> {
        let tokens: TokenStream = text.parse()?;
        let mut items = Items { text, test_start: None, tests: Vec::new(), modules: Vec::new() };
        items.visit_file(&syn::parse2(tokens.clone())?);
        let Items { tests, modules, .. } = items;
        let is_shipped = |at| !tests.iter().any(|item| item.contains(&at));

        let blank = |byte| if byte == b'\n' { byte } else { b' ' };
        let mut shipped = Vec::from_iter(text.bytes().map(blank));
        let lists = token_lists(tokens);
        for token in lists.iter().flatten() {
            let range = token.span().byte_range();
            let source = &text[range.clone()];
            // The tokens of a documentation comment have the span of the comment.
            let is_comment = source.starts_with("//") || source.starts_with("/*");
            let is_text = matches!(token, TokenTree::Literal(_))
                && !source.starts_with(|first: char| first.is_ascii_digit());
            if is_comment || is_text || !is_shipped(range.start) {
                continue;
            }
            if let TokenTree::Group(_) = token {
                shipped[range.start] = text.as_bytes()[range.start];
                shipped[range.end - 1] = text.as_bytes()[range.end - 1];
            } else {
                shipped[range].copy_from_slice(source.as_bytes());
            }
        }

        let mut paths = used_paths(path, &lists);
        paths.retain(|used| is_shipped(used.position));
        Ok(Self { shipped: String::from_utf8(shipped).unwrap(), tests, modules, paths })
    }
}

/// Collects the test items and the declarations of modules.
struct Items<'a> {
    text: &'a str,
    /// The position of the test attribute of the innermost node that is being visited.
    test_start: Option<usize>,
    tests: Vec<Range<usize>>,
    modules: Vec<Module>,
}

/// Implements the visits of the nodes that a test attribute can remove.
macro_rules! visit_removable {
    ($($method:ident: $node:ident),*) => {$(
        fn $method(&mut self, node: &syn::$node) {
            let outer = self.test_start.take();
            visit::$method(self, node);
            if let Some(start) = std::mem::replace(&mut self.test_start, outer) {
                self.tests.push(start..node.span().byte_range().end);
            }
        }
    )*};
}

impl Visit<'_> for Items<'_> {
    visit_removable! {
        visit_item: Item, visit_impl_item: ImplItem, visit_trait_item: TraitItem,
        visit_variant: Variant, visit_field: Field, visit_fn_arg: FnArg, visit_stmt: Stmt,
        visit_expr: Expr, visit_arm: Arm, visit_field_value: FieldValue, visit_field_pat: FieldPat
    }

    fn visit_attribute(&mut self, attribute: &syn::Attribute) {
        if attribute.path().is_ident("cfg")
            && TEST_ATTRIBUTES.contains(&source_of(self.text, attribute))
        {
            self.test_start = Some(attribute.span().byte_range().start);
        }
    }

    fn visit_item_mod(&mut self, module: &syn::ItemMod) {
        visit::visit_item_mod(self, module);
        if module.content.is_none() {
            let mut attributes = module.attrs.iter().map(|found| source_of(self.text, found));
            self.modules.push(Module {
                name: module.ident.to_string(),
                is_test: self.test_start.is_some(),
                is_visible: is_pub(&module.vis) && attributes.all(|text| text != "#[doc(hidden)]"),
            });
        }
    }
}

/// Returns the tokens, and the tokens inside each pair of brackets at any depth.
pub(crate) fn token_lists(tokens: TokenStream) -> Vec<Vec<TokenTree>> {
    let mut lists = Vec::new();
    let mut pending = vec![tokens];
    while let Some(tokens) = pending.pop() {
        let list = Vec::from_iter(tokens);
        for token in &list {
            if let TokenTree::Group(group) = token {
                pending.push(group.stream());
            }
        }
        lists.push(list);
    }
    lists
}

pub(crate) fn is_punct(token: &TokenTree, wanted: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == wanted)
}

pub(crate) fn is_ident(token: &TokenTree, wanted: &str) -> bool {
    matches!(token, TokenTree::Ident(ident) if ident == wanted)
}

/// Returns the value of a token that is a string literal.
pub(crate) fn string_of(token: &TokenTree) -> Option<String> {
    syn::parse2::<syn::LitStr>(token.clone().into()).ok().map(|literal| literal.value())
}

pub(crate) fn is_pub(visibility: &syn::Visibility) -> bool {
    matches!(visibility, syn::Visibility::Public(_))
}

/// Returns the part of `text` from which a node was parsed.
pub(crate) fn source_of<'a>(text: &'a str, node: &impl Spanned) -> &'a str {
    &text[node.span().byte_range()]
}

#[test]
fn comments_and_literals_are_blanked_out() {
    let text = "m!{a /* \" /* b */ */ c // é\n\"e\\\"f\" g r#\"h\"i\"# j 'k' '\\'' l<'m> b'\"' n\n\
                /// [o]\n1 / 2}";
    let code = Syntax::parse("src/a.rs", text).unwrap().shipped;
    assert_eq!(code.len(), text.len());
    assert_eq!(code.split_whitespace().collect::<String>(), "m!{acgjl<'m>n1/2}");
    assert_eq!(code.lines().count(), text.lines().count());
}

#[test]
fn a_test_attribute_removes_only_its_node() {
    let text = "struct A { #[cfg(test)] x: X, b: B }\n\
                fn f() { #[cfg(test)] x(); C { #[cfg(test)] x, d } }";
    let code = Syntax::parse("src/a.rs", text).unwrap().shipped;
    assert_eq!(code.split_whitespace().collect::<String>(), "structA{,b:B}fnf(){;C{,d}}");
}
