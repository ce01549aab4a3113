//! Compiles the .proto files in pure Rust: no `protoc` is needed.

use protox::prost::Message;

const SERDE: &str = "#[derive(serde::Serialize, serde::Deserialize)]";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = [
        "proto/internal.proto",
        "proto/raft_admin.proto",
        "proto/distribution.proto",
    ];
    let served = protox::compile(files, ["proto"])?;
    // For gRPC reflection. The comments are included, as `grpcurl … describe` shows them.
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), served.encode_to_vec())?;
    // Reflection leaves out the service of backups, which is not for people, and etcd's, of which the load generator is a
    // client.
    let public = [files[1], files[2], "proto/etcd.proto"];
    builder().compile_fds(protox::compile(public, ["proto"])?)?;
    // Only the messages between our own processes have checksums.
    let checked = [files[0], "proto/backup.proto"];
    builder()
        .codec_path("crate::checked_codec::CheckedCodec")
        .compile_fds(protox::compile(checked, ["proto"])?)?;
    Ok(())
}

fn builder() -> tonic_prost_build::Builder {
    tonic_prost_build::configure()
        .bytes(".")
        // Encode maps in a fixed order, so that replies to equal commands have equal bytes.
        .btree_map(".")
        // The timeline travels as JSON.
        .message_attribute(".rangekv.backup.Deletion", SERDE)
        .message_attribute(".rangekv.backup.PointId", SERDE)
        // So does the status.
        .message_attribute(".rangekv.internal.StoreResources", SERDE)
        // Stores keep these in small files.
        .message_attribute(".rangekv.internal.RunMark", SERDE)
        .boxed(".rangekv.backup.Answer.kind.continuous")
}
