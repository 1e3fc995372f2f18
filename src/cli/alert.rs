//! `scrimp alert`: sends a test message to the webhook in the configuration, or ends an alert.

use anyhow::{Context as _, anyhow};
use scrimp_config::{Sources, args};
use scrimp_model::alert::AlertId;
use scrimp_model::member::Role;

use super::{ExitReason, ask, environment, inspect, print};

pub(super) async fn run(args: &args::Alert) -> Result<(), ExitReason> {
    match args.forget {
        Some(id) => forget(id, &args.common).await,
        None => send_test(args).await,
    }
}

async fn forget(id: AlertId, common: &args::Common) -> Result<(), ExitReason> {
    let balancer =
        args::Client { config: common.config.clone(), admin: common.admin.clone(), role: Some(Role::Balancer) };
    let path = format!("/v1/alerts/forget?id={id}");
    print(&ask::client(&balancer).await?.post(&path).await.map_err(anyhow::Error::new)?)
}

async fn send_test(args: &args::Alert) -> Result<(), ExitReason> {
    let config = inspect(&args.common)?;
    let settings = scrimp_config::alerts(&Sources::new(&args.common, &environment))?;
    let webhook = settings.webhook.context("no webhook is configured: set webhook in [lb.alerts]")?;

    let outcome = scrimp_alert::send_test(&webhook, &config.cluster.name, &config.node.name).await;
    outcome.map_err(|error| anyhow!("{error}: check lb.alerts.webhook"))?;

    print(&format!("{} has accepted a test message", webhook.url))
}
