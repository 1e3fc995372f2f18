//! Releases that belong to the cluster, from the deploy script to the visitor.

mod basics;
mod campaign;
mod cloud;
mod laptop;
mod mishaps;
mod recovery;
mod rules;
mod speed;
mod stolen;
mod versions;
mod world;
