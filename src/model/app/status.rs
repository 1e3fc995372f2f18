//! The state that a node adds to an application at runtime. None of it can be configured.
//!
//! # Adding a field
//!
//! 1. Give it a tag that neither the status nor `AppSettings::fields` uses.
//! 2. Give it its largest value in `App::with_largest_settings`, so that an offer keeps room for it.
//! 3. If a change of it must not count as a change of the site's file, clear it in `as_in_file` in
//!    `src/pools/pool/stable_alias.rs`.

use super::encoding::Field;
use super::{Promotion, Protocol};

/// What a node reports about an application, besides its [`AppState`](super::AppState). The default has nothing to
/// report.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AppStatus {
    /// Whether the application stays drained until `scrimp undrain`.
    pub stays_drained: bool,
    /// Whether the application responds to its health check with an unexpected status, as a database does that is no
    /// longer the primary.
    pub has_wrong_status: bool,
    /// Whether a running `scrimp undrain` asks the balancers to make this machine the database's primary.
    pub promotion: Promotion,
    /// If this machine is a standby of the database: the latest term in which another machine was the primary.
    pub standby_term: Option<u64>,
    /// Unless this machine is a standby of the database: the latest term in which it was the primary.
    pub primary_term: Option<u64>,
    /// Whether the application does not listen at its node's address, so that only the tunnel reaches it.
    pub is_local_only: bool,
    /// Whether the application belongs to a site that its node has skipped. The offer then only holds the routes, and
    /// its settings are placeholders.
    pub is_held: bool,
}

impl AppStatus {
    /// Lists each field with its tag. In gossip, they share one list and its tags with `AppSettings::fields`.
    pub(super) fn fields(&mut self) -> Vec<Field<'_>> {
        use Protocol::{Http, Tcp};

        let Self { stays_drained, has_wrong_status, promotion, standby_term, primary_term, is_local_only, is_held } =
            self;

        vec![
            Field::without_key(10, "local-only", is_local_only, &Protocol::ALL).mark_required(),
            Field::without_key(28, "stays-drained", stays_drained, &Protocol::ALL),
            Field::without_key(40, "wrong-status", has_wrong_status, &Protocol::ALL),
            Field::without_key(42, "promotion", promotion, &[Http, Tcp]),
            Field::without_key(45, "standby", standby_term, &[Tcp]),
            Field::without_key(46, "primary", primary_term, &[Tcp]),
            Field::without_key(47, "held", is_held, &Protocol::ALL),
        ]
    }
}
