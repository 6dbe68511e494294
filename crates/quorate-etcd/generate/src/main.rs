//! Writes `src/proto/` from `proto/*.proto`. It does not need `protoc`.
//!
//! Run `cargo run --manifest-path crates/quorate-etcd/generate/Cargo.toml`, and commit the result.

use std::error::Error;
use std::path::Path;

use protox::prost::Message;

const FILES: [&str; 4] = ["rpc.proto", "lock.proto", "election.proto", "health.proto"];

fn main() -> Result<(), Box<dyn Error>> {
    let package = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut descriptors = protox::compile(FILES, [package.join("proto")])?;
    for file in &mut descriptors.file {
        file.source_code_info = None;
    }
    std::fs::write(package.join("src/proto/descriptors.bin"), descriptors.encode_to_vec())?;
    // JSON needs the name `peerURLs`, which would be `peer_ur_ls` in Rust.
    let messages = descriptors.file.iter_mut().flat_map(|file| &mut file.message_type);
    for field in messages.flat_map(|message| &mut message.field) {
        field.name = Some(field.name().replace("URLs", "_urls"));
    }
    tonic_prost_build::configure()
        .bytes(".")
        .build_transport(false)
        .codec_path("crate::proto::SmallBufferCodec")
        .out_dir(package.join("src/proto"))
        .compile_fds(descriptors)?;
    Ok(())
}
