//! Supervises the user's programs on a backend: starts them, restarts them after a crash, and replaces them in a
//! deploy.
//!
//! - [`programs`] holds all programs of the node, and adds and removes them.
//! - [`program`] supervises one program. It updates the node's offer, which the crate `scrimp-offer` maintains, so that
//!   balancers send requests to the right process.
//! - [`process`] starts and stops the operating system's processes, as the program's user.

pub mod process;
pub mod program;
pub mod programs;
