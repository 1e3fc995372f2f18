//! Processes of the program, as users run them.
#![allow(clippy::print_stdout, clippy::print_stderr)]

/// Commands, their messages, and what people see of a cluster.
mod anywhere;
mod cli {
    mod bad_input;
    mod commands;
    mod demo;
    mod init;
    mod log;
    mod migrate;
    mod pages;
    mod readme;
    mod status_page;
}

/// Membership, on one host and on several.
mod cluster {
    mod addresses;
    mod destinations;
    mod faults;
    mod hosts;
    mod keys;
    mod settings;
}

/// Applications and nodes that start, stop and are replaced.
mod deploy {
    mod accidents;
    mod departures;
    mod drain;
    mod notices;
    mod program;
    mod several;
    mod upgrade;
}

/// Seed stores, and backends that run no scrimp.
mod discovery {
    mod lists;
    mod s3;
}

mod failover;

mod generate;

/// Certificates from files and from a certificate authority.
mod https {
    mod acme;
    mod tls;
}

mod monitoring;
mod program_site;
mod sites;

/// Each protocol through a balancer, and the balancer's limits.
mod traffic {
    mod http;
    mod limits;
    mod overload;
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
