//! The parts of a node other than the proxy, in the test's process.

mod admin;
mod config;
mod generate;
mod gossip;
mod haproxy;
mod layers;
mod paths;
mod seed;
