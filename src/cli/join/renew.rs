//! `scrimp join --renew`: replaces the key of a configured backend while it runs.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::Path;

use anyhow::{Context as _, anyhow, bail};
use scrimp_admin::view::NodeView;
use scrimp_config::{Config, KeyFile, args};
use scrimp_gossip::{Applicant, Grant, Invitation};
use scrimp_model::member::Role;
use scrimp_model::pass::Credentials;

use super::redeem::redeem;
use crate::client::Client;
use crate::setup::{check_writable, services::wait_until_joined};
use crate::{End, ask, drain, inspect, keygen, print};

pub(super) async fn run(args: &args::Join, invitation: &Invitation) -> Result<(), End> {
    let client = args::Client { config: args.config.clone(), admin: args.admin.clone(), role: None };
    let config = inspect(&args::Common { key: args.key.clone(), name: args.name.clone(), ..(&client).into() })?;
    let path = config.cluster.key_path.as_deref().and_then(|path| path.canonicalize().ok());
    let path = path.ok_or_else(|| {
        anyhow!("this machine has no key to renew: name its file with --key, or join without --renew")
    })?;
    let keys = scrimp_config::read_key_file(&path).map_err(|errors| End::Invalid(errors.join("\n")))?;
    let running = running_node(&client).await?;
    let old = old_credentials(keys, &config, running.as_ref().map(|(_, node)| node))?;
    // Find all problems of this machine first, because an invitation may work only once.
    check_writable(path.parent().unwrap_or(&path))?;
    let welcome = redeem(invitation, &Applicant::Renewal(old)).await?;
    let Grant::Backend(new) = &welcome.grant else {
        return Err(anyhow!("the balancer has sent no backend key").into());
    };
    if welcome.cluster != config.cluster.name {
        let (theirs, ours) = (&welcome.cluster, &config.cluster.name);
        return Err(
            anyhow!("the line is for the cluster {theirs}, but this machine is in {ours}: its key stays").into()
        );
    }
    replace(&path, &scrimp_config::backend_key_text(new))
        .with_context(|| format!("cannot replace {}", path.display()))?;
    print(&format!("wrote the new key to {}. {}", path.display(), super::describe(&new.pass)))?;
    let Some((node, _)) = running else { return print("No backend runs here. It will use the key when it starts.") };
    let reloaded = drain::while_paused(&node, node.post("/v1/reload")).await?;
    print(&reloaded.context("the backend uses its old key until `scrimp reload` succeeds")?)?;
    wait_until_joined(&node, new.pass.node.name.as_str()).await
}

/// Returns the node that runs on this machine. If there are two, this is the balancer.
async fn running_node(args: &args::Client) -> anyhow::Result<Option<(Client, NodeView)>> {
    match ask::client(args).await {
        Ok(node) if node.is_running().await => {
            let status = node.status().await?;
            Ok(Some((node, status.node)))
        }
        _ => Ok(None),
    }
}

/// Returns the credentials that prove the backend's name. Fails if the key file may be that of a balancer.
fn old_credentials(keys: KeyFile, config: &Config, running: Option<&NodeView>) -> anyhow::Result<Credentials> {
    let is_backend =
        running.map_or_else(|| config.role == Some(Role::Backend), |node| node.role == Role::Backend.as_str());
    match keys {
        KeyFile::Backend(old) if running.is_none_or(|node| is_backend && node.name == old.pass.node.name.as_str()) => {
            Ok(old)
        }
        KeyFile::Backend(_) => {
            bail!("the node that runs here does not use this key: name its files with --key and --admin")
        }
        KeyFile::Cluster(keys) if is_backend && config.role != Some(Role::Balancer) => {
            let name = running.map_or_else(|| Ok(config.node.name.clone()), |node| node.name.parse())?;
            // Any pass that the cluster key issues proves the name, so the address does not matter.
            Ok(Credentials::self_issued(&keys, &name, SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0))))
        }
        KeyFile::Cluster(_) => bail!(
            "this may be a balancer, which needs its cluster key, so nothing was changed. If it is a backend, start it \
             first. For a balancer, see `scrimp keygen --help`"
        ),
    }
}

/// Replaces a file atomically. The new one has the same owner and permissions.
fn replace(path: &Path, text: &str) -> anyhow::Result<()> {
    let old = path.metadata()?;
    let temporary = path.with_extension(format!("{:016x}.tmp", rand::random::<u64>()));
    keygen::write(&temporary, text, 0o600)?;
    let replaced = chown(&temporary, Some(old.uid()), Some(old.gid()))
        .and_then(|()| fs::set_permissions(&temporary, old.permissions()))
        .and_then(|()| fs::rename(&temporary, path));
    Ok(replaced.inspect_err(|_| drop(fs::remove_file(&temporary)))?)
}
