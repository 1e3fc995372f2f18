//! The balancer's control plane: turns the roster into routes and pools, and chooses a backend for each request.
//!
//! - [`pool`]: computes the routes and their pools, and finds the pool for a request. Start reading here.
//! - [`backend`]: one backend, with its health, load counters, retry budget and bandwidth limits.
//! - [`balance`]: the load balancing policies, which pick one backend of a pool.
//! - [`outlier`]: the findings of outlier detection, about backends that respond with errors.
//!
//! This crate does no I/O. The current time is an argument.

pub mod backend;
pub mod balance;
pub mod outlier;
pub mod pool;
