//! Status, problems and alerts: how a cluster reports its own health.

mod alerts;
mod history;
mod outliers;
mod page;
mod ready;
mod status;
mod watch;
