//! Reads `[cluster]`: the name, the seeds and the keys of the cluster.

use std::collections::HashSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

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
    /// The cluster keys. The first one is in use, the others are accepted too. An invited backend has none. Keys are not
    /// read for [`crate::Purpose::Inspect`].
    pub keys: Vec<ClusterKey>,
    /// The pass and the key of an invited backend.
    pub invited: Option<Credentials>,
    /// The file that holds the keys.
    pub key_path: Option<PathBuf>,
}

impl ClusterConfig {
    /// Whether the node has a key of either kind. Without one, it can only use loopback addresses.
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
    /// Read the keys for this node. It needs one, unless only this machine can reach it.
    Node(&'a NodeConfig),
    /// Read the keys. Whether the node needs one is unknown, because its settings have errors.
    Unknown,
}

/// Reads `[cluster]`.
pub(super) fn read(
    mut section: Section<'_>,
    sources: &Sources<'_>,
    keys_for: KeysFor<'_>,
    role: Option<Role>,
) -> ClusterConfig {
    let (flags, env) = (sources.flags, sources.env);
    let name = from_flag_or_env(flags.cluster.as_deref(), "--cluster", "SCRIMP_CLUSTER", env);
    let name = section.take_or_override("name", name.as_ref(), value::word);
    let seeds = list_from_flag_or_env(&flags.seeds, "--seed", "SCRIMP_SEED", env);
    let seed = |node: &Node| read_seed(node, sources.read_seed);
    let mut seeds = section.take_list_or_override("seeds", seeds, seed).unwrap_or_default();
    let mut known = HashSet::new();
    seeds.retain(|url| known.insert(url.clone()));
    if seeds.len() > LIST_MAX {
        section.note(section.position("seeds"), format!("{} seeds, but at most {LIST_MAX} are used", seeds.len()));
    }
    let key = from_flag_or_env(flags.key.as_deref(), "--key", "SCRIMP_KEY", env);
    let key_path = section.take_or_override("key", key.as_ref(), |node| key::path_of_secret("key", node));
    let key_path = if section.was_given("key") { key_path } else { default_key(sources.etc) };
    let (mut keys, mut invited) = (Vec::new(), None);
    match &key_path {
        _ if matches!(keys_for, KeysFor::None) => {}
        Some(path) => match key::read_key_file(path) {
            Ok(KeyFile::Cluster(read)) => keys = read,
            Ok(KeyFile::Backend(_)) if role == Some(Role::Balancer) => {
                let message = format!(
                    "{} has the key of a backend, and a balancer needs the cluster key: run `scrimp invite --lb` on a \
                     balancer, and join with that invitation",
                    path.display()
                );
                section.note(section.position("key"), message);
            }
            Ok(KeyFile::Backend(read)) => invited = Some(read),
            Err(errors) => errors.into_iter().for_each(|error| section.note(section.position("key"), error)),
        },
        None if section.was_given("key") => {}
        None => {
            if let KeysFor::Node(node) = keys_for {
                check_without_key(&section, node, &sources.etc.join("cluster.key"));
            }
        }
    }
    section.finish();
    ClusterConfig {
        name: name.unwrap_or_else(|| "default".parse().expect("\"default\" is a cluster name")),
        seeds,
        keys,
        invited,
        key_path,
    }
}

fn read_seed(node: &Node, read: fn(&str) -> Result<String, String>) -> Result<String, String> {
    const EXPECTED: &str = "a seed: s3://BUCKET/PREFIX, file:///DIR or HOST:PORT";
    let given = value::text(node, EXPECTED)?;
    if given.is_empty() || given.contains(|c: char| c.is_whitespace() || c.is_control()) {
        // Do not show the value: it may contain access keys.
        let found = if given.is_empty() { "\"\"" } else { "a text with spaces in it" };
        return Err(format!("expected {EXPECTED}, found {found}"));
    }
    read(given)
}

fn default_key(etc: &Path) -> Option<PathBuf> {
    let file = etc.join("cluster.key");
    // If the file exists but cannot be read, return it, so that reading it reports the error.
    (!key::is_missing(&file)).then_some(file)
}

/// Records an error if other machines can reach a node that has no key: without one, any machine could join.
fn check_without_key(section: &Section<'_>, node: &NodeConfig, file: &Path) {
    let is_local = |ip: &IpAddr| ip.to_canonical().is_loopback();
    let open_to = match &node.advertise {
        _ if !is_local(&node.bind.ip()) => Some(node.bind.to_string()),
        Advertise::Ip(ip) => (!is_local(ip)).then(|| ip.to_string()),
        Advertise::Addr(address) => (!is_local(&address.ip())).then(|| address.to_string()),
        Advertise::Ec2 => Some("ec2".to_owned()),
        // These addresses are known only at run time. The node checks them then.
        Advertise::Auto | Advertise::Interface(_) | Advertise::Ipv6 => None,
    };
    if let Some(address) = open_to {
        let file = file.display();
        section.note(
            section.position("key"),
            format!(
                "the key is missing, and a node without one must not be reachable from other machines (at {address}): \
                 `scrimp init` creates {file} on the first balancer, and `scrimp join` on other machines; or bind to 127.0.0.1"
            ),
        );
    }
}
