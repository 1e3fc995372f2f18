//! Balancers that vanish, leave and return, with a floating IP address or DNS records that follow them.

mod browser;
mod busy;
mod clouds;
mod deaths;
mod delegation;
mod handover;
mod leave;
mod newcomer;
mod partitions;
mod problems;
mod ready;
mod rest;
mod site;
mod visitors;
mod wildcard;
