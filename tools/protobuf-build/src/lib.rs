//! Generates the messages of the `raft` crate without `protoc`.
//!
//! The build script of `raft-proto` calls the crate `protobuf-build`, which runs a `protoc` binary
//! that is available on only some platforms. This crate replaces `protobuf-build`: it has the same
//! name, and provides the methods that the script calls. It parses the `.proto` file in Rust, and
//! uses the same code generator.
#![allow(clippy::disallowed_methods, reason = "part of a build script, which writes files")]

use std::path::PathBuf;
use std::{env, fs};

use protobuf_codegen_pure::Codegen;

/// The only `.proto` file of `raft-proto`, without its extension.
const MODULE: &str = "eraftpb";

/// The options of the code generator.
#[derive(Debug, Default)]
pub struct Builder(Codegen);

impl Builder {
    /// Creates a builder without input files.
    pub fn new() -> Self {
        Self::default()
    }

    /// Selects the directory with the `.proto` file.
    pub fn search_dir_for_protos(&mut self, dir: &str) -> &mut Self {
        self.0.input(format!("{dir}/{MODULE}.proto"));
        self
    }

    /// Adds directories in which imported files are searched.
    pub fn includes(&mut self, dirs: &[String]) -> &mut Self {
        self.0.includes(dirs);
        self
    }

    /// Does nothing, because Google's standard `.proto` files are built into the parser.
    pub fn include_google_protos(&mut self) -> &mut Self {
        self
    }

    /// Writes the module `protos` to `OUT_DIR`.
    pub fn generate(&mut self) {
        let out = PathBuf::from(env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR")).join("protos");
        fs::create_dir_all(&out).expect("cannot create the output directory");
        self.0.out_dir(&out).run().expect("cannot generate the messages");
        fs::write(out.join("mod.rs"), format!("pub mod {MODULE};\n")).expect("cannot write mod.rs");
    }
}
