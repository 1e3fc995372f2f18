//! The types that all parts share, and the decisions about them: applications, members, pools and load balancing.
//!
//! This crate does no I/O. Time and randomness are arguments.

pub mod app;
pub mod backend;
pub mod backoff;
pub mod balance;
pub mod certificate;
pub mod document;
pub mod member;
pub mod name;
pub mod path;
pub mod pool;
