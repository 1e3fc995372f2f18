//! Decides which processes of this machine may connect to the loopback aliases: the local addresses that lead through a
//! tunnel to an application.
//!
//! A connection to an alias bypasses `clients`, `users` and all other access rules, and the application trusts its
//! `X-Forwarded-For`. So only the programs that apply those rules may connect: scrimp, and nginx or HAProxy. The kernel
//! reports the user of each client.

use std::net::SocketAddr;

use parking_lot::Mutex;
use scrimp_model::app::IpProtocol;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::sock_diag::user_of_client;
use scrimp_sys::users;
use tokio::sync::Notify;

const REFUSED: Kind = Kind::new("alias-client", Alerting::Never);

/// The nginx or HAProxy of generate mode, which connects to the loopback addresses (aliases) that lead into tunnels.
#[derive(Debug, Clone, Copy)]
pub struct ExternalProxy {
    /// The user ID of its worker processes, if known.
    pub user: Option<u32>,
    /// Whether nginx or HAProxy has listen ports for TCP applications.
    pub serves_tcp: bool,
}

/// Decides which local processes may connect to the loopback addresses (aliases) that lead into tunnels. Holds the
/// nginx or HAProxy that scrimp configures, or `None` if scrimp proxies in-process.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    proxy: Mutex<Option<ExternalProxy>>,
    /// Signals that a user was refused.
    pub(super) refused: Notify,
}

impl Gate {
    pub(super) fn set(&self, proxy: Option<ExternalProxy>) {
        *self.proxy.lock() = proxy;
    }

    /// Returns whether the socket at `client` may connect to the loopback address `alias`, which leads into a tunnel.
    /// Decides by the socket's user, and reports a refusal in the status.
    ///
    /// The kernel reports no user for a socket that is already closed, as nginx's socket is if nginx's own client sends
    /// its data and closes at once. In generate mode, a socket without a user is therefore admitted if `is_open`, which
    /// means that any process of this machine could reach the application through nginx anyway.
    pub(crate) fn admits(&self, protocol: IpProtocol, client: SocketAddr, alias: SocketAddr, is_open: bool) -> bool {
        let proxy = *self.proxy.lock();
        let Some(user) = user_of_client(protocol, client, alias) else {
            return is_open && proxy.is_some_and(|proxy| proxy.serves_tcp);
        };

        let is_trusted = users::is_root_or_own(user) || proxy.is_some_and(|proxy| proxy.user == Some(user));
        if is_trusted {
            return true;
        }

        self.refused.notify_one();
        let fix = match proxy {
            Some(_) => "set lb.generate.user if that is the user of nginx or HAProxy, or look for an intruder",
            None => "find that program, and let it use the application's listen port",
        };
        REFUSED.note(user, || {
            let text = format!("a process of the user {} was refused at the tunnel's {alias}", users::name_of(user));
            Problem::new(user, text).with_fix(fix)
        });
        false
    }
}
