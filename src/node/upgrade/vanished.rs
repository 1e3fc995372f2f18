//! Passes the vanished members to the new process of an upgrade, as text. Gossip would not tell it about them. This
//! module does no I/O.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use scrimp_model::app::Offer;
use scrimp_model::member::{Member, MemberState, NodeId, Role, Roster};
use scrimp_model::worker::Worker;

/// The beginning of each word, as in `vanished,17,backend,web-1,10.0.0.11:7377,1800000000`. The number at the end is the Unix
/// time since which the member is down. Its workers may follow, as in `,jobs/shop`.
const PREFIX: &str = "vanished,";
/// Maximum number of members. Their words take less than a quarter of a line.
const MEMBERS_MAX: usize = 256;
/// Maximum number of workers of all members.
const WORKERS_MAX: usize = 64;

/// Writes one word for each vanished member.
pub(super) fn write(roster: &Roster) -> String {
    let mut room = 0..WORKERS_MAX;
    let word = |Member { id, name, role, address, since, offer, .. }: &Member| {
        let workers = offer.iter().flat_map(|offer| &offer.workers).zip(&mut room);
        let workers: String = workers
            .map(|(one, _)| format!(",{}/{}", one.name, one.site.as_ref().map_or("", |site| site.as_str())))
            .collect();
        let (role, name, since) = (role.as_ref()?.as_str(), name.as_ref()?, since.duration_since(UNIX_EPOCH).ok()?);
        Some(format!("{PREFIX}{},{role},{name},{address},{}{workers}", id.0, since.as_secs()))
    };
    roster.vanished().into_iter().filter_map(word).take(MEMBERS_MAX).collect::<Vec<_>>().join(" ")
}

/// Finds the result of [`write()`] among other words.
pub(super) fn read(text: &str) -> Vec<Member> {
    let member = |word: &str| {
        let fields: Vec<&str> = word.strip_prefix(PREFIX)?.split(',').collect();
        let [id, role, name, address, since, ref workers @ ..] = fields[..] else { return None };
        let workers: Vec<Worker> = workers.iter().filter_map(|field| read_worker(field)).collect();
        Some(Member {
            name: Some(name.parse().ok()?),
            role: [Role::Balancer, Role::Backend].into_iter().find(|known| known.as_str() == role),
            state: MemberState::Down,
            offer: (!workers.is_empty()).then(|| Arc::new(Offer { apps: Vec::new(), workers })),
            since: UNIX_EPOCH.checked_add(Duration::from_secs(since.parse().ok()?))?,
            ..Member::new(NodeId(id.parse().ok()?), address.parse().ok()?)
        })
    };
    text.split(' ').filter_map(member).collect()
}

fn read_worker(field: &str) -> Option<Worker> {
    let (name, site) = field.split_once('/')?;
    Some(Worker { name: name.parse().ok()?, site: site.parse().ok(), release: None, is_failing: false })
}
