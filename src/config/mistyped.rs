//! Finds what a file of variables has left in a name or a path, such as a line end or a quote.
//!
//! Such a setting is refused, and never corrected. A node may have stored data under the mistyped
//! text, and the corrected text would lead to an empty directory or to another cluster.

use std::path::Path;

use crate::error::{Error, Result};

/// Checks the text of a setting that is a name.
///
/// # Errors
///
/// Fails if the name has a quote or an invisible character at either end, or contains a comment or
/// a variable.
pub fn check_name(setting: &str, name: &str) -> Result<()> {
    let Some(problem) = name_problem(name) else { return Ok(()) };
    Err(Error::config(format!("{setting} is {name:?}: {problem}: correct it")))
}

/// Checks the cluster token of a member without data, whose cluster may run with a mistyped one.
///
/// # Errors
///
/// Fails like [`check_name`].
pub fn check_token(setting: &str, token: &str) -> Result<()> {
    let Some(problem) = name_problem(token) else { return Ok(()) };
    Err(Error::config(format!(
        "{setting} is {token:?}: {problem}: correct it; to join members that run with this \
         token, start this member with * until it has joined"
    )))
}

/// Checks the text of a setting that is a path. `./` in front makes any first character valid.
///
/// # Errors
///
/// Fails like [`check_name`]. Also fails if the path contains a control character, if one of its
/// parts has an invisible character at either end, or if it begins with `~` or `%`.
pub fn check_path(setting: &str, path: &Path) -> Result<()> {
    let text = path.to_string_lossy();
    let mut parts = text.split(std::path::is_separator);
    let problem = if let Some(character) = text.chars().find(|character| character.is_control()) {
        format!("it contains the character {character:?}")
    } else if let Some(first) = text.chars().next().filter(|first| "~$%".contains(*first)) {
        format!("it begins with {first}, which only a shell expands")
    } else if let Some(problem) = name_problem(&text).or_else(|| parts.find_map(invisible_end)) {
        problem
    } else {
        return Ok(());
    };
    Err(Error::config(format!(
        "{setting} is {text:?}: {problem}: correct the path, and first move any files that exist \
         under the mistyped one"
    )))
}

fn name_problem(name: &str) -> Option<String> {
    // Editors and web pages replace plain quotes by those of the range.
    let is_quote = |character| matches!(character, '"' | '\'' | '‘'..='‟');
    // Kubernetes leaves `$(X)` as it is if `X` is undefined, and never expands `$X` or `${X}`.
    let problem = if name.starts_with('$') || name.contains("${") || name.contains("$(") {
        "it contains a variable that was not expanded"
    } else if name.contains(" # ") {
        "it contains a comment"
    } else if name.starts_with(is_quote) || name.ends_with(is_quote) {
        "it begins or ends with a quote"
    } else {
        return invisible_end(name);
    };
    Some(problem.to_owned())
}

fn invisible_end(text: &str) -> Option<String> {
    // The ranges are the marks without a width, which editors and web pages add.
    let is_invisible = |character: &char| {
        character.is_whitespace()
            || character.is_control()
            || matches!(character, '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}')
    };
    let ends = [text.chars().next(), text.chars().next_back()];
    let character = ends.into_iter().flatten().find(is_invisible)?;
    Some(format!("it has the stray character {character:?}"))
}
