//! Prints the public items of a crate, one in each line. The argument is the JSON file of rustdoc.

use std::collections::BTreeSet;
use std::error::Error;

/// The automatic traits that the API does not promise. `Send`, `Sync` and `Unpin` are listed.
const OMITTED_TRAITS: [&str; 5] =
    ["Freeze", "RefUnwindSafe", "StructuralPartialEq", "UnsafeUnpin", "UnwindSafe"];

fn main() -> Result<(), Box<dyn Error>> {
    let json = std::env::args_os().nth(1).ok_or("usage: list-api RUSTDOC_JSON")?;
    let api = public_api::Builder::from_rustdoc_json(json).omit_blanket_impls(true).build()?;

    let mut trait_impls = BTreeSet::new();
    for item in api.items() {
        let line = item.to_string();
        if line.starts_with("impl") && line.contains(" for ") {
            trait_impls.insert(item.id());
        }
        // The implementation of a trait implies its methods.
        let is_implied = line.starts_with("pub fn ")
            && item.parent_id().is_some_and(|parent| trait_impls.contains(&parent));
        let is_omitted = OMITTED_TRAITS.iter().any(|name| line.contains(&format!("::{name} for ")));
        if !is_implied && !is_omitted {
            println!("{line}");
        }
    }
    Ok(())
}
