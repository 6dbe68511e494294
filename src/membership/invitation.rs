//! Invitations, with which new members join a running cluster.

use std::fmt;
use std::str::FromStr;

use bytes::{BufMut, Bytes, BytesMut};

use super::{ClusterView, ViewMember};
use crate::codec::{ByteReader, Encode, checksum, decode_all};
use crate::error::{Error, Result};
use crate::ids::{ClusterId, NodeId};

/// The start of the text form, with the version of the format.
const PREFIX: &str = "quorate1-";

/// What a new member needs to join a cluster: its id, and the addresses of the other members.
///
/// [`Members::invite`](crate::members::Members::invite) and
/// [`Members::replace`](crate::members::Members::replace) return it. Carry its text form to the
/// new machine, and pass it to [`Config::invitation`](crate::Config::invitation) there.
///
/// The first data directory that uses an invitation becomes the member. An unused invitation
/// expires after [`invitation_ttl`](crate::Config::invitation_ttl). The
/// [`Transport`](crate::Transport) authenticates the new member like every other one. Keep the text
/// private nevertheless: it contains the secrets by which members recognize a newer member list.
///
/// ```no_run
/// # fn example(node: quorate::Node) -> quorate::Result<()> {
/// let text = node.members().invite("d", "10.0.0.4:7000").wait()?.to_string();
///
/// // On the new machine:
/// let config = quorate::Config::new("d", "/var/lib/app/d").invitation(text.parse()?);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Invitation {
    cluster: ClusterId,
    /// The invited member, which `view` contains too.
    member: ViewMember,
    pub(crate) view: ClusterView,
}

impl Invitation {
    /// Creates the invitation of the member `id`. Returns `None` if the view does not contain it.
    pub(crate) fn new(cluster: ClusterId, id: NodeId, view: ClusterView) -> Option<Self> {
        Some(Self { cluster, member: view.get(id)?.clone(), view })
    }

    /// Returns the id of the cluster.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the id of the new member.
    pub fn id(&self) -> NodeId {
        self.member.id
    }

    /// Returns the name of the new member. It is empty if the member may choose its name.
    pub fn name(&self) -> &str {
        &self.member.name
    }

    /// Returns the address at which the other members expect the new member.
    pub fn address(&self) -> &str {
        &self.member.address
    }

    /// Checks that a node with this name can use the invitation, as opening the node does.
    ///
    /// # Errors
    ///
    /// [`is_config`](Error::is_config) if the invitation is for another name, or if it has no name
    /// and another member has this one.
    pub fn check_name(&self, name: &str) -> Result<()> {
        let invited = self.name();
        if !invited.is_empty() && invited != name {
            return Err(Error::config(format!(
                "name is {name:?}: the invitation is for {invited:?}"
            )));
        }
        match self.view.members.iter().find(|other| invited.is_empty() && other.name == name) {
            Some(other) => Err(Error::config(format!(
                "name is {name:?}, but member {} has this name: use another name",
                other.id
            ))),
            None => Ok(()),
        }
    }

    fn from_hex(hex: &str) -> Option<Self> {
        let byte = |pair: &[u8]| match pair {
            [high, low] => {
                let digit = |digit: &u8| char::from(*digit).to_digit(16);
                u8::try_from(digit(high)? << 4 | digit(low)?).ok()
            }
            _ => None,
        };
        let bytes: Vec<u8> = hex.as_bytes().chunks(2).map(byte).collect::<Option<_>>()?;
        let (content, sum) = bytes.split_last_chunk()?;
        if checksum(0, content) != u32::from_le_bytes(*sum) {
            return None;
        }
        let reader = ByteReader::new(Bytes::copy_from_slice(content));
        let ((cluster, id), view): (_, ClusterView) = decode_all(reader, "invitation").ok()?;
        Self::new(cluster, id, view).filter(|invitation| invitation.view.is_valid())
    }
}

/// Writes the invitation as one word of ASCII letters, digits and a hyphen.
impl fmt::Display for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = BytesMut::new();
        (self.cluster, self.member.id).encode_to(&mut bytes);
        self.view.encode_to(&mut bytes);
        let sum = checksum(0, &bytes);
        bytes.put_u32_le(sum);
        f.write_str(PREFIX)?;
        bytes.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// Reads the text form, ignoring white space around it. Fails with
/// [`is_invalid`](Error::is_invalid) if the text is incomplete or was changed.
impl FromStr for Invitation {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let Some(hex) = text.trim().strip_prefix(PREFIX) else {
            return Err(Error::invalid(format!("an invitation must start with {PREFIX:?}")));
        };
        Self::from_hex(hex).ok_or_else(|| {
            Error::invalid("the invitation is incomplete or damaged: copy all of its text again")
        })
    }
}

impl fmt::Debug for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Invitation")
            .field("cluster", &self.cluster)
            .field("id", &self.id())
            .field("name", &self.name())
            .field("address", &self.address())
            .finish_non_exhaustive()
    }
}

/// Reads the text form.
#[cfg(feature = "serde")]
impl<'de> serde::Deserialize<'de> for Invitation {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Incarnation, Index};

    fn invitation() -> Invitation {
        let member = |id, name: &str| ViewMember {
            id: NodeId::new(id),
            name: name.to_owned(),
            address: format!("{name}:7000"),
            ..ViewMember::default()
        };
        let (founders, members) = (vec![Incarnation::new(5)], vec![member(1, "a"), member(2, "b")]);
        let view = ClusterView { version: Index::new(9), founders, secrets: vec![3], members };
        Invitation::new(ClusterId::new(7), NodeId::new(2), view).unwrap()
    }

    #[test]
    fn the_text_form_is_read_back() {
        let read: Invitation = format!(" {}\n", invitation()).parse().unwrap();
        assert_eq!(read, invitation());
        assert_eq!((read.name(), read.address()), ("b", "b:7000"));
    }

    #[test]
    fn a_shortened_or_changed_text_is_rejected() {
        let text = invitation().to_string();
        for at in 0..text.len() {
            let (start, rest) = text.split_at(at);
            assert!(start.parse::<Invitation>().unwrap_err().is_invalid(), "{start}");
            for other in ['0', 'f', 'é'].into_iter().filter(|other| !rest.starts_with(*other)) {
                let changed = format!("{start}{other}{}", rest.split_at(1).1);
                assert!(changed.parse::<Invitation>().is_err(), "{changed}");
            }
        }
    }
}
