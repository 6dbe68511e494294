//! The messages, servers and clients of the gRPC API.
//!
//! The package in `generate/` writes the included files from those in `proto/`. Do not edit them.

use std::marker::PhantomData;

use prost::Message;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::{ProstCodec, ProstDecoder, ProstEncoder};

/// The `.proto` files as an encoded `FileDescriptorSet`.
#[doc(hidden)]
pub const DESCRIPTORS: &[u8] = include_bytes!("proto/descriptors.bin");

macro_rules! generated_module {
    ($(#[$doc:meta])* $name:ident, $file:literal) => {
        $(#[$doc])*
        #[allow(
            missing_docs,
            clippy::all,
            clippy::pedantic,
            clippy::restriction,
            reason = "the code is generated"
        )]
        pub mod $name {
            include!($file);
        }
    };
}

generated_module! {
    /// Users, roles and permissions.
    authpb, "proto/authpb.rs"
}
generated_module! {
    /// The services KV, Watch, Lease, Cluster, Maintenance and Auth.
    etcdserverpb, "proto/etcdserverpb.rs"
}
generated_module! {
    /// The standard health service of gRPC.
    health, "proto/grpc.health.v1.rs"
}
generated_module! {
    /// Keys and events.
    mvccpb, "proto/mvccpb.rs"
}
generated_module! {
    /// The election service.
    v3electionpb, "proto/v3electionpb.rs"
}
generated_module! {
    /// The lock service.
    v3lockpb, "proto/v3lockpb.rs"
}

/// The codec of prost with small initial buffers.
///
/// With the default codec, every call and every idle stream would hold two buffers of 8 KiB.
#[derive(Default)]
struct SmallBufferCodec<T, U>(PhantomData<(T, U)>);

impl<T: Message + 'static, U: Message + Default + 'static> Codec for SmallBufferCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<T, U>::raw_encoder(buffer_settings())
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<T, U>::raw_decoder(buffer_settings())
    }
}

fn buffer_settings() -> BufferSettings {
    let initial_bytes = 512;
    let flush_bytes = 32 * 1024;
    BufferSettings::new(initial_bytes, flush_bytes)
}
