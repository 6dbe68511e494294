//! Unit tests of `identity.rs`.

use super::*;
use bytes::Bytes;
use proptest::prelude::*;

use crate::testing::effort::proptest_cases;
use crate::testing::simulated_disk::MemoryDisk;

proptest! {
    #![proptest_config(proptest_cases(256))]

    #[test]
    fn reads_what_it_writes(
        (cluster, node, incarnation, boot) in any::<(u64, u64, u64, u64)>(),
        name in prop::option::of(".{1,63}|[a-z]{255}"),
    ) {
        let owner = Identity {
            cluster: ClusterId::new(cluster),
            node: NodeId::new(node),
            incarnation: Incarnation::new(incarnation),
            boot,
        };
        let disk = MemoryDisk::new();
        let dir = Path::new("");
        let identity = IdentityFile { format: Format::FIRST, owner, name };
        write(&disk, dir, &identity).unwrap();
        prop_assert_eq!(read(&disk, dir).unwrap(), Some(identity));
    }

    #[test]
    fn survives_any_bytes(header: Vec<u8>, text: Vec<u8>) {
        let _ = decode(Format::FIRST, ByteReader::new(Bytes::from(header)), &text);
    }
}
