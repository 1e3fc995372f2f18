//! Saves the addresses of the members, so that a node finds its cluster after a reboot while its seeds are gone.
//!
//! A member stays in the file when it leaves or fails: machines that shut down together see each other leave, and must
//! find each other again. The file is only a hint: a wrong address does no harm, because nodes without the cluster key
//! cannot respond.
//!
//! After a start, the node contacts the saved addresses once a second until it has found its cluster.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::backoff::Backoff;
use scrimp_model::member::{Role, Roster};
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::state_file::{StateDirectory, StateFile};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// Maximum number of addresses that are saved for each role. A node needs only one live address to join.
const PER_ROLE_MAX: usize = 8;

/// A member is dropped from the saved member addresses when it has been missing this long. No member is dropped for
/// this reason while no balancer is active, because this node may then be cut off itself.
const FORGET_AFTER: Duration = Duration::from_secs(24 * 3600);

/// How often the list of known members is updated while the roster does not change.
const UPDATE_INTERVAL: Duration = Duration::from_secs(3600);

/// The backoff between writes of the file of known members. If the members keep changing, the file is written once
/// every 10 s.
const WRITE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(10));

/// The backoff between writes is reset after this time without a write.
const QUIET: Duration = Duration::from_secs(30);

const STATE_DIRECTORY: Kind = Kind::new("state-directory", Alerting::Local("state directory"));

/// A node that is or was a member. As a line of the file, it looks like `balancer 10.0.0.1:7377`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct KnownMember {
    /// Whether the member is a balancer or a backend.
    pub role: Role,
    /// The member's gossip address.
    pub address: SocketAddr,
}

impl fmt::Display for KnownMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.role.as_str(), self.address)
    }
}

impl FromStr for KnownMember {
    type Err = ();

    fn from_str(line: &str) -> Result<Self, ()> {
        let mut words = line.split(' ');
        let (role, address) = words.next().zip(words.next()).ok_or(())?;
        let role = [Role::Balancer, Role::Backend].into_iter().find(|known| known.as_str() == role).ok_or(())?;
        Ok(Self { role, address: address.parse().map_err(drop)? })
    }
}

/// The file with the members that this node has known.
#[derive(Debug)]
pub struct KnownMembers(StateFile);

impl KnownMembers {
    /// Returns a handle to the file `members` in the state directory, without reading it.
    #[must_use]
    pub fn new(state: &StateDirectory) -> Self {
        Self(state.file("members"))
    }

    /// Returns at most 16 members. Invalid lines are skipped, and the list is empty if the file cannot be read.
    #[must_use]
    pub fn read(&self) -> Vec<KnownMember> {
        let text = self.0.load_lines(|line| line.parse::<KnownMember>().is_ok());
        text.lines().filter_map(|line| line.parse().ok()).take(2 * PER_ROLE_MAX).collect()
    }

    /// Keeps `known` and the file of known members up to date with the roster, until `closed` is cancelled. The caller
    /// initializes `known` with the content of that file.
    pub async fn keep(
        self,
        known: watch::Sender<Vec<KnownMember>>,
        mut roster: watch::Receiver<Arc<Roster>>,
        closed: CancellationToken,
    ) {
        let mut list = MemberList::new(&known.get(), Instant::now());
        let mut writer = Writer { file: self.0, written: list.members(), recent_writes: 0, last_write: Instant::now() };

        // The loop runs one more iteration after `closed` is cancelled, to save the final list of members.
        let mut is_running = true;
        loop {
            list.update(&roster.get_and_update(), Instant::now());
            let members = list.members();
            known.send_replace(members.clone());

            let backoff = writer.write(&members).await;
            if !is_running {
                return;
            }

            let is_written = writer.written == members;
            let should_continue = async {
                sleep(backoff).await;
                if !is_written {
                    // Writing the file has failed, so retry without waiting for the roster to change.
                    return true;
                }

                let is_roster_closed = matches!(timeout(UPDATE_INTERVAL, roster.changed()).await, Ok(Err(_)));
                !is_roster_closed
            };
            is_running = closed.run_until_cancelled(should_continue).await == Some(true);
        }
    }
}

/// Writes the file of known members, and shows a problem in the status as long as the writes fail.
struct Writer {
    file: StateFile,
    written: Vec<KnownMember>,
    /// The number of consecutive writes that were less than [`QUIET`] apart. The backoff before the next write grows
    /// with it.
    recent_writes: u32,
    last_write: Instant,
}

impl Writer {
    /// Writes `members` to the file of known members, unless it already has them. Returns how long to wait before the
    /// next call.
    async fn write(&mut self, members: &[KnownMember]) -> Duration {
        if self.written == members {
            STATE_DIRECTORY.clear();
            return WRITE_BACKOFF.initial;
        }

        let file = self.file.clone();
        let text: String = members.iter().map(|member| format!("{member}\n")).collect();
        let outcome = spawn_blocking(move || file.write_durably(&text)).await.map_err(io::Error::other).flatten();
        if outcome.is_ok() {
            self.written = members.to_vec();
        }

        STATE_DIRECTORY.set(outcome.err().map(|error| {
            let path = self.file.path().display();
            Problem::new(&path, format!("cannot write {path}, so this node needs its seeds after a reboot: {error}"))
                .with_fix(
                    "let the user of scrimp write there, or set the variable STATE_DIRECTORY to another directory",
                )
        }));

        self.recent_writes = if self.last_write.elapsed() < QUIET { self.recent_writes.saturating_add(1) } else { 0 };
        self.last_write = Instant::now();
        WRITE_BACKOFF.delay(self.recent_writes)
    }
}

/// The members to remember, each with the time when it was last active. The most recent ones come first.
struct MemberList(Vec<(KnownMember, Instant)>);

impl MemberList {
    fn new(members: &[KnownMember], now: Instant) -> Self {
        Self(members.iter().map(|member| (*member, now)).collect())
    }

    /// Returns the members in an order that does not depend on their states, balancers first.
    fn members(&self) -> Vec<KnownMember> {
        let mut members: Vec<KnownMember> = self.0.iter().map(|(member, _)| *member).collect();
        members.sort_unstable();
        members
    }

    /// Adds the active members. If the list is full, they replace the members that have been missing longest.
    fn update(&mut self, roster: &Roster, now: Instant) {
        let others = roster.members.iter().filter(|member| member.id != roster.me && member.state.is_active());
        let mut active: Vec<KnownMember> =
            others.filter_map(|member| Some(KnownMember { role: member.role?, address: member.address })).collect();

        // The list has a size limit. Prefer members that are already in it, so that in a large cluster the list seldom
        // changes and needs saving.
        active.sort_by_key(|member| !self.0.iter().any(|(known, _)| known == member));

        // While no balancer is active, this node may be cut off from the cluster. Count all members as seen now, so
        // that none expires from the list.
        let has_balancer = roster.active(Role::Balancer) > 0;
        let earlier = std::mem::take(&mut self.0).into_iter();
        let earlier = earlier.map(|(member, seen)| (member, if has_balancer { seen } else { now }));

        for (member, seen) in active.into_iter().map(|member| (member, now)).chain(earlier) {
            let has_room = self.0.iter().filter(|(known, _)| known.role == member.role).count() < PER_ROLE_MAX;
            let is_new = self.0.iter().all(|(known, _)| known.address != member.address);
            if has_room && is_new && now - seen < FORGET_AFTER {
                self.0.push((member, seen));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use scrimp_model::member::{Member, NodeId};

    use super::*;

    /// Returns a roster as a backend sees it, with one other member for each port. Ports below 100 are balancers.
    fn roster(ports: impl IntoIterator<Item = u16>) -> Roster {
        let member = |port: u16| Member {
            role: Some(if port < 100 { Role::Balancer } else { Role::Backend }),
            ..Member::new(NodeId(port.into()), SocketAddr::from(([10, 0, 0, 1], port)))
        };
        let members = ports.into_iter().chain([999]).map(member).collect();
        Roster { cluster: "test".parse().unwrap(), me: NodeId(999), members }
    }

    fn update(list: &mut MemberList, ports: impl IntoIterator<Item = u16>, now: Instant) -> Vec<u16> {
        list.update(&roster(ports), now);
        list.members().iter().map(|member| member.address.port()).collect()
    }

    #[test]
    fn missing_member_is_forgotten_only_beside_a_balancer() {
        let now = Instant::now();
        let mut list = MemberList::new(&[], now);

        assert_eq!(update(&mut list, [1, 2, 100], now), [1, 2, 100]);
        assert_eq!(update(&mut list, [100], now + 2 * FORGET_AFTER), [1, 2, 100]);
        assert_eq!(update(&mut list, [2], now + 2 * FORGET_AFTER), [1, 2, 100]);
        assert_eq!(update(&mut list, [2], now + 3 * FORGET_AFTER), [2]);
    }

    #[test]
    fn full_list_changes_only_when_one_of_its_members_is_missing() {
        let now = Instant::now();
        let mut list = MemberList::new(&[], now);

        let first = update(&mut list, (200..300).chain([1]), now);
        assert_eq!(first, [1, 200, 201, 202, 203, 204, 205, 206, 207]);

        assert_eq!(update(&mut list, 100..300, now), first);
        assert_eq!(update(&mut list, 201..300, now), [1, 201, 202, 203, 204, 205, 206, 207, 208]);
    }

    #[test]
    fn format_of_the_members() {
        use scrimp_model::testing::{Growth, check_text};
        let line = format!("{}\n", KnownMember { role: Role::Balancer, address: ([10, 0, 0, 1], 7377).into() });
        check_text("state-members", Growth::Lines, &line, |text| {
            text.lines().find_map(|line| line.parse::<KnownMember>().ok())
        });
    }
}
