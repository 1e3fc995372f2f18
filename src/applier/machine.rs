//! What root has decided about this machine. The applier takes that neither from a node nor from a balancer.

use std::path::Path;

use scrimp_model::Failure;
use scrimp_release::selector::Identity;

/// The file with which root lets a balancer's machine run releases, and so gives the deployers the cluster key.
pub const CONSENT_FILE: &str = "/etc/scrimp/runs-releases";

/// This machine, as root's configuration and key file describe it.
#[derive(Debug, Clone)]
pub struct Machine {
    /// The name by which releases address it.
    pub identity: Identity,
    /// Whether it is a balancer's.
    pub is_balancer: bool,
}

/// Whether [`CONSENT_FILE`] exists. Only root can create it, or else the deployers in that directory would not count.
pub(crate) fn has_consent() -> bool {
    Path::new(CONSENT_FILE).exists()
}

impl Machine {
    /// Checks that a job may run for a node that calls itself `claimed`. Under another name, the unprivileged node
    /// could have this machine run the sites of other machines, or remove its own.
    pub(crate) fn check(&self, claimed: &Identity, has_consent: bool) -> Result<(), Failure> {
        if self.is_balancer && !has_consent {
            let fix = "leave it out of `machines`, or run `scrimp init --backend` there as root";
            return Err(Failure::new("this machine is a balancer's, and takes no releases", fix));
        }

        let (Identity::Named(name) | Identity::Invited(name)) = &self.identity;
        (self.identity == *claimed).ok_or_else(|| {
            let fix = "set the name only with `node.name` in /etc/scrimp/config.toml, and restart the node";
            Failure::new(format!("this machine is {name} by its files, but its node runs under another name"), fix)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_needs_the_name_in_the_files_and_on_a_balancer_the_consent() {
        let [own, other] = ["lb", "web-1"].map(|name| Identity::Named(name.parse().unwrap()));
        let machine = |is_balancer| Machine { identity: own.clone(), is_balancer };

        assert_eq!([machine(false).check(&own, false), machine(true).check(&own, true)], [Ok(()), Ok(())]);
        assert!(machine(true).check(&own, false).is_err() && machine(false).check(&other, true).is_err());
    }
}
