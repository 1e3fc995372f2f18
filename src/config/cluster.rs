//! Reads `[cluster]`: the name, the seeds and the keys of the cluster.

use std::collections::HashSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use scrimp_model::Failure;
use scrimp_model::key::ClusterKey;
use scrimp_model::member::Role;
use scrimp_model::name::ClusterName;
use scrimp_model::pass::Credentials;
use scrimp_sys::address::Advertise;

use super::key::KeyFile;
use super::node::NodeConfig;
use super::section::Section;
use super::source::{from_flag_or_env, list_from_flag_or_env};
use super::tree::Node;
use super::{LIST_MAX, Sources, key, value};

/// The settings of `[cluster]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterConfig {
    /// The cluster's name.
    pub name: ClusterName,
    /// The seeds at which nodes find each other, without duplicates: `s3://…`, `file:///…` or `HOST:PORT`, in the
    /// canonical form that [`Sources::read_seed`] returns.
    pub seeds: Vec<String>,
    /// The cluster keys. The first one is in use, and the others are accepted too. An invited backend has none. Keys
    /// are not read for [`crate::Purpose::Inspect`].
    pub keys: Vec<ClusterKey>,
    /// The credential and the backend key of this node, if it is an invited backend.
    pub invited: Option<Credentials>,
    /// The file that holds the keys.
    pub key_path: Option<PathBuf>,
}

impl ClusterConfig {
    /// Whether the node has a cluster key or a backend key. Without a key, it can only use loopback addresses.
    #[must_use]
    pub fn has_key(&self) -> bool {
        self.invited.is_some() || !self.keys.is_empty()
    }

    /// Returns the addresses of the seeds.
    pub fn seed_urls(&self) -> impl Iterator<Item = &str> {
        self.seeds.iter().map(String::as_str)
    }
}

/// Decides whether the keys are read, and whether a missing key is an error.
#[derive(Clone, Copy)]
pub(super) enum KeysFor<'a> {
    /// Do not read the keys.
    None,
    /// Read the keys for this node. A missing key is an error, unless only this machine can reach the node.
    Node(&'a NodeConfig),
    /// Read the keys, but do not report a missing key. The node's settings have errors, so it is unknown whether it
    /// needs one.
    Unknown,
}

/// Reads `[cluster]`.
pub(super) fn read(
    mut section: Section<'_>,
    sources: &Sources<'_>,
    keys_for: KeysFor<'_>,
    role: Option<Role>,
) -> ClusterConfig {
    let flags = sources.flags;
    let env = sources.env;

    let name = from_flag_or_env(flags.cluster.as_deref(), "--cluster", "SCRIMP_CLUSTER", env);
    let name = section.take_or_override("name", name.as_ref(), value::parse);
    let name = name.unwrap_or_else(|| "default".parse().expect("\"default\" is a cluster name"));
    let seeds = read_seeds(&mut section, sources);

    let key = from_flag_or_env(flags.key.as_deref(), "--key", "SCRIMP_KEY", env);
    let key_path = section.take_or_override("key", key.as_ref(), |node| key::path_of_secret("key", node));
    let key_path = if section.was_given("key") { key_path } else { default_key(sources.etc) };
    let key_file = match (keys_for, &key_path) {
        (KeysFor::Node(_) | KeysFor::Unknown, Some(path)) => read_keys(&section, path, role),
        (KeysFor::Node(node), None) if !section.was_given("key") => {
            check_without_key(&section, node, &sources.etc.join("cluster.key"));
            None
        }
        _ => None,
    };
    section.finish();

    let (keys, invited) = match key_file {
        Some(KeyFile::Cluster(keys)) => (keys, None),
        Some(KeyFile::Backend(credentials)) => (Vec::new(), Some(credentials)),
        None => (Vec::new(), None),
    };
    ClusterConfig { name, seeds, keys, invited, key_path }
}

/// Reads the key file at `path`. Returns `None` and records errors if it is invalid, or does not fit the `role`.
fn read_keys(section: &Section<'_>, path: &Path, role: Option<Role>) -> Option<KeyFile> {
    match key::read_key_file(path) {
        Ok(KeyFile::Backend(_)) if role == Some(Role::Balancer) => {
            let message = format!(
                "{} has the key of a backend, and a balancer needs the cluster key: run `scrimp invite --lb` on a \
                 balancer, and join with that invitation",
                path.display()
            );
            section.add_error(section.position("key"), message);
            None
        }
        Ok(key_file) => Some(key_file),
        Err(errors) => {
            for error in errors {
                section.add_error(section.position("key"), error);
            }
            None
        }
    }
}

/// Reads `cluster.seeds`, and removes duplicates.
fn read_seeds(section: &mut Section<'_>, sources: &Sources<'_>) -> Vec<String> {
    let overrides = list_from_flag_or_env(&sources.flags.seeds, "--seed", "SCRIMP_SEED", sources.env);
    let seed = |node: &Node| read_seed(node, sources.read_seed);
    let mut seeds = section.take_list_or_override("seeds", overrides, seed).unwrap_or_default();

    let mut seen = HashSet::new();
    seeds.retain(|url| seen.insert(url.clone()));
    if seeds.len() > LIST_MAX {
        section.add_error(section.position("seeds"), format!("{} seeds, but at most {LIST_MAX} are used", seeds.len()));
    }
    seeds
}

fn read_seed(node: &Node, read: fn(&str) -> Result<String, Failure>) -> Result<String, String> {
    const EXPECTED: &str = "a seed: s3://BUCKET/PREFIX, file:///DIR or HOST:PORT";
    let given = value::text(node, EXPECTED)?;
    if given.is_empty() || given.contains(|c: char| c.is_whitespace() || c.is_control()) {
        // Do not show the value: it may contain access keys.
        let found = if given.is_empty() { "\"\"" } else { "a string with spaces in it" };
        return Err(format!("expected {EXPECTED}, found {found}"));
    }

    read(given).map_err(|failure| failure.to_string())
}

fn default_key(etc: &Path) -> Option<PathBuf> {
    let file = etc.join("cluster.key");
    // If the file exists but cannot be read, return it, so that reading it reports the error.
    (!key::is_missing(&file)).then_some(file)
}

/// Records an error if other machines can reach a node that has no key: without one, any machine could join.
fn check_without_key(section: &Section<'_>, node: &NodeConfig, file: &Path) {
    let is_local = |ip: &IpAddr| ip.to_canonical().is_loopback();
    let reachable_at = match &node.advertise {
        _ if !is_local(&node.bind.ip()) => Some(node.bind.to_string()),
        Advertise::Ip(ip) => (!is_local(ip)).then(|| ip.to_string()),
        Advertise::Addr(address) => (!is_local(&address.ip())).then(|| address.to_string()),
        Advertise::Ec2 => Some("ec2".to_owned()),
        // For these values of `node.advertise`, the address is known only at run time. The node checks then that other
        // machines cannot reach it.
        Advertise::Auto | Advertise::Interface(_) | Advertise::Ipv6 => None,
    };

    if let Some(address) = reachable_at {
        let file = file.display();
        section.add_error(
            section.position("key"),
            format!(
                "the key is missing, and a node without one must not be reachable from other machines (at {address}): \
                 `scrimp init` creates {file} on the first balancer, and `scrimp join` on other machines; or bind to 127.0.0.1"
            ),
        );
    }
}
