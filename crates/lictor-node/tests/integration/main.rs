//! Tests of a node with its threads, through the public API. They form one binary, which is compiled and linked once.

mod cluster;
mod log_streaming;
mod pipeline;
mod restore;
