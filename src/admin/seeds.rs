//! Describes what this node knows about its seeds.

use std::net::SocketAddr;

use scrimp_model::member::{Role, Roster};
use scrimp_report::problem::Problem;
use scrimp_report::{Contact, JoinReport, SeedReport, StoreReport};

/// Maximum number of seeds whose errors the problem of an isolated node lists.
const CONTACTS_SHOWN_MAX: usize = 5;

/// Returns the reports of all seed stores. A seed that is a fixed address has nothing to read, so its report instead
/// says whether an active member has responded at that address.
pub(super) fn seed_stores(report: &SeedReport, join: &JoinReport, roster: &Roster) -> Vec<StoreReport> {
    let me = roster.members.iter().find(|member| member.id == roster.me).map(|member| member.address);
    let has_responded = |address: &SocketAddr| {
        let mut active = roster.members.iter().filter(|member| member.state.is_active());
        active.any(|member| member.address == *address || join.reply_sources.get(address) == Some(&member.address))
    };
    let is_own = |address: &SocketAddr| {
        let is_own_port_on_loopback =
            |me: SocketAddr| address.ip().is_loopback() && !me.ip().is_loopback() && address.port() == me.port();
        me.is_some_and(|me| *address == me || is_own_port_on_loopback(me))
    };

    let mut stores = report.stores.clone();
    for store in stores.iter_mut().filter(|store| !store.addresses.is_empty()) {
        let contact = if store.addresses.iter().all(is_own) {
            Contact::Itself
        } else if store.addresses.iter().any(|address| !is_own(address) && has_responded(address)) {
            Contact::Responded
        } else {
            store.last_ok = None;
            Contact::Silent
        };
        store.contact = Some(contact);
    }
    stores
}

/// Returns the problem that the status shows when this node knows no other member, with its likely cause and fix.
pub(super) fn alone(role: Role, join: &JoinReport, stores: &[StoreReport]) -> Problem {
    let problem = |reason: &str| Problem::new("cluster", format!("this node is alone{reason}"));
    let contacts = join.contacts.iter().take(CONTACTS_SHOWN_MAX);
    let tried: Vec<_> = contacts.map(|contact| contact.outcome.context(contact.address.to_string())).collect();
    let has_no_other_seed = stores.iter().all(|store| store.contact == Some(Contact::Itself));

    if let Some(errors) = scrimp_report::list_errors(&tried) {
        Problem::new("cluster", errors.reword(|reasons| format!("this node is alone: no seed let it in ({reasons})")))
            .with_fix("check that a balancer runs there, and that its gossip port is open")
    } else if stores.is_empty() && role == Role::Backend {
        problem(": it has no seed, so it finds no balancer").with_fix("specify a balancer or a store with --seed")
    } else if role == Role::Balancer && has_no_other_seed {
        problem(": no other has joined it").with_fix("run `scrimp invite` to add a machine")
    } else if has_no_other_seed {
        problem(": its only seed is its own address").with_fix("specify a balancer on another machine")
    } else if stores.iter().all(|store| !store.ok) {
        problem(", and no seed store works").with_fix("run `scrimp seeds` to see why")
    } else {
        problem(": the seed stores name no other node").with_fix(
            "give a running balancer the same store and cluster.name (a directory must be shared by all machines)",
        )
    }
}

#[cfg(test)]
mod tests {
    use scrimp_model::member::{Member, MemberState, NodeId};

    use super::*;

    fn member(id: u64, address: &str) -> Member {
        Member::new(NodeId(id), address.parse().unwrap())
    }

    /// Returns the contact state that the status shows for the seed address `seed` in a fixed test cluster, such as
    /// whether a member has responded there.
    fn contact(seed: &str) -> &'static str {
        let retired = Member { state: MemberState::Left, ..member(4, "10.0.0.4:7377") };
        let members = vec![member(1, "10.0.0.1:7377"), member(2, "10.0.0.2:7377"), retired];
        let roster = Roster { cluster: "c".parse().unwrap(), me: NodeId(1), members };

        let reply_sources =
            [(3, 2), (5, 4)].map(|(seed, member)| (([10, 0, 0, seed], 7377).into(), ([10, 0, 0, member], 7377).into()));
        let join = JoinReport { reply_sources: reply_sources.into(), ..JoinReport::default() };

        let store = StoreReport { addresses: vec![seed.parse().unwrap()], ..StoreReport::default() };
        seed_stores(&SeedReport { stores: vec![store] }, &join, &roster).remove(0).contact.unwrap().as_str()
    }

    #[test]
    fn fixed_address_counts_as_answering_only_if_a_node_has_answered() {
        assert_eq!(contact("10.0.0.2:7377"), "has responded");
        assert_eq!(contact("10.0.0.3:7377"), "has responded");
        assert_eq!(["10.0.0.4:7377", "10.0.0.5:7377", "10.0.0.99:7377"].map(contact), ["no response from there"; 3]);
        assert_eq!(contact("10.0.0.1:7377"), "this node itself");
        assert_eq!(contact("127.0.0.1:7377"), "this node itself");
    }

    #[test]
    fn lonely_node_with_its_own_address_as_seed_is_told_so() {
        let store = |contact: Option<Contact>| StoreReport { ok: true, contact, ..StoreReport::default() };
        let why = |stores: &[StoreReport]| alone(Role::Backend, &JoinReport::default(), stores).to_string();

        assert!(why(&[store(Some(Contact::Itself))]).contains("its own address"));
        assert!(why(&[store(Some(Contact::Itself)), store(None)]).contains("a directory must be shared"));

        let first = alone(Role::Balancer, &JoinReport::default(), &[store(Some(Contact::Itself))]);
        assert!(first.to_string().contains("scrimp invite"), "{first}");
    }
}
