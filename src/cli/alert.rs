//! `scrimp alert --test`: sends a test message to the webhook in the configuration.

use anyhow::{Context as _, anyhow};
use scrimp_config::{Sources, args};

use super::{ExitReason, environment, inspect, print};

pub(super) async fn run(args: &args::Alert) -> Result<(), ExitReason> {
    let config = inspect(&args.common)?;
    let settings = scrimp_config::alerts(&Sources::new(&args.common, &environment))?;
    let webhook = settings.webhook.context("no webhook is configured: set webhook in [lb.alerts]")?;

    let outcome = scrimp_alert::send_test(&webhook, &config.cluster.name, &config.node.name).await;
    outcome.map_err(|error| anyhow!("{error}: check lb.alerts.webhook"))?;

    print(&format!("{} has accepted a test message", webhook.url))
}
