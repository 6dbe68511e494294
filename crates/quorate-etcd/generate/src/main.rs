//! Writes `src/proto/*.rs` from `proto/*.proto`. It does not need `protoc`.
//!
//! Run `cargo run --manifest-path crates/quorate-etcd/generate/Cargo.toml`, and commit the result.

use std::error::Error;
use std::path::Path;

const FILES: [&str; 4] = ["rpc.proto", "lock.proto", "election.proto", "health.proto"];

fn main() -> Result<(), Box<dyn Error>> {
    let package = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let descriptors = protox::compile(FILES, [package.join("proto")])?;
    tonic_prost_build::configure()
        .bytes(".")
        .build_transport(false)
        .codec_path("crate::proto::SmallBufferCodec")
        .out_dir(package.join("src/proto"))
        .compile_fds(descriptors)?;
    Ok(())
}
