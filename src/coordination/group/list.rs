//! The list of the members of a group, which shares its memory with earlier lists.
//!
//! The list is divided into chunks. A change copies only the pointers to the chunks and the
//! pointers in one chunk, so it is cheap even if the application keeps the previous list.

use std::fmt;
use std::ops::{Index, Range};
use std::sync::Arc;

use super::GroupMember;

/// A longer chunk is split. In a group of some thousands, both copies then have a similar size.
const MAX_CHUNK_LEN: usize = 128;

/// The members of a [`Group`](super::Group) at one time, in the order of their names.
///
/// A list never changes. It is cheap to clone and to keep, because the lists of a watcher share
/// their memory.
///
/// ```no_run
/// # async fn example(store: quorate::Store, request: usize) -> quorate::Result<()> {
/// let members = store.group("workers").members().await?;
/// if !members.is_empty() {
///     println!("{} is next", members[request % members.len()].name);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Default)]
pub struct GroupMembers {
    chunks: Arc<Vec<MemberChunk>>,
}

#[derive(Clone, Default)]
struct MemberChunk {
    /// The number of members in all earlier chunks.
    start: usize,
    /// Never empty between two changes.
    members: Arc<Vec<Arc<GroupMember>>>,
}

impl GroupMembers {
    /// Adds, replaces or removes the member `name`. Returns whether the list has changed.
    pub(super) fn set(&mut self, name: &str, member: Option<GroupMember>) -> bool {
        let later = self.chunks.partition_point(|chunk| chunk.members[0].name.as_str() <= name);
        let number = later.saturating_sub(1);
        let known = self.chunks.get(number).map_or(&[][..], |chunk| &chunk.members[..]);
        let position = known.partition_point(|known| known.name.as_str() < name);
        let previous = known.get(position).map(Arc::as_ref).filter(|known| known.name == name);
        if previous == member.as_ref() {
            return false;
        }
        let replaced = position..position + usize::from(previous.is_some());

        let chunks = Arc::make_mut(&mut self.chunks);
        if chunks.is_empty() {
            chunks.push(MemberChunk::default());
        }
        let mut start = chunks[number].start;
        let members = Arc::make_mut(&mut chunks[number].members);
        members.splice(replaced, member.map(Arc::new));
        if members.is_empty() {
            chunks.remove(number);
        } else if members.len() > MAX_CHUNK_LEN {
            let members = Arc::new(members.split_off(MAX_CHUNK_LEN / 2));
            chunks.insert(number + 1, MemberChunk { start, members });
        }
        for chunk in &mut chunks[number..] {
            chunk.start = start;
            start += chunk.members.len();
        }
        true
    }

    /// Returns the number of members.
    pub fn len(&self) -> usize {
        self.chunks.last().map_or(0, |chunk| chunk.start + chunk.members.len())
    }

    /// Returns whether the group has no members.
    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Returns the member at `index`, or `None` if the list is shorter. Indexing panics instead.
    pub fn get(&self, index: usize) -> Option<&GroupMember> {
        let later = self.chunks.partition_point(|chunk| chunk.start <= index);
        let chunk = self.chunks[..later].last()?;
        chunk.members.get(index - chunk.start).map(Arc::as_ref)
    }

    /// Returns the members in the order of their names.
    pub fn iter(&self) -> GroupMembersIter<'_> {
        GroupMembersIter { members: self, indexes: 0..self.len() }
    }
}

impl Index<usize> for GroupMembers {
    type Output = GroupMember;

    #[track_caller]
    fn index(&self, index: usize) -> &GroupMember {
        self.get(index).expect("the index must be less than the number of members")
    }
}

impl PartialEq for GroupMembers {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other)
    }
}

impl Eq for GroupMembers {}

impl fmt::Debug for GroupMembers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self).finish()
    }
}

#[cfg(feature = "serde")]
impl serde::Serialize for GroupMembers {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self)
    }
}

impl<'a> IntoIterator for &'a GroupMembers {
    type Item = &'a GroupMember;
    type IntoIter = GroupMembersIter<'a>;

    fn into_iter(self) -> GroupMembersIter<'a> {
        self.iter()
    }
}

/// An iterator over the members of a group, returned by [`GroupMembers::iter`].
#[derive(Clone, Debug)]
pub struct GroupMembersIter<'a> {
    members: &'a GroupMembers,
    indexes: Range<usize>,
}

impl<'a> Iterator for GroupMembersIter<'a> {
    type Item = &'a GroupMember;

    fn next(&mut self) -> Option<&'a GroupMember> {
        self.members.get(self.indexes.next()?)
    }

    fn nth(&mut self, skipped: usize) -> Option<&'a GroupMember> {
        self.members.get(self.indexes.nth(skipped)?)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.indexes.size_hint()
    }
}

impl ExactSizeIterator for GroupMembersIter<'_> {}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::base::ids::Revision;

    /// REC-100
    #[test]
    fn a_list_equals_a_sorted_map_and_its_clones_never_change() {
        let mut rng = fastrand::Rng::with_seed(7);
        let mut list = GroupMembers::default();
        let mut model = BTreeMap::new();
        for join_percent in [90, 0, 0, 0, 50] {
            let kept = list.clone();
            let kept_model = model.clone();
            for _ in 0..1500 {
                let name = rng.usize(..MAX_CHUNK_LEN * 3).to_string();
                let member = (rng.u8(..100) < join_percent).then(|| GroupMember {
                    name: name.clone(),
                    value: vec![rng.u8(..2)].into(),
                    joined_at: Revision::default(),
                });
                let previous = match member.clone() {
                    Some(member) => model.insert(name.clone(), member),
                    None => model.remove(&name),
                };
                assert_eq!(previous != member, list.set(&name, member.clone()));
                assert!(list.iter().eq(model.values()));
                assert_eq!(list.get(model.len()), None);
                assert_eq!(list.is_empty(), model.is_empty());
                assert!(list.chunks.iter().all(|chunk| chunk.members.len() <= MAX_CHUNK_LEN));
            }
            assert!(kept.iter().eq(kept_model.values()));
        }
    }
}
