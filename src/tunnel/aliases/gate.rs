//! Decides which processes of this machine may use the aliases.
//!
//! An alias leads to an application without `clients`, `users` or any other rule, and the application believes its
//! `X-Forwarded-For`. So only the programs that apply the rules may connect: scrimp, and nginx or HAProxy. The kernel names the
//! user of each client.

use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustix::process::geteuid;
use scrimp_model::app::IpProtocol;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::sock_diag::user_of_client;
use scrimp_sys::users;

/// Minimum time between two searches for the users of nginx or HAProxy. Each one reads all processes.
const SEARCH_PAUSE: Duration = Duration::from_secs(1);

const REFUSED: Kind = Kind::new("alias-client", Alerting::Never);

/// Returns the ids of the users that run the workers of nginx or HAProxy now.
pub type FindUsers = Arc<dyn Fn() -> Vec<u32> + Send + Sync>;

/// The users that may use the aliases, besides root and the user of this process.
#[derive(Default)]
pub(crate) struct Gate(Mutex<State>);

#[derive(Default)]
struct State {
    /// `None` in proxy mode.
    find: Option<FindUsers>,
    found: Vec<u32>,
    searched_at: Option<Instant>,
}

impl fmt::Debug for Gate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gate").finish_non_exhaustive()
    }
}

impl Gate {
    pub(super) fn set(&self, find: Option<FindUsers>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = State { find, ..State::default() };
    }

    /// Returns whether the socket at `client` may use `alias`, and reports a refusal.
    ///
    /// A socket that is closed already has no user. nginx leaves such a socket if its own client only sends and closes. In
    /// generate mode it passes if `is_open`: each process of this machine could reach the application through nginx too.
    pub(crate) fn admits(&self, protocol: IpProtocol, client: SocketAddr, alias: SocketAddr, is_open: bool) -> bool {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(user) = user_of_client(protocol, client, alias) else { return is_open && state.find.is_some() };
        if user == 0 || user == geteuid().as_raw() || state.has(user) {
            return true;
        }
        let remedy = match state.find {
            Some(_) => "if that is the user of nginx or HAProxy, set lb.generate.user to it",
            None => "find out which program that is; the clients of an application must use its listen port",
        };
        REFUSED.note(user, || {
            let text = format!("a process of the user {} was refused at the tunnel's {alias}", users::name_of(user));
            Problem::new(user, text).with_remedy(remedy)
        });
        false
    }
}

impl State {
    fn has(&mut self, user: u32) -> bool {
        let may_search = self.searched_at.is_none_or(|at| at.elapsed() >= SEARCH_PAUSE);
        if let Some(find) = self.find.as_ref().filter(|_| may_search && !self.found.contains(&user)) {
            (self.found, self.searched_at) = (find(), Some(Instant::now()));
        }
        self.found.contains(&user)
    }
}
