//! Access to the operating system and the network for all other crates: sockets, DNS, HTTP clients, files and users.

pub mod address;
pub mod channel_body;
pub mod descriptors;
pub mod dns;
pub mod heartbeat;
pub mod http_client;
pub mod inherited;
pub mod local_address;
pub mod paths;
pub mod peer;
pub mod pem_file;
pub mod permissions;
pub mod probe;
pub mod procfs;
pub mod program;
pub mod sock_diag;
pub mod state_file;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod text;
pub mod time;
pub mod tls_client;
pub mod users;
pub mod watch;
