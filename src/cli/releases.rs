//! `scrimp publish`, `releases` and `rollback`. The balancer decides and makes the sentences, and these commands show
//! them.

use std::io::{self, Read as _};
use std::thread;
use std::time::SystemTime;

use anyhow::anyhow;
use bytes::Bytes;
use scrimp_admin::view::{ReleasesView, ResultView, UpdateView};
use scrimp_config::args;
use scrimp_model::Failure;
use scrimp_report::log;
use scrimp_sys::channel_body::ChannelBody;
use tokio::sync::mpsc;

use super::{ExitReason, ask, print};
use crate::client::{Client, ClientError};
use crate::table;

/// The size of the pieces in which standard input is sent, and how many of them may wait.
const PIECE_BYTES: usize = 64 * 1024;
const PIECES_MAX: usize = 4;

/// The exit status after Ctrl-C, as in a shell.
const EXIT_INTERRUPTED: u8 = 130;

const CONTINUES: &str = "a rollout that has begun does not need this command: see `scrimp releases`";

pub(super) async fn list(args: &args::Releases) -> Result<(), ExitReason> {
    let node = ask::client(&args.show.client).await?;
    let mut view: ReleasesView = node.get("/v1/releases").await.map_err(anyhow::Error::new)?;

    if let Some(name) = &args.site {
        view.sites.retain(|site| site.name == name.as_str());
        if view.sites.is_empty() {
            return Err(anyhow!("{name} has no release: `scrimp releases` lists the sites that have one").into());
        }
    }
    ask::show(&args.show, &view, |view| table::releases(view, SystemTime::now(), ask::columns()))
}

pub(super) async fn rollback(args: &args::Rollback) -> Result<(), ExitReason> {
    let number = args.number.map_or_default(|number| format!("&number={number}"));
    let (_, empty) = ChannelBody::new(1);
    run(&ask::client(&args.client).await?, &format!("/v1/rollback?site={}{number}", args.site), empty).await
}

/// Sends standard input to the balancer. As the forced command of an SSH key, this takes nothing else from its caller,
/// not even `SSH_ORIGINAL_COMMAND`.
pub(super) async fn publish() -> Result<(), ExitReason> {
    if rustix::termios::isatty(io::stdin()) {
        log::print_error("scrimp: `scrimp publish` reads a request of the deploy script: run `sh deploy DIR` instead");
        return Err(ExitReason::Status(2));
    }

    let node = ask::client(&args::Client::default()).await?;
    let (pieces, body) = ChannelBody::new(PIECES_MAX);
    thread::Builder::new().spawn(move || send_input(&pieces)).map_err(anyhow::Error::new)?;
    run(&node, "/v1/publish", body).await
}

/// Copies standard input until it ends or fails. The balancer refuses a request that is incomplete.
fn send_input(pieces: &mpsc::Sender<Bytes>) {
    let mut buffer = vec![0; PIECE_BYTES];
    loop {
        match io::stdin().read(&mut buffer) {
            Ok(length @ 1..) if pieces.blocking_send(Bytes::copy_from_slice(&buffer[..length])).is_ok() => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            _ => return,
        }
    }
}

/// Runs a command on the balancer. Only the result of a success goes to standard output, which the script parses.
async fn run(node: &Client, path: &str, body: ChannelBody) -> Result<(), ExitReason> {
    let result = tokio::select! {
        result = follow(node, path, body) => result,
        Ok(()) = tokio::signal::ctrl_c() => {
            log::print_error(format_args!("scrimp: interrupted, but {CONTINUES}"));
            return Err(ExitReason::Status(EXIT_INTERRUPTED));
        }
    };

    match result {
        Ok(ResultView { ok: true, message }) => print(&table::clean(&message)),
        Ok(ResultView { ok: false, message }) => Err(anyhow!(table::clean(&message)).into()),
        Err(error @ (ClientError::Connection(..) | ClientError::Timeout(..))) => {
            Err(anyhow!(Failure::new(error.to_string(), CONTINUES)).into())
        }
        Err(error) => Err(anyhow!(error).into()),
    }
}

async fn follow(node: &Client, path: &str, body: ChannelBody) -> Result<ResultView, ClientError> {
    let mut lines = node.post_for_lines(path, body).await?;
    loop {
        let UpdateView { progress, result } = lines.next().await?;
        if let Some(progress) = progress {
            progress.lines().for_each(|line| log::print_error(table::clean(line)));
        }
        if let Some(result) = result {
            return Ok(result);
        }
    }
}
