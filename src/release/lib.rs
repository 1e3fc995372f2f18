//! Decides which release of a site each machine runs, and whom it trusts for that.
//!
//! ```text
//! laptop ──SSH──► scrimp publish ──► balancer ◄──TLS── backend ◄──socket── applier ──► scrimp deploy
//!  signs            verifies          keeps, drives      relays             verifies again, as root
//! ```
//!
//! [`signed`] decides *what* may run: only what a deployer has signed. [`rollout`] decides *when* and *where*, and is
//! driven by a balancer. So a stolen balancer can choose among signed releases, but cannot add one.
//!
//! This module does no I/O.

pub mod digest;
pub mod relay;
pub mod rollout;
pub mod selector;
pub mod signed;
pub mod wire;
