//! Reads the log that etcd's restore writes. That log is the only reliable source of the member
//! list.
//!
//! Each record starts with its length in 8 bytes, of which the highest byte holds the padding
//! length. A restore writes one entry in term 1 for each member, and then a snapshot position. An
//! etcd server must elect a leader in a later term before it changes any data. So a later term
//! reveals that a server has used the log.

use std::io::Read;

use anyhow::{Context, Result, ensure};
use prost::Message;
use serde_json::Value;

use crate::settings::Url;

const METADATA_RECORD: i64 = 1;
const ENTRY_RECORD: i64 = 2;
const STATE_RECORD: i64 = 3;
const SNAPSHOT_RECORD: i64 = 5;

/// The maximum number of log bytes to read. A restore writes only a few hundred bytes per member.
const MAX_LOG_BYTES: u64 = 1 << 20;

#[derive(Message)]
struct EtcdRecord {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

/// Decodes only a record's first field. That is the member id in a metadata record, the term in a
/// state record, and the index in a snapshot record.
#[derive(Message)]
struct FirstField {
    #[prost(uint64, tag = "1")]
    number: u64,
}

#[derive(Message)]
struct EtcdEntry {
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(bytes = "vec", tag = "4")]
    change: Vec<u8>,
}

#[derive(Message)]
struct EtcdMemberChange {
    #[prost(uint64, tag = "3")]
    id: u64,
    #[prost(bytes = "vec", tag = "4")]
    json: Vec<u8>,
}

/// A member of the restored cluster.
pub(super) struct ListedMember {
    pub(super) name: String,
    pub(super) peer_urls: Vec<Url>,
    /// Whether the directory belongs to this member.
    pub(super) is_own: bool,
}

/// Returns the members in the log of a restore, or `None` if an etcd has written to the log.
pub(super) fn read_members(file: impl Read) -> Result<Option<Vec<ListedMember>>> {
    let mut bytes = Vec::new();
    file.take(MAX_LOG_BYTES).read_to_end(&mut bytes)?;
    let mut offset = 0;
    let mut own_id = None;
    let mut members = Vec::new();
    let mut has_snapshot = false;
    loop {
        let corrupt = move || format!("the record at byte {offset} is corrupt");
        let Some(record) = next_record(&bytes, &mut offset).with_context(corrupt)? else { break };
        let number =
            || FirstField::decode(&*record.data).map(|field| field.number).with_context(corrupt);
        match record.kind {
            METADATA_RECORD => own_id = Some(number()?),
            STATE_RECORD if number()? > 1 => return Ok(None),
            SNAPSHOT_RECORD => has_snapshot |= number()? > 0,
            ENTRY_RECORD => {
                let entry = EtcdEntry::decode(&*record.data).with_context(corrupt)?;
                if entry.term > 1 || has_snapshot {
                    return Ok(None);
                }
                members.push(decode_member(&entry.change, own_id).with_context(corrupt)?);
            }
            _ => {}
        }
    }
    Ok(has_snapshot.then_some(members))
}

/// Returns the record at `offset`, and advances `offset`. Returns `None` if only zeros remain.
fn next_record(log: &[u8], offset: &mut usize) -> Result<Option<EtcdRecord>> {
    let rest = log.get(*offset..).unwrap_or_default();
    let Some((length, rest)) =
        rest.split_first_chunk::<8>().filter(|(length, _)| **length != [0; 8])
    else {
        ensure!(rest.iter().all(|byte| *byte == 0), "data follows the end of the log");
        return Ok(None);
    };
    let padding = usize::from(length[7] & 7);
    let length = usize::try_from(u64::from_le_bytes(*length) & (u64::MAX >> 8))?;
    let record = EtcdRecord::decode(rest.get(..length).context("it is incomplete")?)?;
    *offset += 8 + length + padding;
    Ok(Some(record))
}

fn decode_member(change: &[u8], own_id: Option<u64>) -> Result<ListedMember> {
    let change = EtcdMemberChange::decode(change)?;
    let json: Value = serde_json::from_slice(&change.json)?;
    let urls = json["peerURLs"].as_array().context("a member has no peer URLs")?;
    let parse = |url: &Value| url.as_str().unwrap_or_default().parse();
    Ok(ListedMember {
        name: json["name"].as_str().unwrap_or_default().to_owned(),
        peer_urls: urls.iter().map(parse).collect::<Result<_>>()?,
        is_own: own_id == Some(change.id),
    })
}
