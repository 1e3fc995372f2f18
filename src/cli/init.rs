//! `scrimp init`: makes this machine the first balancer of a new cluster.

use std::path::Path;

use anyhow::{Context as _, anyhow};
use scrimp_applier::CONSENT_FILE;
use scrimp_config::{Config, ETC, KeyFile, Machine, Purpose, SITES_D, SiteFile, args};
use scrimp_model::member::Role;
use scrimp_sys::state_file;

use super::setup::{self, Setup, ports, program, services};
use super::{ExitReason, deployers, print};

pub(super) async fn run(args: &args::Init) -> Result<(), ExitReason> {
    setup::check_writable(Path::new(ETC))?;

    let keys = args.deployers.as_deref().map(deployers::read_keys).transpose()?;
    let flags = args::Common {
        seeds: args.seeds.clone(),
        name: args.name.clone(),
        advertise: args.advertise.clone(),
        ..args::Common::default()
    };
    let site = program::site(None, &args.site, Role::Balancer)?;

    let new_site = if setup::main_file().is_none() { site.as_ref() } else { None };
    let given = setup::load(&flags, new_site, Purpose::Inspect)?;
    let has_key = has_cluster_key(&given)?;

    let chain = match &keys {
        Some(keys) => deployers::existing_chain(&given, keys).await?,
        None => None,
    };

    let mut setup = match setup::main_file() {
        Some(file) => keep(args, &file, site.as_ref(), &given, has_key).await?,
        None => create(args, site.as_ref(), &given, has_key).await?,
    };
    setup.is_first = true;
    if args.backend {
        allow_releases()?;
    }

    if let Some(keys) = keys {
        deployers::begin(chain, keys).await?;
    } else if Path::new(scrimp_trust::FILE).exists() {
        services::start_applier().await?;
    }

    let next = "Next step: run `scrimp invite` here. It prints the invitation with which another machine joins.";
    services::start(&setup, &format!("{}\n{next}", ports::to_open(&setup))).await
}

/// Lets the applier run releases on this balancer's machine.
fn allow_releases() -> Result<(), ExitReason> {
    let text = "# Written by `scrimp init --backend`. While this file exists, this balancer takes releases.\n";
    let written = state_file::write_atomic(Path::new(CONSENT_FILE), text.as_bytes(), 0o644);
    written.with_context(|| format!("cannot write {CONSENT_FILE}"))?;
    print(&format!("wrote {CONSENT_FILE}. This machine takes releases, so each deployer can read the cluster key."))
}

/// Returns the nodes that this machine needs.
fn nodes(args: &args::Init, config: &Config) -> Setup {
    let mut setup = Setup::new(Role::Balancer, config);
    if args.backend && !setup.roles.contains(&Role::Backend) {
        setup.roles.push(Role::Backend);
    }
    setup
}

/// Returns whether this machine has a cluster key already. Fails if it has the key of a backend.
fn has_cluster_key(config: &Config) -> Result<bool, ExitReason> {
    let Some(file) = &config.cluster.key_path else { return Ok(false) };

    match scrimp_config::read_key_file(file).map_err(|errors| ExitReason::Invalid(errors.join("\n")))? {
        KeyFile::Cluster(_) => Ok(true),
        KeyFile::Backend(_) => Err(anyhow!(
            "this machine is a backend of a cluster, so nothing was changed. To begin a new cluster, stop scrimp-backend \
             and move the files in {ETC} away"
        )
        .into()),
    }
}

/// Checks this machine, and then writes the configuration, and a key if there is none.
async fn create(
    args: &args::Init,
    site: Option<&SiteFile>,
    given: &Config,
    has_key: bool,
) -> Result<Setup, ExitReason> {
    let text = scrimp_config::compose(&Machine {
        seeds: &given.cluster.seeds,
        name: args.name.is_some().then_some(&given.node.name),
        advertise: args.advertise.as_deref(),
        ..Machine::new(Role::Balancer, &given.cluster.name)
    });

    let setup = nodes(args, given);
    setup.check(given).await?;
    ports::check_web().map_err(|taken| {
        anyhow!(
            "{taken}, so nothing was changed. Stop and disable that program. To keep it, write {ETC}/config.toml with \
             [lb] first, and run `scrimp init` again: see nginx.md for nginx, and haproxy.md for HAProxy"
        )
    })?;

    services::test_stores(given).await?;

    let key = if has_key { None } else { Some(scrimp_config::keygen()) };
    setup::write(key.as_deref(), Some(&text), site)?;
    Ok(setup)
}

/// Keeps the existing configuration in `file`, and creates a cluster key if there is none. Fails if a command-line
/// argument conflicts with that configuration.
async fn keep(
    args: &args::Init,
    file: &Path,
    site: Option<&SiteFile>,
    given: &Config,
    has_key: bool,
) -> Result<Setup, ExitReason> {
    let file = file.display();
    let no_flags = args::Common::default();
    let written = setup::load(&no_flags, None, Purpose::Inspect)?;
    if written.role == Some(Role::Backend) {
        return Err(anyhow!(
            "{file} is the configuration of a backend, so nothing was changed. To make this machine the first \
             balancer, add the line [lb] at its end"
        )
        .into());
    }

    let different = differences(site, given, &written);
    if !different.is_empty() {
        return Err(anyhow!(
            "this machine is configured already, and not with this {}. Nothing was changed. Edit {file}, and run \
             `scrimp reload`. For another site, use `scrimp add` or `scrimp deploy`",
            different.join(", ")
        )
        .into());
    }

    let setup = nodes(args, &written);
    if has_key {
        print(&format!("{file} and the cluster key exist, and stay as they are."))?;
    } else {
        setup.check(&written).await?;
        services::test_stores(&written).await?;
        setup::write(Some(&scrimp_config::keygen()), None, None)?;
    }

    // A backend starts only with a site, or with a directory for sites.
    if args.backend {
        setup::create_directory(&Path::new(ETC).join(SITES_D))?;
    }
    for role in &setup.roles {
        setup::load(&no_flags, None, Purpose::Check(Some(*role)))?;
    }

    Ok(setup)
}

/// Returns the command-line arguments whose values are missing from `written`, the existing configuration. `given` is
/// the configuration with the arguments applied.
fn differences(site: Option<&SiteFile>, given: &Config, written: &Config) -> Vec<&'static str> {
    let has_site = site.is_none_or(|site| std::fs::read_to_string(&site.path).is_ok_and(|text| text == site.text));
    let has_seeds = given.cluster.seed_urls().all(|seed| written.cluster.seed_urls().any(|other| other == seed));

    [
        ("site", !has_site),
        ("--seed", !has_seeds),
        ("--name", given.node.name != written.node.name),
        ("--advertise", given.node.advertise != written.node.advertise),
    ]
    .into_iter()
    .filter_map(|(name, differs)| differs.then_some(name))
    .collect()
}
