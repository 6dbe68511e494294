//! A parser for the restriction of a command in test scripts.
//!
//! ```text
//! client=NAME/ORIGIN/SEQUENCE[/WATERMARK]    the stamp of a client; the watermark is 1 by default
//! leases=all                                 the client can use all leases
//! keys=KEY,KEY..END,..                       the keys that the leases of the command may have
//! if=KEY:VALUE  if=KEY                       the attribute has this value, or does not exist
//! ```

use std::error::Error;

use bytes::Bytes;
use goldenscript::ArgumentConsumer;

use crate::base::ids::Index;
use crate::mvcc::{KeyRange, RangeSet};
use crate::state_machine::{ClientStamp, Restriction};

pub(super) fn parse(args: &mut ArgumentConsumer<'_>) -> Result<Restriction, Box<dyn Error>> {
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    let mut restriction = Restriction::default();
    restriction.attributes.extend(args.take_key("if").map(|text| match text.split_once(':') {
        Some((key, value)) => (bytes(key), Some(bytes(value))),
        None => (bytes(text), None),
    }));
    if let Some(ranges) = args.take_key("keys") {
        let set = restriction.lease_keys.insert(RangeSet::default());
        for range in ranges.split(',') {
            let (start, end) = range.split_once("..").unwrap_or((range, ""));
            set.insert(&KeyRange::from_etcd(start, end));
        }
    }
    if let Some(stamp) = args.take_key("client") {
        let mut parts = stamp.split('/');
        let name = bytes(parts.next().unwrap_or_default());
        let mut number = || parts.next().unwrap_or("1").parse();
        let origin = Index::new(number()?);
        let sequence = number()?;
        let watermark = number()?;
        let owns_all_leases = args.take_key("leases") == Some("all");
        restriction.client = Some(ClientStamp {
            name,
            owns_all_leases,
            origin,
            sequence,
            watermark,
            address: "host:1".into(),
        });
    }
    Ok(restriction)
}
