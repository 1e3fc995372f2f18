//! Attacks on the promises of the threat model.

mod challenges;
mod limits;
mod renewal;
mod replay;
mod workers;
mod addresses;
mod aliases;
mod eavesdropper;
mod links;
mod offers;
mod removals;
