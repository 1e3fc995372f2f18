//! The parts of a node other than the proxy, in the test's process.
#![allow(clippy::print_stdout, clippy::print_stderr)]

mod admin;
mod check_provider;
mod clock;
mod config;
mod contributor;
mod dns;
mod docs;
mod floating;
mod fuzz;
mod generate;
mod gossip;
mod haproxy;
mod invariants;
mod paths;
mod pools;
mod public_address;
mod seed;
mod specifications;
