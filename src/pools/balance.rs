//! Load balancing policies: choosing one backend of a pool. Each policy has its own file, except `nearest`: it is round
//! robin, with lower weights for distant backends.
//!
//! Tables are built together with the pool, so that a choice takes about the same time for 3 and for 10,000 backends.
//!
//! # Adding a policy
//!
//! Paths are relative to the repository. To see an example of each step, run `git grep -iE 'two.?choices'`.
//!
//! 1. **Name.** Add a variant at the end of [`PolicyName`] in `src/model/app.rs`, with its arm in `as_str`. Gossip
//!    encodes the variant's index, and an older balancer that does not know it uses its own default. If the policy
//!    keeps clients on one machine, add it to `is_sticky`.
//! 2. **Algorithm.** Write it in a new file in `src/pools/balance/`. Add its state to `Policy`, and its arms to
//!    [`Balancer::new`] and [`Balancer::pick`]. State that must survive a change of the pool also needs
//!    [`Balancer::next`]. Count large tables in `src/pools/pool/budget.rs`.
//! 3. **Configuration reader.** Add it to the list in `policy` in `src/config/app.rs`, which the compiler does not
//!    check. In `src/model/site_keys/table.rs`, add it to `POLICY` and to the help of `policy`.
//! 4. **Generate mode.** The templates are frozen, so map it to a policy that they know, in `pool_model` in
//!    `src/generate/pools.rs`. The compiler does not check this either.
//! 5. **JSON Schemas.** Add it to `lb.policy` in `deploy/schema/main.json`, and regenerate the rest as
//!    `src/model/app/settings.rs` describes.
//! 6. **Manual.** Add it to `deploy/docs/settings.md`, and describe it in `deploy/docs/routing.md`. Say in
//!    `deploy/docs/nginx.md` and `deploy/docs/haproxy.md` what generate mode uses instead.
//! 7. **Tests.** Add it to `ALL` and `shares_follow_weights` in this file, and to the benchmark in
//!    `tests/bench/proxy/parts.rs`. Update the snapshots that list the policies: `words.toml.snap` and
//!    `wrong-types.toml.snap` in `tests/fixtures/config/invalid/`, and
//!    `tests/e2e/cli/snapshots/e2e__cli__commands__help_backend.snap`.

mod cookie;
mod hash;
mod least_connections;
mod random;
mod round_robin;
mod tried;
mod two_choices;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use cookie::Cookies;
pub use cookie::{Cookie, CookieKey};
use hash::Ring;
use random::Random;
use round_robin::RoundRobin;
pub use round_robin::gcd;
pub(crate) use round_robin::schedule_bytes;
use scrimp_model::app::PolicyName;
use tried::TriedAddresses;

use crate::backend::Backend;

/// How many times a policy may choose for one pick, while it keeps choosing backends that the request has already
/// tried. After that, the next untried backend in the list is taken.
const DRAWS: usize = 4;

/// The sums to which [`weights`] scales the weights of the nearby backends and of the far (high-latency) ones. The far
/// ones thus get 2 % of the total.
const NEAR_TOTAL: u64 = 49_000;
const FAR_TOTAL: u64 = 1000;

/// A policy with its state for one list of backends.
#[derive(Debug)]
pub struct Balancer {
    name: PolicyName,
    policy: Policy,
}

#[derive(Debug)]
enum Policy {
    RoundRobin(RoundRobin),
    Random(Random),
    LeastConnections(RoundRobin),
    TwoChoices,
    Hash(Ring),
    Cookie(Ring, Cookies),
}

impl Balancer {
    /// Creates a policy with fresh state.
    #[must_use]
    pub fn new(policy: PolicyName, backends: &[Arc<Backend>]) -> Self {
        let turns = || RoundRobin::new(&shares(backends));
        Self {
            name: policy,
            policy: match policy {
                PolicyName::RoundRobin | PolicyName::Nearest => Policy::RoundRobin(turns()),
                PolicyName::Random => Policy::Random(Random::new(&shares(backends))),
                PolicyName::LeastConnections => Policy::LeastConnections(turns()),
                PolicyName::TwoChoices => Policy::TwoChoices,
                PolicyName::Hash => Policy::Hash(Ring::new(backends)),
                PolicyName::Cookie => Policy::Cookie(Ring::new(backends), Cookies::new(backends)),
            },
        }
    }

    /// Creates the policy for a pool whose backends have changed from `last` to `backends`. Round robin continues with
    /// the backend whose turn is next, if that backend is still in the list.
    #[must_use]
    pub fn next(&self, policy: PolicyName, last: &[Arc<Backend>], backends: &[Arc<Backend>]) -> Self {
        let next = Self::new(policy, backends);
        if let (Policy::RoundRobin(old), Policy::RoundRobin(new))
        | (Policy::LeastConnections(old), Policy::LeastConnections(new)) = (&self.policy, &next.policy)
        {
            let position = |at: usize| backends.binary_search_by_key(&last.get(at)?.address, |b| b.address).ok();
            new.resume(old.upcoming().find_map(position));
        }
        next
    }

    /// Returns the policy's name.
    #[must_use]
    pub fn policy(&self) -> PolicyName {
        self.name
    }

    /// Whether the policy is `cookie`.
    #[inline]
    #[must_use]
    pub fn has_cookies(&self) -> bool {
        matches!(self.policy, Policy::Cookie(..))
    }

    /// Returns the index of the backend for a client with this cookie. Returns `None` if the cookie's machine has no
    /// backend in the pool, or if the policy is not `cookie`.
    pub(crate) fn find_cookie(&self, cookie: Cookie) -> Option<usize> {
        let Policy::Cookie(_, cookies) = &self.policy else { return None };
        cookies.find(cookie)
    }

    /// Chooses a backend whose address is not in `tried` and returns its index, or `None` if all were tried.
    pub fn pick(&self, backends: &[Arc<Backend>], client: IpAddr, tried: &[SocketAddr]) -> Option<usize> {
        let tried = TriedAddresses::new(tried);
        let mut last = 0;
        for _ in 0..DRAWS {
            let chosen = match &self.policy {
                Policy::RoundRobin(turns) => turns.take(),
                Policy::Random(random) => random.draw(),
                Policy::LeastConnections(turns) => least_connections::pick(backends, turns, &tried),
                Policy::TwoChoices => two_choices::pick(backends),
                Policy::Hash(ring) | Policy::Cookie(ring, _) => ring.find(backends, client, &tried),
            };

            let Some(at) = chosen else { break };
            let backend = backends.get(at)?;
            if !tried.contains(&backend.address) {
                return Some(at);
            }
            last = at;
        }

        // The policy chose only backends that were already tried. Fall back to a linear search, starting at the
        // policy's last choice.
        (last..backends.len()).chain(0..last).find(|at| !tried.contains(&backends[*at].address))
    }
}

fn shares(backends: &[Arc<Backend>]) -> Vec<u16> {
    weights(backends, Backend::share)
}

/// Returns the `weight` of each backend. If some backends are far (have a high latency), all weights are scaled so that
/// the far ones together get 2 % of the total.
#[must_use]
pub fn weights(backends: &[Arc<Backend>], weight: fn(&Backend) -> u16) -> Vec<u16> {
    let sum =
        |is_far| backends.iter().filter(|one| one.is_far == is_far).map(|one| u64::from(weight(one))).sum::<u64>();
    let near_sum = sum(false);
    let far_sum = sum(true);

    let scaled = |backend: &Arc<Backend>| {
        let (total, sum) = if backend.is_far { (FAR_TOTAL, far_sum) } else { (NEAR_TOTAL, near_sum) };
        u16::try_from(u64::from(weight(backend)) * total / sum.max(1)).unwrap_or(u16::MAX).max(1)
    };
    backends.iter().map(|backend| if far_sum == 0 { weight(backend) } else { scaled(backend) }).collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;
    use scrimp_model::app::{AppLimits, Protocol};
    use scrimp_model::member::NodeId;
    use scrimp_model::name::Weight;

    use super::*;
    use crate::backend::{FULL_SHARE, Lease};

    pub(crate) fn backend(last_octet: u8, weight: u16) -> Arc<Backend> {
        Arc::new(Backend {
            app: "web".parse().unwrap(),
            node: NodeId(u64::from(last_octet)),
            node_name: format!("n{last_octet}").parse().unwrap(),
            pass: None,
            owner: scrimp_model::share::Owner::default(),
            address: SocketAddr::from(([127, 0, 0, last_octet], 80)),
            protocol: Protocol::Http,
            domain: None,
            tunnel: None,
            has_domains: false,
            settings: Arc::default(),
            status: scrimp_model::app::AppStatus::default(),
            limits: AppLimits::default(),
            weight: Weight::try_from(weight).unwrap(),
            priority: 0,
            is_far: false,
            tenths: FULL_SHARE,
            cookie: None,
            load: Arc::default(),
        })
    }

    /// Creates `count` backends, sorted by address.
    pub(crate) fn many(count: usize, weight: impl Fn(usize) -> u16) -> Vec<Arc<Backend>> {
        let at_address = |at: usize| {
            let [_, high, middle, low] = u32::try_from(at).unwrap().to_be_bytes();
            let address = SocketAddr::from(([10, high, middle, low], 80));
            let node_name = format!("n{at}").parse().unwrap();
            Arc::new(Backend { address, node_name, ..Backend::clone(&backend(1, weight(at))) })
        };
        (0..count).map(at_address).collect()
    }

    fn client(port: u16) -> IpAddr {
        IpAddr::from([10, 0, (port >> 8) as u8, port as u8])
    }

    const ALL: [PolicyName; 5] = [
        PolicyName::RoundRobin,
        PolicyName::Random,
        PolicyName::LeastConnections,
        PolicyName::TwoChoices,
        PolicyName::Hash,
    ];

    #[test]
    fn empty_or_exhausted_pool_has_no_choice() {
        let backends = [backend(1, 100), backend(2, 100)];
        let all: Vec<SocketAddr> = backends.iter().map(|b| b.address).collect();

        for policy in ALL {
            assert_eq!(Balancer::new(policy, &[]).pick(&[], client(1), &[]), None, "{policy:?}");
            let balancer = Balancer::new(policy, &backends);
            assert_eq!(balancer.pick(&backends, client(1), &all), None, "{policy:?}");
            for _ in 0..50 {
                assert_eq!(balancer.pick(&backends, client(1), &all[..1]), Some(1), "{policy:?}");
            }
        }
    }

    /// Chooses backends until none is left, and returns their addresses, sorted.
    fn all_chosen(balancer: &Balancer, backends: &[Arc<Backend>], mut tried: Vec<SocketAddr>) -> Vec<SocketAddr> {
        let before = tried.len();
        while let Some(at) = balancer.pick(backends, client(7), &tried) {
            tried.push(backends[at].address);
            assert!(tried.len() <= before + backends.len(), "a backend was chosen twice");
        }

        let mut chosen = tried.split_off(before);
        chosen.sort_unstable();
        chosen
    }

    #[test]
    fn last_untried_of_ten_thousand_are_found() {
        let backends = many(10_000, |at| if at == 4321 { 1000 } else { 100 });
        let (left, tried): (Vec<SocketAddr>, Vec<SocketAddr>) =
            backends.iter().map(|backend| backend.address).partition(
                |address| matches!(address.ip(), IpAddr::V4(ip) if ip.octets()[3] == 77 && ip.octets()[2] % 10 == 1),
            );
        assert_eq!((left.len(), tried.len()), (4, 9996));

        for policy in ALL {
            assert_eq!(all_chosen(&Balancer::new(policy, &backends), &backends, tried.clone()), left, "{policy:?}");
        }
    }

    proptest! {
        #![proptest_config(proptest::test_runner::Config::with_cases(scrimp_model::testing::quick_or_usual(25, 256)))]

        #[test]
        fn every_untried_backend_is_chosen_once(
            weights in proptest::collection::vec(1_u16..=1000, 0..100),
            tried in proptest::collection::vec(0_usize..100, 0..100),
        ) {
            let backends = many(weights.len(), |at| weights[at]);
            let tried: Vec<SocketAddr> = tried.iter().filter_map(|at| Some(backends.get(*at)?.address)).collect();
            let left: Vec<SocketAddr> =
                backends.iter().map(|backend| backend.address).filter(|address| !tried.contains(address)).collect();
            for policy in ALL {
                prop_assert_eq!(&all_chosen(&Balancer::new(policy, &backends), &backends, tried.clone()), &left);
            }
        }
    }

    /// Sends 8,000 requests, of which the latest 40 stay open, and returns the share that the second backend gets.
    fn share_of_second(balancer: &Balancer, backends: &[Arc<Backend>]) -> f64 {
        let mut open = std::collections::VecDeque::new();
        let mut count = 0;
        for port in 0..8000 {
            let at = balancer.pick(backends, client(port), &[]).unwrap();
            count += at;
            open.push_back(Lease::new(Arc::clone(&backends[at])));
            if open.len() > 40 {
                open.pop_front();
            }
        }

        count as f64 / 8000.0
    }

    #[test]
    fn new_backend_gets_its_present_share_except_with_hash() {
        for tenths in [1, 5] {
            let new = Backend { tenths, ..Backend::clone(&backend(2, 100)) };
            let backends = [backend(1, 100), Arc::new(new)];
            for policy in ALL {
                let tenths = if policy == PolicyName::Hash { FULL_SHARE } else { tenths };
                let due = f64::from(tenths) / f64::from(tenths + FULL_SHARE);
                let share = share_of_second(&Balancer::new(policy, &backends), &backends);
                assert!((due * 0.7..due * 1.3).contains(&share), "{policy:?}: {share} instead of {due}");
            }
        }
    }

    #[test]
    fn shares_follow_weights() {
        let backends = [backend(1, 100), backend(2, 300)];
        for policy in ALL {
            let balancer = Balancer::new(policy, &backends);
            let mut counts = [0_u32; 2];
            for port in 0..8000 {
                counts[balancer.pick(&backends, client(port), &[]).unwrap()] += 1;
            }

            let share = f64::from(counts[1]) / 8000.0;
            match policy {
                PolicyName::RoundRobin | PolicyName::Nearest | PolicyName::LeastConnections => {
                    assert_eq!(counts, [2000, 6000], "{policy:?}");
                }
                PolicyName::Random | PolicyName::Hash | PolicyName::Cookie => {
                    assert!((0.70..0.80).contains(&share), "{policy:?} {share}");
                }
                // Both backends are idle, so the one with the larger weight always wins.
                PolicyName::TwoChoices => assert_eq!(counts, [0, 8000], "{policy:?}"),
            }
        }
    }
}
