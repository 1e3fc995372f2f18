//! Passes the vanished members to the new process of an upgrade, as text. Gossip would not tell it about them. This
//! module does no I/O.

use std::time::{Duration, UNIX_EPOCH};

use scrimp_model::member::{Member, MemberState, NodeId, Role, Roster};

/// The beginning of each word, as in `vanished,17,backend,web-1,10.0.0.11:7377,1800000000`. The last field is the Unix
/// time since which the member is down.
const PREFIX: &str = "vanished,";
/// Maximum number of members. Their words take less than a quarter of a line.
const MEMBERS_MAX: usize = 256;

/// Writes one word for each vanished member.
pub(super) fn write(roster: &Roster) -> String {
    let word = |Member { id, name, role, address, since, .. }: &Member| {
        let (role, name, since) = (role.as_ref()?.as_str(), name.as_ref()?, since.duration_since(UNIX_EPOCH).ok()?);
        Some(format!("{PREFIX}{},{role},{name},{address},{}", id.0, since.as_secs()))
    };
    roster.vanished().into_iter().filter_map(word).take(MEMBERS_MAX).collect::<Vec<_>>().join(" ")
}

/// Finds the result of [`write()`] among other words.
pub(super) fn read(text: &str) -> Vec<Member> {
    let member = |word: &str| {
        let fields: Vec<&str> = word.strip_prefix(PREFIX)?.split(',').collect();
        let [id, role, name, address, since] = fields[..] else { return None };
        Some(Member {
            name: Some(name.parse().ok()?),
            role: [Role::Balancer, Role::Backend].into_iter().find(|known| known.as_str() == role),
            state: MemberState::Down,
            since: UNIX_EPOCH.checked_add(Duration::from_secs(since.parse().ok()?))?,
            ..Member::new(NodeId(id.parse().ok()?), address.parse().ok()?)
        })
    };
    text.split(' ').filter_map(member).collect()
}
