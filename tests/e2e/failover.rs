//! Balancers that vanish, leave and return, with a floating IP address or DNS records that follow them.

mod clouds;
mod leave;
mod newcomer;
mod site;
