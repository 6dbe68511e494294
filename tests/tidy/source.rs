//! Loads the files of the repository, and blanks out comments, literals and test code.

use std::ops::Range;
use std::path::Path;
use std::sync::OnceLock;

/// Folders with build results, which git ignores, or with generated code.
const IGNORED_FOLDERS: &[&str] = &[
    "target",
    "fuzz/target",
    "fuzz/artifacts",
    "fuzz/coverage",
    "crates/quorate-etcd/generate/target",
    "crates/quorate-etcd/src/proto",
];

/// Attributes of items that are compiled only for tests.
/// The spaces replace the literal `"internals"`, which is blanked out in `SourceFile::code`.
const TEST_ATTRIBUTES: &[&str] =
    &["#[cfg(test)]", concat!("#[cfg(any(test, feature = ", "           ", "))]")];

/// A file. `code` and `shipped` have the same length as `text`, with spaces for omitted parts.
pub(crate) struct SourceFile {
    /// The path from the root of the repository, with `/` as the separator.
    pub(crate) path: String,
    pub(crate) text: String,
    /// The text without comments and literals. Empty unless this is a Rust file.
    pub(crate) code: String,
    /// The code without test items, as users compile it.
    pub(crate) shipped: String,
    /// The byte ranges of the items that are compiled only for tests.
    tests: Vec<Range<usize>>,
}

impl SourceFile {
    pub(crate) fn is_rust(&self) -> bool {
        self.path.ends_with(".rs")
    }

    /// Returns whether the whole file is compiled only for tests.
    pub(crate) fn is_all_test(&self) -> bool {
        self.tests.contains(&(0..self.text.len()))
    }

    /// Returns whether the byte at `at` is part of a test item, including its comments.
    pub(crate) fn is_test(&self, at: usize) -> bool {
        self.tests.iter().any(|item| item.contains(&at))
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
            let mut found = Vec::new();
            walk(root, "", &mut found);
            Self::new(found)
        })
    }

    /// Creates an example repository, to test a check.
    pub(crate) fn of(files: &[(&str, &str)]) -> Self {
        Self::new(files.iter().map(|(path, text)| ((*path).into(), (*text).into())).collect())
    }

    fn new(mut found: Vec<(String, String)>) -> Self {
        found.sort();
        let mut files: Vec<SourceFile> = found
            .into_iter()
            .map(|(path, text)| {
                let code = if path.ends_with(".rs") {
                    blank_comments_and_literals(&text)
                } else {
                    String::new()
                };
                let is_library = path.starts_with("src/")
                    || (path.starts_with("crates/") && path.contains("/src/"));
                let all = !is_library;
                let tests = if all {
                    std::iter::once(0..text.len()).collect()
                } else {
                    test_item_ranges(&code)
                };
                SourceFile { path, text, code, shipped: String::new(), tests }
            })
            .collect();
        let modules: Vec<String> = files.iter().flat_map(test_modules).collect();
        for file in &mut files {
            let under = |stem: &String| {
                file.path == format!("{stem}.rs") || file.path.starts_with(&format!("{stem}/"))
            };
            if modules.iter().any(under) {
                file.tests = std::iter::once(0..file.text.len()).collect();
            }
            let bytes = file.code.bytes().enumerate();
            let left =
                bytes.map(|(at, byte)| if file.is_test(at) { blank_byte(byte) } else { byte });
            file.shipped = String::from_utf8_lossy(&left.collect::<Vec<_>>()).into_owned();
        }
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

fn walk(folder: &Path, prefix: &str, found: &mut Vec<(String, String)>) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        let path = format!("{prefix}{name}");
        if entry.file_type().unwrap().is_dir() {
            let ours = !name.starts_with('.') || name == ".ci" || name == ".cargo";
            if ours && !IGNORED_FOLDERS.contains(&path.as_str()) {
                walk(&entry.path(), &format!("{path}/"), found);
            }
        } else if name == ".git" {
            // In a Git work tree, `.git` is a file with a path of this machine. Skip it.
        } else if let Ok(text) = std::fs::read_to_string(entry.path()) {
            found.push((path, text));
        } else {
            found.push((path, String::new())); // only the path of a binary file matters
        }
    }
}

/// Returns the folder that contains the submodules of a file.
pub(crate) fn children_of(path: &str) -> String {
    let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
    match name {
        "mod.rs" | "lib.rs" | "main.rs" => folder.to_string(),
        _ => path.trim_end_matches(".rs").to_string(),
    }
}

/// Returns the paths, without `.rs`, of the modules that a file declares only for tests.
fn test_modules(file: &SourceFile) -> Vec<String> {
    let folder = children_of(&file.path);
    let mut modules = Vec::new();
    let mut follows_test_attribute = false;
    for line in file.code.lines().map(str::trim) {
        let public = line.strip_prefix("pub ").or_else(|| line.strip_prefix("pub(crate) "));
        let module = public.unwrap_or(line).strip_prefix("mod ");
        let module = module.and_then(|rest| rest.strip_suffix(';'));
        match module {
            Some(name) if follows_test_attribute => modules.push(format!("{folder}/{name}")),
            _ => {}
        }
        follows_test_attribute =
            TEST_ATTRIBUTES.contains(&line) || (follows_test_attribute && line.starts_with("#["));
    }
    modules
}

/// Returns a space, or the byte itself if it is a line break.
fn blank_byte(byte: u8) -> u8 {
    if byte == b'\n' { b'\n' } else { b' ' }
}

/// Replaces comments and literals by spaces. The length stays the same.
fn blank_comments_and_literals(text: &str) -> String {
    let bytes = text.as_bytes();
    let mut code = Vec::with_capacity(bytes.len());
    while let Some(&byte) = bytes.get(code.len()) {
        let rest = &bytes[code.len()..];
        let in_word = code.last().is_some_and(|byte| is_word(*byte));
        let skip = if rest.starts_with(b"//") {
            rest.iter().position(|byte| *byte == b'\n').unwrap_or(rest.len())
        } else if rest.starts_with(b"/*") {
            block_comment_len(rest)
        } else if byte == b'"' {
            string_len(rest)
        } else if let Some(len) = raw_string_len(rest).filter(|_| !in_word) {
            len
        } else if byte == b'\'' {
            character_len(rest)
        } else {
            0
        };
        match skip {
            0 => code.push(byte),
            _ => code.extend(rest[..skip.min(rest.len())].iter().map(|byte| blank_byte(*byte))),
        }
    }
    String::from_utf8_lossy(&code).into_owned()
}

fn block_comment_len(rest: &[u8]) -> usize {
    let mut at = 0;
    let mut depth = 0_usize;
    while at < rest.len() {
        if rest[at..].starts_with(b"/*") {
            at += 2;
            depth += 1;
        } else if rest[at..].starts_with(b"*/") {
            at += 2;
            depth -= 1;
        } else {
            at += 1;
        }
        if depth == 0 {
            break;
        }
    }
    at
}

fn string_len(rest: &[u8]) -> usize {
    let mut at = 1;
    while let Some(byte) = rest.get(at) {
        match byte {
            b'\\' => at += 2,
            b'"' => return at + 1,
            _ => at += 1,
        }
    }
    rest.len()
}

/// Returns the length of a raw string such as `br#".."#`, or `None` if there is none at the start.
fn raw_string_len(rest: &[u8]) -> Option<usize> {
    let after = rest.strip_prefix(b"b").unwrap_or(rest).strip_prefix(b"r")?;
    let hashes = after.iter().take_while(|byte| **byte == b'#').count();
    if after.get(hashes) != Some(&b'"') {
        return None;
    }
    let open = rest.len() - after.len() + hashes + 1;
    let close = format!("\"{}", "#".repeat(hashes));
    let found = rest[open..].windows(close.len()).position(|window| window == close.as_bytes());
    Some(found.map_or(rest.len(), |at| open + at + close.len()))
}

/// Returns the length of a character literal, or 0 for the start of a lifetime.
fn character_len(rest: &[u8]) -> usize {
    if rest.get(1) == Some(&b'\\') {
        let close = rest.iter().skip(3).position(|byte| *byte == b'\'');
        return close.map_or(0, |at| at + 4);
    }
    let width = std::str::from_utf8(&rest[1..rest.len().min(5)])
        .or_else(|error| std::str::from_utf8(&rest[1..1 + error.valid_up_to()]))
        .ok()
        .and_then(|text| text.chars().next())
        .map_or(0, char::len_utf8);
    if width > 0 && rest.get(1 + width) == Some(&b'\'') { width + 2 } else { 0 }
}

pub(crate) fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

/// Returns the positions of all items with one of the attributes in [`TEST_ATTRIBUTES`].
fn test_item_ranges(code: &str) -> Vec<Range<usize>> {
    let mut tests = Vec::new();
    for mark in TEST_ATTRIBUTES {
        let mut from = 0;
        while let Some(at) = code[from..].find(mark).map(|at| from + at) {
            from = item_end(code, at + mark.len());
            tests.push(at..from);
        }
    }
    tests
}

/// Returns the end of the item that starts at `from`, after its closing brace or semicolon.
fn item_end(code: &str, from: usize) -> usize {
    let mut round = 0;
    let mut curly = 0;
    for (at, byte) in code.bytes().enumerate().skip(from) {
        match byte {
            b'(' | b'[' => round += 1,
            b')' | b']' => round -= 1,
            b'{' => curly += 1,
            b'}' => curly -= 1,
            _ => {}
        }
        if curly == 0 && (byte == b'}' || (byte == b';' && round == 0)) {
            return at + 1;
        }
    }
    code.len()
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
fn comments_and_literals_are_blanked_out() {
    let text = "a /* \" /* b */ */ c // d\n\"e\\\"f\" g r#\"h\"i\"# j 'k' '\\'' l<'m> b'\"' n\n";
    let code = blank_comments_and_literals(text);
    assert_eq!(code.len(), text.len());
    assert_eq!(code.split_whitespace().collect::<String>(), "acgjl<'m>bn");
    assert_eq!(code.lines().count(), text.lines().count());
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
    let shipped: Vec<_> = tree.0.iter().map(|file| file.shipped.contains("fn")).collect();
    assert_eq!(shipped, [true, false, true, false, true, false]);
    assert!(!tree.get("src/lib.rs").unwrap().shipped.contains("mod b"));
    let root = tree.get("src/lib.rs").unwrap();
    assert!(root.is_test(root.text.find("mod b").unwrap()));
}
