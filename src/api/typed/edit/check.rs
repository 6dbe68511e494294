//! Checks that two versions of a type can share their records.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::elements::stored_origins;
use super::probe::Prober;
use super::text::JsonText;
use super::{Recode, edit};
use crate::api::typed::{Json, encode, recode};
use crate::error::{Error, Result};

/// Checks that the old and the new version of a type can share records during a rollout.
///
/// Each sample is stored as [`Json`]. Both versions then [edit](super::super::TypedStore#edits) the
/// record in turn, and change it to each of their own samples. The time grows with the product of
/// the two numbers of samples.
///
/// The check sees only what the samples contain. So give each field a value other than its default
/// in one sample, include each variant, and include a sample with the defaults. A name that changes
/// without an `alias` looks like a removed and an added field, which pass if both are optional.
///
/// # Errors
///
/// [`is_invalid`](Error::is_invalid) if a version has no sample, cannot decode a record, reads
/// another value than was written, or loses a value of the other version. The text names the field
/// and quotes the record.
///
/// ```
/// use quorate::typed::check_type_change;
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Serialize, Deserialize)]
/// struct Old {
///     node: Option<u32>,
/// }
///
/// #[derive(Serialize, Deserialize)]
/// struct Renamed {
///     #[serde(rename = "node")]
///     attached_to: Option<u32>,
/// }
///
/// #[derive(Serialize, Deserialize)]
/// struct Aliased {
///     #[serde(alias = "node")]
///     attached_to: Option<u32>,
/// }
///
/// let old = [Old { node: Some(1) }, Old { node: None }];
/// check_type_change(&old, &[Renamed { attached_to: Some(2) }])?;
///
/// let error = check_type_change(&old, &[Aliased { attached_to: Some(2) }]).unwrap_err();
/// assert!(error.to_string().contains("the old type loses the field \"node\""));
/// # Ok::<(), quorate::Error>(())
/// ```
pub fn check_type_change<Old, New>(old_samples: &[Old], new_samples: &[New]) -> Result<()>
where
    Old: Serialize + DeserializeOwned,
    New: Serialize + DeserializeOwned,
{
    let old = TypeVersion::new("old", old_samples)?;
    let new = TypeVersion::new("new", new_samples)?;
    for (first, second) in [(&old, &new), (&new, &old)] {
        for sample in &first.samples {
            let stored = first.share(sample, sample, second)?;
            for other_sample in &second.samples {
                let stored = second.change(&stored, other_sample, first)?;
                first.change(&stored, sample, second)?;
            }
        }
    }
    Ok(())
}

struct TypeVersion {
    name: &'static str,
    recode: Recode,
    samples: Vec<String>,
}

impl TypeVersion {
    fn new<T: Serialize + DeserializeOwned>(name: &'static str, samples: &[T]) -> Result<Self> {
        if samples.is_empty() {
            return Err(Error::invalid(format!(
                "the {name} type has no sample: pass at least one"
            )));
        }
        let text = |sample| Ok(String::from_utf8_lossy(&encode(&Json, sample)?).into_owned());
        Ok(Self {
            name,
            recode: recode::<T>,
            samples: samples.iter().map(text).collect::<Result<_>>()?,
        })
    }

    fn read(&self, stored: &str) -> Result<String> {
        (self.recode)(stored.as_bytes()).map_err(|error| {
            let path = path_at(JsonText::new(stored), stored.as_ptr().addr() + error.column());
            self.failure("cannot decode", &path, stored).because(error)
        })
    }

    fn edit(&self, stored: &str, read: &str, new: &str) -> String {
        edit(self.recode, stored, read, new).text.unwrap_or_else(|| stored.to_owned())
    }

    /// Changes a record to `sample`, and then [shares](Self::share) it.
    fn change(&self, stored: &str, sample: &str, other: &Self) -> Result<String> {
        let stored = self.edit(stored, &self.read(stored)?, sample);
        let shared = self.share(&stored, sample, other)?;
        // A field that was set and then cleared is stored too, as `null`.
        other.read(&self.edit(&stored, &sample.replace(":null", ":0"), sample))?;
        Ok(shared)
    }

    /// Lets `other` read and write back a record in which this version has stored `sample`.
    fn share(&self, stored: &str, sample: &str, other: &Self) -> Result<String> {
        let read = other.read(stored)?;
        let record = JsonText::new(stored);
        let is_misread = |written: Option<JsonText<'_>>, read: Option<JsonText<'_>>| {
            let (Some(written), Some(read)) = (written, read) else { return false };
            !other.is_conversion(record, written, read)
        };
        if let Some(path) = find_difference(record, JsonText::new(&read), &is_misread) {
            return Err(other.failure("reads another value in", &path, stored));
        }

        let shared = other.edit(stored, &read, &read);
        let [expected, actual] = [self.read(sample)?, self.read(&shared)?];
        match find_difference(JsonText::new(&expected), JsonText::new(&actual), &|_, _| true) {
            Some(path) => {
                let cause = format!("the {} type has rewritten {stored}", other.name);
                Err(self.failure("loses", &path, &shared).because(Error::invalid(cause)))
            }
            None => Ok(shared),
        }
    }

    /// Returns whether this version means to read the part `written` of `record` as `read`.
    fn is_conversion(
        &self,
        record: JsonText<'_>,
        written: JsonText<'_>,
        read: JsonText<'_>,
    ) -> bool {
        if written.text.starts_with('"') && read.text.starts_with('"') {
            // `#[serde(other)]` reads every unknown name in the same way.
            let nonsense = record.splice([(written.text, r#""?0?0?""#.to_owned())]);
            return Prober::new(self.recode, record, 0).accepts(&nonsense);
        }
        let is_container = |value: JsonText<'_>| value.text.starts_with(['{', '[']);
        let [written_number, read_number] =
            [written, read].map(|value| value.text.trim_end_matches(".0"));
        written_number == read_number
            || (read.text != "null" && is_container(written) != is_container(read))
    }

    fn failure(&self, problem: &str, path: &str, stored: &str) -> Error {
        let path = path.trim_start_matches('.');
        let part =
            if path.is_empty() { "the value".to_owned() } else { format!("the field {path:?}") };
        Error::invalid(format!("the {} type {problem} {part} of the record {stored}", self.name))
    }
}

/// Decides whether a difference is a failure. `None` is a missing member or element.
type IsFailure<'f> = &'f dyn Fn(Option<JsonText<'_>>, Option<JsonText<'_>>) -> bool;

/// Returns the path of the first difference that is a failure.
fn find_difference(
    one: JsonText<'_>,
    other: JsonText<'_>,
    is_failure: IsFailure<'_>,
) -> Option<String> {
    if one.sorted() == other.sorted() {
        return None;
    }
    let pairs: Vec<_> = if let (Some(ones), Some(others)) = (one.members(), other.members()) {
        let added = others.keys().filter(|name| !ones.contains_key(*name));
        let pair = |name: &String| {
            (format!(".{name}"), [&ones, &others].map(|members| Some(members.get(name)?.value)))
        };
        ones.keys().chain(added).map(pair).collect()
    } else if let (Some(ones), Some(others)) = (one.elements(), other.elements()) {
        if ones.len() != others.len() && is_failure(Some(one), None) {
            return Some(String::new());
        }
        let pair = |(index, origin): (usize, Option<usize>)| {
            (format!("[{index}]"), [origin.map(|origin| ones[origin]), Some(others[index])])
        };
        stored_origins(&ones, &others).into_iter().enumerate().map(pair).collect()
    } else {
        return is_failure(Some(one), Some(other)).then(String::new);
    };
    pairs.into_iter().find_map(|(step, pair)| match pair {
        [Some(one), Some(other)] => {
            Some(format!("{step}{}", find_difference(one, other, is_failure)?))
        }
        [one, other] => is_failure(one, other).then_some(step),
    })
}

/// Returns the path of the innermost part of `value` that reaches the address `end`.
fn path_at(value: JsonText<'_>, end: usize) -> String {
    let members = value.members().into_iter().flatten();
    let members = members.map(|(name, member)| (format!(".{name}"), member.value));
    let elements = value.elements().into_iter().flatten().enumerate();
    let mut parts = members.chain(elements.map(|(index, element)| (format!("[{index}]"), element)));
    let part = parts.find(|(_, part)| (part.id()..=part.id() + part.text.len()).contains(&end));
    part.map_or_default(|(step, part)| format!("{step}{}", path_at(part, end)))
}
