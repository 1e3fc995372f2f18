//! `scrimp join`: gets a key and the seeds for a new machine from a balancer, and starts its nodes.

mod input;
mod redeem;
mod renew;

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::bail;
pub(crate) use input::parse as parse_invitation;
use scrimp_config::{Config, Machine, Purpose, SiteFile, Sources, args};
use scrimp_gossip::{Applicant, Grant, Invitation, Welcome};
use scrimp_model::member::Role;
use scrimp_model::pass::Pass;
use scrimp_model::tunnel::{LocalAddress, Use};
use scrimp_release::digest::Digest;
use scrimp_report::log;
use scrimp_tunnel::UseListeners;

use super::setup::{self, Setup, ports, program, services};
use super::{ExitReason, deployers, environment, inspect, print, read_seed};

/// Clocks that differ by less than this are considered equal.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(60);

pub(super) async fn run(args: &args::Join) -> Result<(), ExitReason> {
    if let Some(file) = &args.deployers {
        return deployers::adopt(file).await;
    }

    let invitation = input::read(&args.invitation)?;
    if args.renew {
        return renew::run(args, &invitation).await;
    }

    let role = if args.lb { Role::Balancer } else { Role::Backend };

    // Check everything on this machine before redeeming the invitation, because it may work only once.
    check_unconfigured(role)?;
    setup::check_writable(Path::new(scrimp_config::ETC))?;
    let site = program::site(None, &args.site, role)?;
    if let Some(SiteFile { path, .. }) = site.as_ref().filter(|site| site.path.exists()) {
        return Err(ExitReason::Invalid(format!(
            "{} exists: move it away. The invitation was not used",
            path.display()
        )));
    }

    let given = setup::load(&args::Common::default(), site.as_ref(), Purpose::Inspect)?;
    check_internal(&given, &invitation, role)?;
    let setup = Setup::new(role, &given);
    setup.check(&given).await?;

    // Only warn about taken web ports: the user may set up generate mode afterwards, in which nginx or HAProxy owns
    // them.
    if args.lb
        && let Err(taken) = ports::check_web()
    {
        log::print_error(format_args!(
            "{taken}. To let the balancer serve there, stop that program and run `scrimp reload`."
        ));
    }

    let name = inspect(&args::Common { name: args.name.clone(), ..args::Common::default() })?.node.name;
    let applicant = if args.lb { Applicant::Balancer(name) } else { Applicant::Backend(name) };
    let welcome = redeem::redeem(&invitation, &applicant).await?;
    if let Some(problem) = clock_problem(welcome.time, SystemTime::now()) {
        log::print_error(problem);
    }

    write(role, site.as_ref(), &welcome)?;
    if let Some(anchor) = invitation.anchor_after(&welcome) {
        deployers::follow(Digest(anchor), &welcome).await?;
    } else if Path::new(scrimp_trust::FILE).exists() {
        print(&format!("The invitation names no deployers, so those in {} stay.", scrimp_trust::FILE))?;
        services::start_applier().await?;
    }

    match &welcome.grant {
        Grant::Balancer { settings, .. } => report_missing_settings(&scrimp_config::not_copied(settings))?,
        Grant::Backend(credentials) => print(&describe(&credentials.pass))?,
    }

    services::start(&setup, &ports::to_open(&setup)).await
}

/// Checks that the invitation allows the internal applications (such as databases) that this machine offers or uses,
/// and that the local ports for those it uses are free.
fn check_internal(given: &Config, invitation: &Invitation, role: Role) -> Result<(), ExitReason> {
    let permissions = invitation.permissions().cloned().unwrap_or_default();
    let invalid = |reason: String| ExitReason::Invalid(format!("{reason}. The invitation was not used"));
    let apps = || given.apps.iter().map(|config| &config.app);

    if let Some(public) = apps().find(|app| permissions.lacks_internal(app)) {
        return Err(invalid(format!(
            "the invitation allows {} only as an internal application: add ,internal=true to its --app",
            public.name
        )));
    }

    let offers = apps().filter(|app| app.is_internal() && !permissions.offers.contains(&app.name));
    let uses = given.uses.iter().filter(|used| !permissions.uses.contains(&used.app));
    let flags = offers.map(|app| format!("--offer {}", app.name)).chain(uses.map(|used| format!("--use {}", used.app)));
    let missing = flags.collect::<Vec<_>>().join(" ");
    if role == Role::Backend && !missing.is_empty() {
        return Err(invalid(format!(
            "the invitation does not allow this: run `scrimp invite` on the balancer again, and add {missing}"
        )));
    }

    let ports: Vec<Use> =
        given.uses.iter().filter(|used| matches!(used.address, LocalAddress::Ip(_))).cloned().collect();
    match UseListeners::default().next(&ports).error(&[]) {
        Some(error) => Err(invalid(error.to_string())),
        None => Ok(()),
    }
}

/// Returns a sentence for the user with the backend's name and the permissions that its credential `pass` grants.
fn describe(pass: &Pass) -> String {
    format!("This machine is the backend {}, and {}.", pass.node.name, pass.permissions)
}

/// Prints the settings that an invitation cannot carry, which the user must copy from another balancer. Fails if the
/// new balancer's configuration is invalid without them.
fn report_missing_settings(keys: &[&str]) -> Result<(), ExitReason> {
    if keys.is_empty() {
        return Ok(());
    }

    log::print_error(format_args!(
        "An invitation carries no secrets and no long lists. Copy these settings from the other balancer: {}",
        keys.join(", ")
    ));

    let flags = args::Common::default();
    let sources = Sources { read_seed, ..Sources::new(&flags, &environment) };
    let checked = scrimp_config::load(&sources, Purpose::Check(Some(Role::Balancer)));
    checked.map(drop).map_err(|errors| {
        ExitReason::Invalid(format!("correct this, then start the services with `scrimp init`:\n{errors}"))
    })
}

/// Checks that this machine has neither a configuration nor a key yet.
fn check_unconfigured(role: Role) -> anyhow::Result<()> {
    if let Some(file) = setup::main_file().or_else(|| setup::existing("cluster.key")) {
        bail!(
            "{} exists, so this machine is configured already. Start the service scrimp-{}, get a backend a new key with \
             `scrimp invite --renew NAME` on a balancer, or move the file away to join another cluster. The invitation was not used",
            file.display(),
            services::command(role)
        );
    }

    Ok(())
}

/// Describes the clock skew between this machine and the balancer, if there is any. `theirs` is a Unix time in seconds.
fn clock_problem(theirs: u64, ours: SystemTime) -> Option<String> {
    let ours = ours.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let difference = ours.abs_diff(theirs);
    if difference <= CLOCK_TOLERANCE.as_secs() {
        return None;
    }

    let direction = if ours > theirs { "ahead of" } else { "behind" };
    Some(format!(
        "the clock of this machine is {} min {direction} that of the balancer: set the wrong one, for example with \
         `timedatectl set-ntp true`, or certificates and S3 stores may fail",
        difference.div_ceil(60)
    ))
}

/// Writes the key and the configuration of a machine that the cluster has admitted.
fn write(
    role: Role,
    site: Option<&SiteFile>,
    Welcome { cluster, grant, seeds, .. }: &Welcome,
) -> Result<(), ExitReason> {
    let mut machine = Machine { seeds, ..Machine::new(role, cluster) };
    let keys = match grant {
        Grant::Balancer { name, keys, settings } => {
            machine.name = (*name != scrimp_config::host_name()).then_some(name);
            machine.settings = settings;
            keys.iter().map(scrimp_config::key_line).collect::<Vec<_>>().join("\n")
        }
        Grant::Backend(credentials) => scrimp_config::backend_key_text(credentials),
    };

    setup::write(Some(&keys), Some(&scrimp_config::compose(&machine)), site)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_that_is_off_by_more_than_a_minute_is_named() {
        let ours = UNIX_EPOCH + Duration::from_secs(10_000);
        assert_eq!(clock_problem(10_060, ours), None);
        assert!(clock_problem(10_061, ours).unwrap().contains("2 min behind"));
        assert!(clock_problem(6_400, ours).unwrap().contains("60 min ahead of"));
    }
}
