//! Attacks on the promises of the threat model.

mod renewal;
mod replay;
