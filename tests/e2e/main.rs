//! End-to-end tests: they run real scrimp processes as users do, including under faults and attacks. Only `tests/run`
//! builds these tests.
//!
//! Set `SCRIMP_TEST_PROGRAM` to run them against another binary.
#![allow(clippy::print_stdout, clippy::print_stderr)]

mod anywhere;

/// Commands, their messages, and the user-facing views of a cluster.
mod cli {
    mod bad_input;
    mod commands;
    mod demo;
    mod init;
    mod log;
    mod pages;
    mod readme;
    mod status_page;
    mod translate;
}

/// Membership, on one host and on several.
mod cluster {
    mod addresses;
    mod clear_text;
    mod destinations;
    mod faults;
    mod hosts;
    mod keys;
    mod reboot;
    mod routes;
    mod settings;
}

/// Applications and nodes that start, stop and are replaced.
mod deploy {
    mod accidents;
    mod campaign;
    mod checks;
    mod departures;
    mod drain;
    mod format_1;
    mod graceful;
    mod notices;
    mod one_process;
    mod own_site;
    mod program;
    mod releases;
    mod rollout;
    mod several;
    mod stop_signal;
    mod two_versions;
    mod upgrade;
    mod versions;
    mod warnings;
}

/// Seed stores, and backends that run no scrimp.
mod discovery {
    mod lists;
    mod local_ports;
    mod s3;
    mod store_access;
}

mod failover;
mod faults;
mod generate;

/// Certificates from files and from a certificate authority.
mod https {
    mod acme;
    mod certificates;
    mod tls;
}

mod monitoring;
mod program_site;
mod releases;

/// Attacks that try to open a service or to steal a secret.
mod security {
    mod access;
    mod admin;
    mod closed;
    mod login;
    mod translate;
    mod trust;
}

mod sites;
mod soak;

/// Each protocol through a balancer, and the balancer's limits.
mod traffic {
    mod bodies;
    mod http;
    mod limits;
    mod memory;
    mod messages;
    mod overload;
    pub(crate) mod retries;
    mod tcp;
    mod udp;
}

#[test]
#[ignore = "helper: other tests run it as their application"]
fn application() {
    support::application::serve();
    panic!("only other tests can start this helper");
}

/// Returns a node's `/v1/members` without the round-trip times, which change by themselves.
fn steady_members(node: &support::node::Node) -> serde_json::Value {
    let mut view = node.json("/v1/members");
    for member in view["members"].as_array_mut().unwrap() {
        member.as_object_mut().unwrap().remove("rtt_us");
    }
    view
}
