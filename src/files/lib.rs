//! Serves a directory over HTTP, for an application with the key `files`.
//!
//! [`Site::find`] chooses and opens the file, with `scrimp_sys::paths`, which keeps each path inside the directory. `respond` lets
//! `tower-http` write the response: media type, validators, 304 and ranges. [`Server`] accepts the connections.

mod respond;
mod server;
mod site;

pub use server::Server;
pub use site::{Found, Miss, Site, Wanted};
