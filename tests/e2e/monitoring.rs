//! Status, problems and alerts: how a cluster reports its own health.

mod alerts;
mod history;
mod outliers;
mod page;
mod problems;
mod quiet;
mod ready;
mod shop;
mod status;
mod verdicts;
mod watch;
