//! `scrimp status`, `members`, `apps`, `errors`, `reload`, `revoke` and `healthcheck`: commands that call the admin API
//! of the running node.

use std::fs::File;
use std::time::SystemTime;

use scrimp_admin::view::{AppView, ErrorsView, RoutingView, WorkerView};
use scrimp_config::{Sources, args};
use scrimp_sys::text;
use serde::{Deserialize, Serialize};

use super::{ExitReason, environment, print, print_json, print_table};
use crate::client::Client;
use crate::table;

/// Prints the status of the nodes. Exits with the status [`args::EXIT_PROBLEMS`] if one of them has a problem.
pub(super) async fn status(args: &args::Show) -> Result<(), ExitReason> {
    let nodes = nodes(&args.client).await?;
    if args.json && nodes.len() > 1 {
        let message = "two nodes run on this machine: choose one with --role lb or --role backend";
        return Err(anyhow::anyhow!(message).into());
    }

    let mut has_problems = false;
    for (at, node) in nodes.iter().enumerate() {
        let view = node.status().await.map_err(anyhow::Error::new)?;
        let gap = if at > 0 { "\n" } else { "" };
        show(args, &view, |view| gap.to_owned() + &table::status(view, SystemTime::now(), columns()))?;
        has_problems |= !view.problems.is_empty();
    }

    if has_problems { Err(ExitReason::Status(args::EXIT_PROBLEMS)) } else { Ok(()) }
}

pub(super) async fn members(args: &args::Show) -> Result<(), ExitReason> {
    let view = client(&args.client).await?.members().await.map_err(anyhow::Error::new)?;
    show(args, &view, |view| table::members(view, SystemTime::now(), columns()))
}

/// The output of `scrimp apps --json`, which `scrimp render --from` reads.
#[derive(Serialize, Deserialize)]
pub(super) struct AppsWithRouting {
    apps: Vec<AppView>,
    workers: Vec<WorkerView>,
    /// The routes of a balancer. `None` on a backend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) routing: Option<RoutingView>,
}

pub(super) async fn apps(args: &args::Show) -> Result<(), ExitReason> {
    let node = client(&args.client).await?;
    let view = node.apps().await.map_err(anyhow::Error::new)?;
    if !args.json {
        return print_table(&table::apps(&view, SystemTime::now(), columns()));
    }

    let output = AppsWithRouting {
        apps: view.apps,
        workers: view.workers,
        routing: node.routing().await.map_err(anyhow::Error::new)?,
    };
    print_json(&output)
}

pub(super) async fn errors(args: &args::Errors) -> Result<(), ExitReason> {
    let node = client(&args.show.client).await?;
    let mut view: ErrorsView = node.get("/v1/errors").await.map_err(anyhow::Error::new)?;

    if let Some(id) = &args.id {
        view.errors.retain(|request| request.id == *id);
        view.saved.retain(|request| request.id == *id);
        view.slow.retain(|request| request.id == *id);
        view.rejected.retain(|request| request.id == *id);

        if [&view.errors, &view.saved, &view.slow, &view.rejected].into_iter().all(Vec::is_empty) {
            let message = "this id is not among the last 100 failed or slow requests of this balancer, \
                           or its last 500 rejected ones";
            let has_others = node.status().await.is_ok_and(|status| status.balancers.len() > 1);
            let fix = if has_others { ": ask the other balancers" } else { "" };
            return Err(anyhow::anyhow!("{message}{fix}").into());
        }
    }

    show(&args.show, &view, |view| table::errors(view, args.id.is_some(), columns()))
}

pub(super) async fn reload(args: &args::Client) -> Result<(), ExitReason> {
    let nodes = nodes(args).await?;
    let prefix = |node: &Client| if nodes.len() > 1 { format!("{}: ", node.address()) } else { String::new() };

    let mut errors = Vec::new();
    for node in &nodes {
        match node.post("/v1/reload").await {
            Ok(message) => print(&(prefix(node) + &message))?,
            Err(error) => errors.push(format!("{}{error}", prefix(node))),
        }
    }

    if errors.is_empty() { Ok(()) } else { Err(anyhow::anyhow!(errors.join("\n")).into()) }
}

pub(super) async fn revoke(args: &args::Revoke) -> Result<(), ExitReason> {
    let path = format!("/v1/revoke?name={}&force={}", args.name, args.force);
    print(&client(&args.client).await?.post(&path).await.map_err(anyhow::Error::new)?)
}

pub(super) async fn admit(args: &args::Admit) -> Result<(), ExitReason> {
    let names: Vec<String> = args.except.iter().map(ToString::to_string).collect();
    let path = format!("/v1/admit?except={}", names.join(","));
    print(&client(&args.client).await?.post(&path).await.map_err(anyhow::Error::new)?)
}

pub(super) async fn open(args: &args::Open) -> Result<(), ExitReason> {
    let path = format!("/v1/open?id={}", args.id);
    print(&client(&args.client).await?.post(&path).await.map_err(anyhow::Error::new)?)
}

/// Fails if a node on this machine is not ready, or is a balancer whose backends all fail. Containers use the exit
/// status of this command.
pub(super) async fn healthcheck(args: &args::Client) -> Result<(), ExitReason> {
    for node in nodes(args).await? {
        node.ready().await.map_err(anyhow::Error::new)?;
        if node.status().await.map_err(anyhow::Error::new)?.all_backends_fail {
            return Err(anyhow::anyhow!("no backend of this balancer works: `scrimp apps` says why").into());
        }
    }

    Ok(())
}

/// Returns the width for tables: that of the terminal, or [`table::UNLIMITED_WIDTH`] if the output goes elsewhere.
pub(super) fn columns() -> usize {
    const COLUMNS_MIN: usize = 40;

    match rustix::termios::tcgetwinsize(std::io::stdout()) {
        Ok(size) if size.ws_col > 0 => usize::from(size.ws_col).max(COLUMNS_MIN),
        _ => table::UNLIMITED_WIDTH,
    }
}

/// Prints `view` as JSON with `--json`, and otherwise as the text that `table` returns.
pub(super) fn show<T: Serialize>(
    args: &args::Show,
    view: &T,
    table: impl FnOnce(&T) -> String,
) -> Result<(), ExitReason> {
    if args.json { print_json(view) } else { print_table(&table(view)) }
}

/// Returns the client for queries about the cluster. If both a balancer and a backend run on this machine, it is for
/// the balancer, because only that node counts the requests.
pub(super) async fn client(args: &args::Client) -> Result<Client, ExitReason> {
    Ok(nodes(args).await?.swap_remove(0))
}

/// Returns clients for the nodes that a command is for: the node whose admin address is configured, or else the nodes
/// on this machine, the balancer first. The list is never empty.
pub(super) async fn nodes(args: &args::Client) -> Result<Vec<Client>, ExitReason> {
    let common = args::Common::from(args);
    let mut admin = scrimp_config::admin(&Sources::new(&common, &environment))?;
    if admin.is_default
        && let Some(role) = args.role
    {
        admin.listen = vec![scrimp_config::admin_socket(role)];
    }

    let token = admin.token.and_then(|path| text::read(File::open(path).ok()?, u64::MAX).ok());
    let token = token.map(|content| text::first_line(&content).to_owned());

    let mut nodes = Vec::new();
    for address in &admin.listen {
        let node = Client::new(address.clone(), token.clone());
        // If the user has configured the admin addresses, they all belong to one node, so the first one is enough.
        if !admin.is_default {
            return Ok(vec![node]);
        }
        if node.is_running().await {
            nodes.push(node);
        }
    }

    if !nodes.is_empty() {
        return Ok(nodes);
    }
    if admin.listen.is_empty() {
        return Err(anyhow::anyhow!("admin.listen is empty, so the node has no admin address").into());
    }

    let sockets: Vec<String> = admin.listen.iter().map(ToString::to_string).collect();
    let sockets = sockets.join(" nor at ");
    Err(anyhow::anyhow!(
        "no node runs on this machine: nothing responds at {sockets}. If it has another admin address, use --admin"
    )
    .into())
}
