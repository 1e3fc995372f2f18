//! Reads `lb.public-addresses`, `lb.standby-timeout`, `[lb.floating-ip]` and `[lb.dns]`.

use std::net::IpAddr;
use std::time::Duration;

use scrimp_failover::{Records, Settings};
use scrimp_model::name::Hostname;

use super::section::Section;
use super::tree::Node;
use super::value;

/// Maximum number of public addresses. The limit bounds the probes: every other balancer probes each address twice a
/// second.
const ADDRESSES_MAX: usize = 8;

/// Maximum number of DNS names. After a change, each name costs up to three API reads every 5 s, and providers have
/// rate limits.
const NAMES_MAX: usize = 16;

/// The default of `lb.standby-timeout`. It is longer than a reboot or the replacement of a spot instance takes.
const STANDBY_TIMEOUT: Duration = Duration::from_mins(15);

/// Reads the settings for failover between balancers from the table `[lb]`. If `needs_files`, the token files and
/// programs that they refer to must exist.
pub(super) fn read(lb: &mut Section<'_>, needs_files: bool) -> Settings {
    let public_addresses = public_addresses(lb);
    let floating = table(lb, "floating-ip").and_then(|section| super::floating::read(section, needs_files));
    let dns = table(lb, "dns").and_then(|section| records(section, needs_files));
    let standby_timeout = lb.take_or("standby-timeout", Some(STANDBY_TIMEOUT), standby_timeout).flatten();
    let settings = Settings { public_addresses, floating: floating.unwrap_or_default(), dns, standby_timeout };

    for own in settings.public_addresses.iter().flatten().filter(|own| settings.floating_addresses().contains(own)) {
        let message = format!("{own} is the floating address: list only this machine's own addresses");
        lb.add_error(lb.position("public-addresses"), message);
    }
    settings
}

fn standby_timeout(node: &Node) -> Result<Option<Duration>, String> {
    if value::text(node, "a duration like \"15m\", or \"off\"")? == "off" {
        return Ok(None);
    }
    value::duration(node, Duration::from_secs(1)..=Duration::from_hours(24)).map(Some)
}

/// Takes a table from `[lb]`. Returns `None` if it is missing, or if the value is not a table, which is recorded.
fn table<'n>(lb: &mut Section<'n>, key: &'static str) -> Option<Section<'n>> {
    let is_table = lb.has_table(key);
    let section = lb.section(key);
    is_table.then_some(section)
}

fn public_addresses(lb: &mut Section<'_>) -> Option<Vec<IpAddr>> {
    let addresses = distinct(lb.take_list("public-addresses", public_address)?);

    if addresses.is_empty() && !lb.is_invalid("public-addresses") {
        let message = "the list is empty: add the address at which clients reach this machine, or remove the setting";
        lb.add_error(lb.position("public-addresses"), message);
    }
    if addresses.len() > ADDRESSES_MAX {
        let message = format!("the list has more than {ADDRESSES_MAX} addresses: remove some");
        lb.add_error(lb.position("public-addresses"), message);
    }
    Some(addresses)
}

fn public_address(node: &Node) -> Result<IpAddr, String> {
    let address = value::ip(node)?.to_canonical();
    if address.is_unspecified() || address.is_multicast() {
        return Err(format!("clients cannot connect to {address}: write the address at which they reach this machine"));
    }
    Ok(address)
}

/// Reads `[lb.dns]`. Returns `None` if its provider has errors. Errors are recorded.
fn records(mut section: Section<'_>, needs_files: bool) -> Option<Records> {
    let provider = super::dns::read(&mut section, needs_files);

    let given = section.take_list("names", value::parse::<Hostname>);
    if given.is_none() {
        let message = "names is missing: list the names whose records follow the balancers, or write names = [] to \
                       use the provider only for wildcard certificates";
        section.add_error(section.own_position().clone(), message);
    }

    let names = distinct(given.unwrap_or_default());
    if names.len() > NAMES_MAX {
        let message = format!("the list has more than {NAMES_MAX} names: make the others CNAME records of one of them");
        section.add_error(section.position("names"), message);
    }

    section.finish();
    Some(Records { provider: provider?, names })
}

/// Sorts the values and drops repeated ones, so that equal settings compare as equal.
fn distinct<T: Ord>(mut values: Vec<T>) -> Vec<T> {
    values.sort();
    values.dedup();
    values
}
