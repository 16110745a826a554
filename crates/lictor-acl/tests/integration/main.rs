//! Tests of ACL rules and decisions, through the public API. They form one binary, which is compiled and linked once.

mod reference_model;
mod rules;
