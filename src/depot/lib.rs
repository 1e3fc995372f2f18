//! A balancer's depot: keeps the releases of all sites, and brings them to the machines.

pub mod parcels;
pub mod stores;
