//! Address templates and the discovery of servers to join.
