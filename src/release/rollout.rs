//! Brings the machines of a site to one release, all or nothing. This module does no I/O.
//!
//! A machine runs the current release in its [`Record`] of a site. A *rollout* changes that record:
//!
//! 1. It gets a lease on the site from each machine involved. There is no consensus: the machines are the locks.
//! 2. It takes a generation above all that those machines have seen, and has the parcels copied.
//! 3. All machines stage the release. One activates it, with the migration and the watch. Then the others do.
//! 4. It writes the record. That is the only commit: until then, a machine whose lease ends returns by itself.
//!
//! A deploy that changes nothing makes no release. It activates the current one only on the machines that lack it.
//!
//! Leases and rollouts live in memory. Rollouts that share no machine, as in a partition, can both succeed. The higher
//! generation then wins everywhere.
//!
//! # Both drivers
//!
//! Pass each input to its method, then call `step`, and execute the actions in order. Also call `step` when a fact
//! changes, and each second while `needs_ticks` is true. Time is monotonic.
//!
//! An applier has one session with each balancer. It carries [`Report`]s to the balancer and [`Orders`] back, in order,
//! as [`message`] encodes them. A new session replaces the old one: pass on nothing more from that, not even its end.
//! An idle session has no messages, so the driver must detect a dead one. Of unsent messages, only the last is needed.
//!
//! # The driver of a [`Balancer`]
//!
//! | when | call |
//! |---|---|
//! | the node starts | [`Balancer::new`], with the records on its own disk |
//! | the members or the cluster keys change | [`Balancer::set_roster`], [`Balancer::set_keys`] |
//! | a peer or a store has a record | [`Balancer::merge`] |
//! | a session begins, has a message, or ends | [`Balancer::opened`], [`Balancer::receive`], [`Balancer::closed`] |
//! | a command's parcels are verified and durable | [`Balancer::submit`], but not before the node has joined and has asked its peers and stores for records |
//! | [`BalancerAction::Share`] has ended | [`Balancer::shared`] |
//! | a machine asks for a parcel | [`Balancer::may_fetch`] |
//! | a record has changed, and now and then | [`Balancer::missing`], [`Balancer::may_prune`] |
//! | a user asks | [`Balancer::records`], [`Balancer::status`] |
//!
//! [`BalancerAction::Persist`] must be durable before any later action, and before a peer or a store sees it.
//! If it fails, act as after a crash: drop the other actions, end the sessions and commands, and start from the disk.
//!
//! # The driver of an [`Applier`]
//!
//! | when | call |
//! |---|---|
//! | the service starts, and no job of its last run is left | [`Applier::new`], with the stored [`SiteState`]s |
//! | a session begins, has a message, or ends | [`Applier::opened`], [`Applier::receive`], [`Applier::closed`] |
//! | a [`Job`] has printed a line | [`Applier::printed`] |
//! | a [`Job`] has ended | [`Applier::finished`]; the next `step` must see its effect in [`Local`] |
//! | a user runs `scrimp deploy` | [`Applier::manages`] tells whether to refuse that |
//! | a user has run `scrimp delete` | only `step`, which sees it in [`Local`] |
//!
//! [`ApplierAction::Persist`] must be durable before any later action. If it fails, do not run the site's job in
//! that list, but finish it with that error. Only [`Job::Withdraw`] runs even then. Each job needs a time limit, and is
//! never cancelled.
//!
//! **The applier cannot verify a record or an order.** Its driver must check the signatures in each job, and take the
//! site, `machines`, the migration and the deadline from the signed header. A [`Removal`] needs a signature too, unless
//! the machine's own state is its reason.

mod applier;
mod balancer;
mod command;
pub mod message;
mod record;
mod sealed;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

pub use applier::{Applier, ApplierAction, Job, JobResult, Local, Removal, SiteState};
pub use balancer::{Balancer, BalancerAction, Change, Facts, Presence, Roster, SiteStatus};
pub use command::{
    Cause, Command, Conflict, Deploy, Machine, MachineStatus, Outcome, Progress, Refusal, Standing, Summary, Variables,
};
pub use message::{Fault, Installed, Orders, Report, Text};
pub use record::{Code, Id, Record, Release};
pub use sealed::{InvalidRecord, Keys, Sealed};
