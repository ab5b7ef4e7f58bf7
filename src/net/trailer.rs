//! The protobuf messages of the package `nodenomad.trailer`.

include!(concat!(env!("OUT_DIR"), "/nodenomad.trailer.rs"));
