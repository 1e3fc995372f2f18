//! Attacks on the promises of the threat model.

mod challenges;
mod renewal;
mod replay;
mod workers;
