//! Releases that belong to the cluster, from the deploy script to the visitor.

mod basics;
mod laptop;
mod world;
