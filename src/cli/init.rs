//! `scrimp init`: makes this machine the first balancer of a new cluster.

use std::path::Path;

use anyhow::anyhow;
use scrimp_config::{Config, ETC, KeyFile, Machine, Purpose, args};
use scrimp_model::member::Role;

use super::setup::{self, Setup, ports, program, services};
use super::{End, print};

pub(super) async fn run(args: &args::Init) -> Result<(), End> {
    setup::check_writable(Path::new(ETC))?;
    let flags = args::Common {
        seeds: args.seeds.clone(),
        name: args.name.clone(),
        advertise: args.advertise.clone(),
        ..args::Common::default()
    };
    let given = setup::load(&flags, &args.apps, Purpose::Inspect)?;
    let has_key = has_cluster_key(&given)?;
    let mut setup = match setup::main_file() {
        Some(file) => keep(&file, args, &given, has_key).await?,
        None => create(args, &given, has_key).await?,
    };
    setup.is_first = true;
    let next = "Next step: run `scrimp invite` here. It prints the invitation with which another machine joins.";
    services::start(&setup, &format!("{}\n{next}", ports::to_open(&setup))).await
}

/// Returns whether this machine has a cluster key already. Fails if it has the key of a backend.
fn has_cluster_key(config: &Config) -> Result<bool, End> {
    let Some(file) = &config.cluster.key_path else { return Ok(false) };
    match scrimp_config::read_key_file(file).map_err(|errors| End::Invalid(errors.join("\n")))? {
        KeyFile::Cluster(_) => Ok(true),
        KeyFile::Backend(_) => Err(anyhow!(
            "this machine is a backend of a cluster, so nothing was changed. To begin a new cluster, stop scrimp-backend \
             and move the files in {ETC} away"
        )
        .into()),
    }
}

/// Checks this machine, and then writes the configuration, and a key if there is none.
async fn create(args: &args::Init, given: &Config, has_key: bool) -> Result<Setup, End> {
    let program = program::choose(&args.program, Role::Balancer)?;
    let text = scrimp_config::compose(&Machine {
        seeds: &given.cluster.seeds,
        name: args.name.is_some().then_some(&given.node.name),
        advertise: args.advertise.as_deref(),
        apps: &args.apps,
        program: program.as_ref(),
        ..Machine::new(Role::Balancer, &given.cluster.name)
    })?;
    let setup = Setup::new(Role::Balancer, given, program.and_then(|_| program::name(given)));
    setup.check(given).await?;
    ports::check_web().map_err(|taken| {
        anyhow!(
            "{taken}, so nothing was changed. Stop and disable that program. To keep it, write {ETC}/scrimp.toml with \
             [lb] first, and run `scrimp init` again: see nginx.md for nginx, and haproxy.md for HAProxy"
        )
    })?;
    services::test_stores(given).await?;
    setup::write((!has_key).then(scrimp_config::keygen).as_deref(), Some(&text))?;
    Ok(setup)
}

/// Keeps the configuration in `file`, and adds a key if there is none. Fails if an argument asks for another configuration.
async fn keep(file: &Path, args: &args::Init, given: &Config, has_key: bool) -> Result<Setup, End> {
    let (none, file) = (args::Common::default(), file.display());
    let written = setup::load(&none, &[], Purpose::Inspect)?;
    if written.role == Some(Role::Backend) {
        return Err(anyhow!(
            "{file} is the configuration of a backend, so nothing was changed. To make this machine the first \
             balancer, add the line [lb] at its end"
        )
        .into());
    }
    let different = differences(args, given, &written);
    if !different.is_empty() {
        return Err(anyhow!(
            "this machine is configured already, and not with this {}. Nothing was changed. Edit {file}, and run \
             `scrimp reload`. If you add the first program, files or containers, run `scrimp init` without arguments too",
            different.join(", ")
        )
        .into());
    }
    let setup = Setup::new(Role::Balancer, &written, written.programs.first().map(|program| program.name.clone()));
    if has_key {
        print(&format!("{file} and the cluster key exist, and stay as they are."))?;
    } else {
        setup.check(&written).await?;
        services::test_stores(&written).await?;
        setup::write(Some(&scrimp_config::keygen()), None)?;
    }
    for role in &setup.roles {
        setup::load(&none, &[], Purpose::Check(Some(*role)))?;
    }
    Ok(setup)
}

/// Returns the arguments whose values are not in the configuration. `given` is the configuration with the arguments applied.
fn differences(args: &args::Init, given: &Config, written: &Config) -> Vec<&'static str> {
    let has_apps = given.apps.iter().all(|app| written.apps.contains(app))
        && (given.engine.is_none() || given.engine == written.engine);
    let has_seeds = given.cluster.seed_urls().all(|seed| written.cluster.seed_urls().any(|other| other == seed));
    let (options, program) =
        (&args.program, written.single_program().map(|program| program.process.clone()).unwrap_or_default());
    let is_other = |given: Option<&Path>, written: Option<&Path>| {
        given.is_some_and(|path| program::absolute(path).ok().as_deref() != written)
    };
    [
        ("--app", !has_apps),
        ("--seed", !has_seeds),
        ("--name", given.node.name != written.node.name),
        ("--advertise", given.node.advertise != written.node.advertise),
        ("--user", options.user.is_some() && options.user != program.user),
        ("--directory", is_other(options.directory.as_deref(), program.directory.as_deref())),
        ("--environment-file", is_other(options.environment_file.as_deref(), program.environment_file.as_deref())),
        ("command", !options.command.is_empty() && options.command != program.command),
    ]
    .into_iter()
    .filter_map(|(name, differs)| differs.then_some(name))
    .collect()
}
