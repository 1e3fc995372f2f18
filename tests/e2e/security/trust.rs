//! Attacks on the promises of the threat model.

mod addresses;
mod aliases;
mod challenges;
mod eavesdropper;
mod limits;
mod links;
mod offers;
mod processor;
mod promises;
mod removals;
mod removed_machine;
mod renewal;
mod replay;
mod resources;
mod workers;
