//! The listeners and protocols. They decode a request, pass it to [`crate::api`], and send the reply.
//!
//! Clients use `grpc` (over the streams of `listener`) or the `block_protocol`. `nodes` accepts the other nodes of the cluster, and
//! `scrape` serves the metrics. `decoded_size` tells both protocols how much memory a request will need.

pub(crate) mod block_protocol;
pub(crate) mod decoded_size;
pub(crate) mod grpc;
pub(crate) mod listener;
pub(crate) mod nodes;
pub(crate) mod scrape;
