//! The messages and services that are generated from `proto/csi.proto`.

tonic::include_proto!("csi.v1");
