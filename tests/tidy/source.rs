//! Loads the files of the repository.

use std::path::Path;
use std::sync::OnceLock;

use walkdir::{DirEntry, WalkDir};

use super::syntax::Syntax;

/// Folders with build results, which git ignores, or with generated code.
const IGNORED_FOLDERS: &[&str] = &[
    "target",
    "fuzz/target",
    "fuzz/artifacts",
    "fuzz/coverage",
    "crates/quorate-etcd/generate/target",
    "crates/quorate-etcd/src/proto",
];

pub(crate) struct SourceFile {
    /// The path from the root of the repository, with `/` as the separator.
    pub(crate) path: String,
    pub(crate) text: String,
    /// Whether the whole file is compiled only for tests, or is not a part of a library.
    pub(crate) is_all_test: bool,
    /// Parsing is slow, and the checks need the syntax of only a few test files.
    syntax: OnceLock<Syntax>,
}

impl SourceFile {
    pub(crate) fn is_rust(&self) -> bool {
        self.path.ends_with(".rs")
    }

    pub(crate) fn syntax(&self) -> &Syntax {
        self.syntax.get_or_init(|| {
            let syntax = Syntax::parse(&self.path, &self.text);
            syntax.unwrap_or_else(|error| panic!("{}: {error}", self.path))
        })
    }

    /// Returns the code that users compile, at the same positions as in `text`.
    pub(crate) fn shipped(&self) -> &str {
        if self.is_all_test { "" } else { &self.syntax().shipped }
    }

    /// Returns whether the byte at `at` is part of a test item, including its comments.
    pub(crate) fn is_test(&self, at: usize) -> bool {
        self.is_all_test || self.syntax().tests.iter().any(|item| item.contains(&at))
    }

    /// Returns the items at the top level of a Rust file.
    pub(crate) fn items(&self) -> Vec<syn::Item> {
        syn::parse_file(&self.text).unwrap().items
    }
}

/// All files that are not ignored, sorted by path.
pub(crate) struct SourceTree(pub(crate) Vec<SourceFile>);

impl SourceTree {
    /// Returns this repository, which is read once for all tests.
    pub(crate) fn load() -> &'static Self {
        static TREE: OnceLock<SourceTree> = OnceLock::new();
        TREE.get_or_init(|| {
            let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
            Self::new(read_files(root))
        })
    }

    /// Creates an example repository, to test a check.
    pub(crate) fn of(files: &[(&str, &str)]) -> Self {
        Self::new(files.iter().map(|(path, text)| ((*path).into(), (*text).into())).collect())
    }

    fn new(mut found: Vec<(String, String)>) -> Self {
        // A module comes after its parent, which decides whether the module is a test.
        found.sort_by_cached_key(|(path, _)| children_of(path));
        let mut test_modules: Vec<String> = Vec::new();
        let mut files = Vec::new();
        for (path, text) in found {
            let folder = format!("{}/", children_of(&path));
            let is_library =
                path.starts_with("src/") || (path.starts_with("crates/") && path.contains("/src/"));
            let is_all_test =
                !is_library || test_modules.iter().any(|module| folder.starts_with(module));
            let file = SourceFile { path, text, is_all_test, syntax: OnceLock::new() };
            if file.is_rust() && !is_all_test {
                let tests = file.syntax().modules.iter().filter(|module| module.is_test);
                test_modules.extend(tests.map(|module| format!("{folder}{}/", module.name)));
            }
            files.push(file);
        }
        files.sort_by(|left, right| left.path.cmp(&right.path));
        Self(files)
    }

    pub(crate) fn rust(&self) -> impl Iterator<Item = &SourceFile> {
        self.0.iter().filter(|file| file.is_rust())
    }

    pub(crate) fn get(&self, path: &str) -> Option<&SourceFile> {
        self.0.iter().find(|file| file.path == path)
    }

    /// Returns whether a file with this path exists, or a folder that contains a file.
    pub(crate) fn has(&self, path: &str) -> bool {
        let folder = format!("{}/", path.trim_end_matches('/'));
        self.0.iter().any(|file| file.path == path || file.path.starts_with(&folder))
    }
}

/// Returns the path and the text of each file. The text of a binary file is empty.
fn read_files(root: &Path) -> Vec<(String, String)> {
    let path_of = |entry: &DirEntry| {
        let path = entry.path().strip_prefix(root).unwrap().to_str().unwrap();
        path.replace(std::path::MAIN_SEPARATOR, "/")
    };
    let is_ours = |entry: &DirEntry| {
        let name = entry.file_name().to_str().unwrap();
        if entry.file_type().is_dir() {
            let is_hidden = name.starts_with('.') && name != ".ci" && name != ".cargo";
            !is_hidden && !IGNORED_FOLDERS.contains(&path_of(entry).as_str())
        } else {
            // In a Git work tree, `.git` is a file with a path of this machine.
            name != ".git"
        }
    };
    let entries = WalkDir::new(root).min_depth(1).into_iter().filter_entry(is_ours);
    let files = entries.map(Result::unwrap).filter(|entry| !entry.file_type().is_dir());
    let text_of = |file: &DirEntry| std::fs::read_to_string(file.path()).unwrap_or_default();
    files.map(|file| (path_of(&file), text_of(&file))).collect()
}

/// Returns the folder that contains the submodules of a file.
pub(crate) fn children_of(path: &str) -> String {
    let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
    match name {
        "mod.rs" | "lib.rs" | "main.rs" => folder.to_string(),
        _ => path.trim_end_matches(".rs").to_string(),
    }
}

fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

/// Returns the number of the line that contains the byte at `at`. The first line is 1.
pub(crate) fn line_of(text: &str, at: usize) -> usize {
    text.as_bytes()[..at].iter().filter(|byte| **byte == b'\n').count() + 1
}

/// Returns the positions of `word` in `code` where it is not a part of a longer word.
pub(crate) fn occurrences<'a>(code: &'a str, word: &'a str) -> impl Iterator<Item = usize> + 'a {
    let ends_in_word = word.bytes().last().is_some_and(is_word);
    code.match_indices(word).map(|(at, _)| at).filter(move |at| {
        let before = at.checked_sub(1).map(|before| code.as_bytes()[before]);
        let after = code.as_bytes().get(at + word.len());
        let is_prefix_of_word = ends_in_word && after.is_some_and(|byte| is_word(*byte));
        !is_prefix_of_word && !before.is_some_and(is_word)
    })
}

#[test]
fn test_items_and_test_modules_are_not_shipped() {
    let tree = SourceTree::of(&[
        ("src/lib.rs", "mod a;\n#[cfg(test)]\nmod b { fn x() {} }\nfn kept() {}\n"),
        ("src/a.rs", "#[cfg(test)]\nmod tests;\nfn kept() {}\n"),
        ("src/a/tests.rs", "fn y() {}\n"),
        ("src/c.rs", "#[cfg(any(test, feature = \"internals\"))]\npub mod d;\nfn kept() {}\n"),
        ("src/c/d.rs", "fn z() {}\n"),
        ("tests/z.rs", "fn z() {}\n"),
    ]);
    let shipped: Vec<_> = tree.0.iter().map(|file| file.shipped().contains("fn")).collect();
    assert_eq!(shipped, [true, false, true, false, true, false]);
    assert!(!tree.get("src/lib.rs").unwrap().shipped().contains("mod b"));
    let root = tree.get("src/lib.rs").unwrap();
    assert!(root.is_test(root.text.find("mod b").unwrap()));
}
