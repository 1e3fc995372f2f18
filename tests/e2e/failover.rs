//! Balancers that vanish, leave and return, with a floating IP address or DNS records that follow them.

mod newcomer;
mod site;
