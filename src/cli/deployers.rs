//! Decides whose releases a machine runs, for `scrimp init`, `scrimp invite` and `scrimp join`.
//!
//! A machine gets its anchor from an invitation, or from a file of public keys that the cluster's lists must match.

mod search;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, anyhow, bail};
use scrimp_config::{Config, ETC, KeyFile, Purpose, args};
use scrimp_gossip::{Grant, Welcome};
use scrimp_model::key::{ClusterKey, derive};
use scrimp_model::name::{ClusterName, NodeName};
use scrimp_model::pass::Credentials;
use scrimp_release::digest::Digest;
use scrimp_release::signed::{Chain, Deployers, StoredChain};
use scrimp_report::log;
use scrimp_sys::text;
use scrimp_trust::{FILE, Trust};

use self::search::Search;
use crate::setup::{self, services};
use crate::{ExitReason, print};

/// Maximum size of a file of public keys.
const KEYS_BYTES_MAX: u64 = 1024 * 1024;

/// How long a new machine asks for the lists. A balancer that has just started may not have them yet.
const LISTS_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause between two such attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Which list of a chain must have the keys of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Match {
    Newest,
    /// Any list will do, so that old user data keeps working.
    Any,
}

/// Reads the argument of `--deployers`.
pub(crate) fn read_keys(file: &Path) -> Result<Deployers, ExitReason> {
    let invalid = |reason: String| ExitReason::Invalid(format!("--deployers {}: {reason}", file.display()));
    let text = text::read_file(file, KEYS_BYTES_MAX).map_err(|error| invalid(error.to_string()))?;
    Deployers::parse(&text).map_err(|error| invalid(error.to_string()))
}

/// Returns what this machine trusts so far.
pub(crate) fn current() -> anyhow::Result<Option<Trust>> {
    Ok(Trust::read(Path::new(FILE))?)
}

/// Returns the chain that `scrimp init` must take over, or `None` if it is certain that the cluster has none.
pub(crate) async fn existing_chain(config: &Config, keys: &Deployers) -> anyhow::Result<Option<Chain>> {
    // Without a key file, `init` makes a new cluster.
    let search = match config.cluster.key_path {
        Some(_) => Search::everywhere(config, &credentials(config)?).await,
        None => Search::default(),
    };

    let chain = choose(current()?, &search.chains, keys, Match::Any)?;
    if chain.is_none() && !search.doubts.is_empty() {
        bail!("the cluster may have deployers already, so nothing was changed:\n{}", search.doubts.join("\n"));
    }
    Ok(chain)
}

/// Gives a configured balancer the result of [`existing_chain`], or else a first list with these keys.
pub(crate) async fn begin(existing: Option<Chain>, keys: Deployers) -> Result<(), ExitReason> {
    let config = setup::load(&args::Common::default(), None, Purpose::Inspect)?;
    let credentials = credentials(&config)?;
    let key = credentials.cluster_keys.first().context("only a balancer can make the first list of deployers")?;

    let chain = existing.unwrap_or_else(|| found(keys, key, &config.cluster.name));
    let installed = install(&Trust::of(chain)).await;
    search::notify_own_balancer(&config, &credentials).await;
    installed
}

/// Makes a cluster's first list. It depends only on the arguments. So balancers that start at once from the same user
/// data make the same list, and an invitation can name it before any of them exists.
fn found(keys: Deployers, key: &ClusterKey, cluster: &ClusterName) -> Chain {
    Chain::found(keys, derive(&key.0, "first deployers", &[cluster.as_str().as_bytes()]), SystemTime::UNIX_EPOCH)
}

/// Returns the chain for an invitation that is made without a balancer: the one in the stores, or else the one that
/// `scrimp init` will make.
pub(crate) async fn offline_chain(
    config: &Config,
    cluster_keys: &[ClusterKey],
    file: &Path,
) -> Result<Chain, ExitReason> {
    let keys = read_keys(file)?;
    let search = Search::in_stores(config, cluster_keys).await;
    if let Some(chain) = choose(None, &search.chains, &keys, Match::Any)? {
        return Ok(chain);
    }

    log::print_error(format_args!(
        "No seed store shows the cluster's deployers here. The machines get releases only if the cluster begins with \
         this cluster key, and with `scrimp init --deployers` for a copy of {}.",
        file.display()
    ));
    Ok(found(keys, cluster_keys.first().context("the key file is empty")?, &config.cluster.name))
}

/// `scrimp join --deployers FILE`: gives a machine that has joined already its deployers.
pub(crate) async fn adopt(file: &Path) -> Result<(), ExitReason> {
    let keys = read_keys(file)?;
    setup::check_writable(Path::new(ETC))?;
    let config = setup::load(&args::Common::default(), None, Purpose::Inspect)?;
    let search = Search::everywhere(&config, &credentials(&config)?).await;

    let chain = choose(current()?, &search.chains, &keys, Match::Newest)?.ok_or_else(|| {
        let doubts: String = search.doubts.iter().map(|doubt| format!("\n{doubt}")).collect();
        anyhow!(
            "no balancer has sent a list of deployers, so nothing was changed. If the cluster has none yet, upgrade a \
             balancer, and run `scrimp init --deployers FILE` there{doubts}"
        )
    })?;
    install(&Trust::of(chain)).await
}

/// Gives a machine that has just joined the deployers of its invitation.
pub(crate) async fn follow(anchor: Digest, welcome: &Welcome) -> Result<(), ExitReason> {
    // The invitation is used, so save the anchor before anything can fail.
    let mut trust = Trust::of_anchor(anchor);
    trust.write(Path::new(FILE)).map_err(anyhow::Error::new)?;

    let credentials = match &welcome.grant {
        Grant::Balancer { name, keys, .. } => holder(keys, name),
        Grant::Backend(credentials) => credentials.clone(),
    };
    let addresses: Vec<SocketAddr> = welcome.seeds.iter().filter_map(|seed| seed.parse().ok()).collect();

    let began = Instant::now();
    while !search::complete(&mut trust, &addresses, &credentials).await && began.elapsed() < LISTS_TIMEOUT {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    install(&trust).await
}

/// Writes the file, prints the fingerprints, and starts the service that applies releases.
async fn install(trust: &Trust) -> Result<(), ExitReason> {
    trust.write(Path::new(FILE)).map_err(anyhow::Error::new)?;
    match trust.chain() {
        Some(chain) => {
            print(&format!("wrote {FILE}. These keys can deploy to this machine, as root:{}", lines(chain)))?;
        }
        None => log::print_error(format_args!(
            "wrote {FILE}, but no balancer has sent the list of deployers {:?} that the invitation names. This machine \
             takes no release until one does.",
            trust.anchor()
        )),
    }
    services::start_applier().await
}

/// Returns the fingerprints of all keys whose releases are valid, each on a new line.
///
/// A stolen balancer can make up an earlier list with its own key, and let the newest one keep its release.
fn lines(chain: &Chain) -> String {
    let current = chain.deployers().iter().map(|deployer| format!("\n  {deployer}"));
    let removed = chain.kept_signers().into_iter();
    current.chain(removed.map(|key| format!("\n  {key} (removed, but releases of this key stay valid)"))).collect()
}

/// Joins what this machine trusts with the chains that it has found, and checks the result against `keys`.
fn choose(
    mut trust: Option<Trust>,
    found: &[StoredChain],
    keys: &Deployers,
    required: Match,
) -> anyhow::Result<Option<Chain>> {
    let is_anchored = trust.is_some();
    let fix = if is_anchored {
        format!("if this machine was in another cluster, move {FILE} away")
    } else {
        "see `scrimp status` on each balancer".to_owned()
    };

    for stored in found {
        let result = match &mut trust {
            Some(trust) => trust.update(stored).map(drop),
            None => stored.verify_without_anchor().map(|chain| trust = Some(Trust::of(chain))),
        };
        result.map_err(|error| anyhow!("{error}, so nothing was changed: {fix}"))?;
    }

    let Some(trust) = trust else { return Ok(None) };
    let chain = trust.chain().with_context(|| format!("{FILE} names a list of deployers that no balancer has sent"))?;

    let is_newest = chain.deployers().has_same_keys(keys);
    let is_vouched = chain.is_vouched_by(keys);
    if !is_newest && (required == Match::Newest || !is_vouched) {
        bail!(
            "the cluster has other deployers, so nothing was changed:{}\nUse a file with exactly these keys, if you know \
             them. One of them can replace the list, with `sh deploy DIR --deployers FILE`",
            lines(chain)
        );
    }
    if !is_vouched && !is_anchored {
        bail!(
            "the cluster's list has these keys, but none of them has signed it, so nothing was changed. Run `sh deploy \
             DIR --deployers FILE` with one of them, and try again"
        );
    }
    Ok(Some(chain.clone()))
}

/// Returns the credentials in this machine's key file.
pub(crate) fn credentials(config: &Config) -> anyhow::Result<Credentials> {
    let path = config.cluster.key_path.as_deref();
    let path = path.context("this machine is in no cluster yet: run `scrimp join INVITATION`, without --deployers")?;
    Ok(match scrimp_config::read_key_file(path).map_err(|errors| anyhow!(errors.join("\n")))? {
        KeyFile::Cluster(keys) => holder(&keys, &config.node.name),
        KeyFile::Backend(credentials) => credentials,
    })
}

/// Returns credentials for a command that has the cluster key. The placeholder address is that of no member.
fn holder(keys: &[ClusterKey], name: &NodeName) -> Credentials {
    Credentials::self_issued(keys, name, SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)))
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, Engine as _};

    use super::*;

    fn keys(byte: u8) -> Deployers {
        let blob = [&b"\0\0\0\x0bssh-ed25519\0\0\0\x20"[..], &[byte; 32]].concat();
        Deployers::parse(&format!("ssh-ed25519 {}", BASE64_STANDARD.encode(blob))).unwrap()
    }

    fn first(deployer: u8, key: u8) -> Chain {
        found(keys(deployer), &ClusterKey([key; 32]), &"shop".parse().unwrap())
    }

    #[test]
    fn first_list_depends_only_on_the_keys() {
        assert_eq!(first(1, 1), first(1, 1));
        assert_ne!(first(1, 1).cluster(), first(1, 2).cluster());
    }

    #[test]
    fn existing_chain_is_taken_over_or_refused() {
        let chain = first(1, 1);
        let stored = [chain.stored()];
        for required in [Match::Any, Match::Newest] {
            assert_eq!(choose(None, &[], &keys(1), required).unwrap(), None);
            assert_eq!(choose(None, &stored, &keys(1), required).unwrap().as_ref(), Some(&chain));

            let error = choose(None, &stored, &keys(2), required).unwrap_err().to_string();
            assert!(error.contains("other deployers") && error.contains(&lines(&chain)), "{error}");
        }
    }

    #[test]
    fn second_chain_with_the_same_keys_is_refused() {
        let [ours, other] = [first(1, 1), first(1, 2)];
        assert!(choose(None, &[ours.stored(), other.stored()], &keys(1), Match::Any).is_err());

        for trust in [Trust::of_anchor(ours.anchor()), Trust::of(ours)] {
            let error = choose(Some(trust), &[other.stored()], &keys(1), Match::Newest).unwrap_err();
            assert!(error.to_string().contains(FILE), "{error}");
        }
    }
}
