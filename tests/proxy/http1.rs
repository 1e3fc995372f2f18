//! HTTP/1 through the proxy. Clients are plain sockets, origins real servers.

mod backend_states;
mod faults;
mod file_search;
mod limits;
mod messages;
mod parsing;
mod retries;
mod routes;
mod slow_clients;
mod upgrades;
mod uploads;

use support::http_proxy::GET;
