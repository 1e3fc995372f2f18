//! scrimp: a load balancer that finds its backends by itself.
//!
//! # Layout
//!
//! The modules form layers. A module imports only from the layers below its own, which `tests/parts/layers.rs` checks.
//!
//! ```text
//!  S3, folder ◄── seed ──addresses──► gossip ──Roster──► pool ──Pools──► proxy ──► backends
//!  host:port                            ▲                    └────────► generate ──► nginx
//!                              Offer    │
//!  applications ◄── health ─────────────┤            admin shows the reports of all parts
//!  clouds ◄──── notice ─────Reaction────┘
//!
//!  programs   main  demo  tools      the commands
//!  node       node                   starts, connects and stops the parts of a node
//!  config     config                 reads file, environment and flags
//!  parts      seed  list  gossip  proxy  generate  health  notice  https  command  admin  migrate
//!                                    do not import each other
//!  decisions  pool  balance          compute pools from the roster, and choose a backend from a pool
//!  types      name  path  app  member  backend  certificate  report  account  address  document  dns
//!             heartbeat  http_client  inherited  local_address  log  cli  time  unverified
//!             watched
//! ```
//!
//! The folder `dataplane` has the modules that handle requests: `proxy`, `pool`, `balance` and the types that they use.
//!
//! Two values connect the parts, each through a `watch` channel: [`member::Roster`] (the members and their offers) and
//! [`pool::Pools`] (the backends that can serve each route). Both are immutable snapshots, so readers need no locks and
//! always see the newest state. [`watched::Watched`] reads such a channel.
//!
//! # Rules
//!
//! - `proxy` and `generate` do not know the gossip, and `gossip` does not know pools.
//! - Modules that only decide do no input or output, and get time and randomness as arguments.
//! - Only `config` and the commands read settings from the environment.
//! - Text from the network gets into templates, logs and file names only as one of the checked types of [`name`].
//!
//! # Terms
//!
//! A *node* is one running scrimp: a *balancer* or a *backend*. An *application* is a service that a backend
//! *offers*. The *roster* is the members of the cluster as gossip sees them. A *pool* is the backends that can
//! serve one *route* (listen port, host, path prefix). A *seed* is an address at which a node can join; a *seed store*
//! keeps them. A *list* names backends that run no scrimp.

// These modules are a separate crate, because it is compiled for speed and everything else for size (see the profiles
// in Cargo.toml). Within this crate they are used like its own modules.
pub use scrimp_dataplane::{
    app, backend, balance, certificate, heartbeat, inherited, local_address, member, name, path, pool, proxy, report,
    time, watched,
};

pub mod account;
pub mod address;
pub mod admin;
pub mod cli;
pub mod command;
pub mod config;
pub mod demo;
pub mod dns;
pub mod document;
pub mod generate;
pub mod gossip;
pub mod health;
pub mod http_client;
pub mod https;
pub mod list;
pub mod log;
pub mod migrate;
pub mod node;
pub mod notice;
pub mod seed;
pub mod tools;
pub mod unverified;

#[cfg(test)]
mod tests {
    //! Helpers for the unit tests of this crate.

    use std::time::{Duration, Instant};

    /// Blocks until `condition` holds. Fails after 20 s.
    ///
    /// A test needs this to see that a dropped socket is closed. When another test starts a program, the child process
    /// has copies of all sockets until it calls `exec`.
    #[track_caller]
    pub(crate) fn until(what: &str, mut condition: impl FnMut() -> bool) {
        let start = Instant::now();
        while !condition() {
            assert!(start.elapsed() < Duration::from_secs(20), "not true within 20 s: {what}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Returns whether a process has ended. A zombie has ended too: it only waits to be reaped by its new parent.
    pub(crate) fn has_ended(process: i32) -> bool {
        std::fs::read_to_string(format!("/proc/{process}/stat")).map_or(true, |status| status.contains(") Z "))
    }
}
