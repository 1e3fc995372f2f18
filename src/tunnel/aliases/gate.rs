//! Decides which processes of this machine may use the aliases.
//!
//! An alias leads to an application without `clients`, `users` or any other rule, and the application believes its
//! `X-Forwarded-For`. So only the programs that apply the rules may connect: scrimp, and nginx or HAProxy. The kernel names the
//! user of each client.

use std::net::SocketAddr;

use parking_lot::Mutex;
use rustix::process::geteuid;
use scrimp_model::app::IpProtocol;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::sock_diag::user_of_client;
use scrimp_sys::users;

const REFUSED: Kind = Kind::new("alias-client", Alerting::Never);

/// The nginx or HAProxy that connects to the aliases in generate mode.
#[derive(Debug, Clone, Copy)]
pub struct ExternalProxy {
    /// The user of its workers, if that is known.
    pub user: Option<u32>,
    /// Whether it has ports for TCP applications.
    pub serves_tcp: bool,
}

/// The check of the clients of all aliases. It has `None` in proxy mode.
#[derive(Debug, Default)]
pub(crate) struct Gate(Mutex<Option<ExternalProxy>>);

impl Gate {
    pub(super) fn set(&self, proxy: Option<ExternalProxy>) {
        *self.0.lock() = proxy;
    }

    /// Returns whether the socket at `client` may use `alias`, and reports a refusal.
    ///
    /// A socket that is closed already has no user. nginx leaves such a socket if its own client only sends and closes. In
    /// generate mode it passes if `is_open`: each process of this machine could reach the application through nginx too.
    pub(crate) fn admits(&self, protocol: IpProtocol, client: SocketAddr, alias: SocketAddr, is_open: bool) -> bool {
        let proxy = *self.0.lock();
        let Some(user) = user_of_client(protocol, client, alias) else {
            return is_open && proxy.is_some_and(|proxy| proxy.serves_tcp);
        };

        let is_trusted = user == 0 || user == geteuid().as_raw() || proxy.is_some_and(|proxy| proxy.user == Some(user));
        if is_trusted {
            return true;
        }
        let remedy = match proxy {
            Some(_) => "set lb.generate.user if that is the user of nginx or HAProxy, or look for an intruder",
            None => "find that program, and let it use the application's listen port",
        };
        REFUSED.note(user, || {
            let text = format!("a process of the user {} was refused at the tunnel's {alias}", users::name_of(user));
            Problem::new(user, text).with_remedy(remedy)
        });
        false
    }
}
