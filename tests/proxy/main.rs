//! The proxy, in the test's process. Clients are plain sockets or real programs, and origins are real servers.
#![allow(clippy::print_stdout, clippy::print_stderr)]

mod explain;
mod fate;
mod grpc;
mod guards;
mod http1;
mod http2;
mod https;
mod proxy_protocol;
mod rules;
mod sites;
mod sticky;
mod tcp;
mod tls;
mod tls_writes;
mod tools;
mod udp;
