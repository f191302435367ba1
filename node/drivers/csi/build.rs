//! Generates the gRPC servers from `proto/csi.proto`. That file has only the calls and fields of CSI 1 that the driver
//! uses. Messages that are equal on the wire share one definition.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(["csi.proto"], ["proto"])?;
    let builder = tonic_prost_build::configure().build_client(false).btree_map(".").emit_rerun_if_changed(false);
    Ok(builder.compile_fds(descriptors)?)
}
