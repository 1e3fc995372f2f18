//! Executes `scrimp publish` and `scrimp rollback`. Once its input is read, a command does not depend on its user.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use scrimp_model::Failure;
use scrimp_model::name::SiteName;
use scrimp_release::digest::Digest;
use scrimp_release::rollout::{self, Command, Deploy, Id, Outcome, Presence, Progress, Refusal};
use scrimp_release::selector::{Match, Selector};
use scrimp_release::signed::{self, Chain, Content, DeployVariables, Deployer, Request, RequestError, Verified};
use scrimp_release::wire::Holdings;
use scrimp_report::releases::{ReleaseAction, ReleaseReply, ReleaseRequest, Upload};
use scrimp_sys::watch::Watched as _;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use crate::contents::Fingerprints;
use crate::disk::write_failure;
use crate::facts::fingerprints;
use crate::parcels::Parcel;
use crate::state::{Trouble, Waiting};
use crate::{Depot, blocking, copies, peers};

/// Maximum number of commands that upload, wait or run.
const COMMANDS_MAX: usize = 64;

/// Executes each command in a task of its own.
pub(crate) async fn serve(depot: &Arc<Depot>, mut requests: mpsc::Receiver<ReleaseRequest>) {
    let mut tasks = JoinSet::new();
    loop {
        let ReleaseRequest { action, progress, reply } = tokio::select! {
            Some(request) = requests.recv() => request,
            Some(_) = tasks.join_next() => continue,
            else => return,
        };
        if tasks.len() >= COMMANDS_MAX {
            let _ = reply.send(Err(Failure::new("too many deploys are running", "try again later")));
            continue;
        }

        let mut job = Job { depot: Arc::clone(depot), progress, stored: Vec::new() };
        tasks.spawn(async move {
            let result = job.run(action).await;

            // The parcels of a command that has failed must not fill the disk.
            let Job { depot, stored, .. } = job;
            blocking(move || stored.into_iter().for_each(|parcel| depot.discard(parcel, Duration::MAX))).await;
            let _ = reply.send(result);
        });
    }
}

/// One command.
struct Job {
    depot: Arc<Depot>,
    progress: mpsc::Sender<Progress>,
    /// The parcels that came with it.
    stored: Vec<Digest>,
}

impl Job {
    async fn run(&mut self, action: ReleaseAction) -> Result<ReleaseReply, Failure> {
        self.depot.read_deployers().await;
        copies::catch_up(&self.depot).await;

        let upload = match action {
            ReleaseAction::Publish(upload) => upload,
            ReleaseAction::Rollback { site, number } => {
                return self.submit(site, Command::Rollback(number), None).await;
            }
        };
        match self.read(upload).await? {
            Request::Ask { site, machines } => self.ask(site.as_ref(), machines.as_ref()),
            Request::Deploy { code, variables, watch } => self.deploy(code, variables, watch).await,
            Request::Env { variables, watch } => {
                let digest = self.store_variables(&variables).await?;
                let deploy = deploy_of(&variables, None, rollout::Variables::Replace(digest), watch);
                self.submit(variables.site().clone(), deploy, None).await
            }
            Request::Delete { deletion, parcel } => {
                let (site, digest) = (deletion.site().clone(), deletion.digest());
                self.store(parcel, &deletion, Parcel::Deletion).await?;
                self.submit(site, Command::Delete(digest), None).await
            }
            Request::Deployers(chain) => self.change_deployers(&chain).await,
        }
    }

    fn chain(&self) -> Result<Arc<Chain>, Failure> {
        let state = self.depot.state.lock();
        let fix = "run `scrimp init --deployers FILE` with their public SSH keys on the first balancer";
        let unknown = || Failure::new("the cluster has no deployers", fix);
        let cause = state.trouble(Trouble::DeployersFile).or_else(|| state.trouble(Trouble::Disk));
        state.chain.clone().ok_or_else(|| cause.cloned().unwrap_or_else(unknown))
    }

    /// Reads and verifies a request. Its code is then in the directory of parcels.
    async fn read(&self, Upload(input): Upload) -> Result<Request, Failure> {
        let (depot, chain) = (Arc::clone(&self.depot), self.chain()?);
        blocking(move || {
            let unwritten = |error| write_failure(depot.parcels.directory(), &error);
            let mut incoming = depot.parcels.upload().map_err(|error| depot.failure(error))?;
            let request = signed::read_request(input, &chain, &mut incoming).map_err(|error| match error {
                RequestError::Write(error) => unwritten(error),
                other => other.to_string().into(),
            })?;

            if let Request::Deploy { code, .. } = &request {
                incoming.keep(code).map_err(unwritten)?;
            }
            Ok(request)
        })
        .await
    }

    fn ask(&self, site: Option<&SiteName>, machines: Option<&Selector>) -> Result<ReleaseReply, Failure> {
        if let (Some(site), Some(refusal)) = (site, machines.and_then(|machines| self.check_machines(machines))) {
            let outcome = Outcome::Refused(refusal);
            return Ok(ReleaseReply::Ended { site: site.clone(), outcome, differing_variables: Vec::new() });
        }

        let chain = self.chain()?;
        let state = self.depot.state.lock();
        let record = site.and_then(|site| state.balancer.records().get(site));
        let is_released = record.is_some_and(|sealed| sealed.record().current().is_some());
        let keeps = if site.is_some() { BTreeSet::new() } else { state.balancer.parcels() };
        signed::reply(&chain, is_released, &keeps).map(ReleaseReply::Asked).map_err(|error| error.to_string().into())
    }

    /// Returns why a deploy to these machines would be refused whatever its site file says.
    fn check_machines(&self, selector: &Selector) -> Option<Refusal> {
        let roster = self.depot.gossip.roster.get();
        let mut refusal = Some(Refusal::NoMachine);
        for (machine, (presence, _)) in self.depot.state.lock().machines(&roster) {
            match (selector.matches(&machine.identity), presence) {
                (None, _) | (_, Presence::Down) => {}
                (Some(Match::Exact), Presence::TooOld) => return Some(Refusal::TooOld(machine)),
                (Some(_), _) => refusal = None,
            }
        }
        refusal
    }

    async fn deploy(
        &mut self,
        code: Box<Verified<signed::Code>>,
        variables: DeployVariables,
        watch: Option<Duration>,
    ) -> Result<ReleaseReply, Failure> {
        let (site, digest) = (code.site().clone(), code.digest());
        self.stored.push(digest);
        self.depot.admit(digest, Some(Parcel::Code(code.clone()))).await?;

        let (variables, local) = match variables {
            DeployVariables::Absent => (rollout::Variables::Keep, None),
            DeployVariables::Local(file) => (rollout::Variables::Keep, Fingerprints::of(&site, &file.0).ok()),
            DeployVariables::First(first) => {
                let local = Fingerprints::of(&site, first.content().file()).ok();
                (rollout::Variables::Initial(self.store_variables(&first).await?), local)
            }
            DeployVariables::Replace(new) => (rollout::Variables::Replace(self.store_variables(&new).await?), None),
        };

        // The deployer may have been removed during the upload.
        code.check(&*self.chain()?).map_err(|refusal| refusal.to_string())?;
        let signed::Code { machines, migrate, commit, .. } = code.content().clone();
        let header = rollout::Code { digest, machines, migrates: migrate.is_some(), commit };
        self.submit(site, deploy_of(&code, Some(header), variables, watch), local).await
    }

    async fn store_variables(&mut self, variables: &Verified<signed::Variables>) -> Result<Digest, Failure> {
        self.store(variables.content().parcel().to_vec(), variables, Parcel::Variables).await?;
        Ok(variables.digest())
    }

    async fn store<C: Content + Clone + Send + Sync + 'static>(
        &mut self,
        bytes: Vec<u8>,
        verified: &Verified<C>,
        wrap: fn(Box<Verified<C>>) -> Parcel,
    ) -> Result<(), Failure> {
        verified.check(&*self.chain()?).map_err(|refusal| refusal.to_string())?;
        let (parcels, digest, verified) = (self.depot.parcels.clone(), verified.digest(), Box::new(verified.clone()));
        self.stored.push(digest);

        let stored = blocking(move || parcels.store(&bytes, &verified).map(|()| wrap(verified))).await;
        self.depot.admit(digest, Some(stored.map_err(|error| self.depot.failure(error))?)).await
    }

    /// Runs a rollout. `local` has the deployer's variables, if the cluster's may stay.
    async fn submit(
        &self,
        site: SiteName,
        command: Command,
        local: Option<Fingerprints>,
    ) -> Result<ReleaseReply, Failure> {
        let (id, (outcome, ended)) = (Id(rand::random()), oneshot::channel());
        let queued = self.depot.update(|state| {
            state.balancer.submit(id, site.clone(), command, Instant::now())?;
            state.commands.insert(id, Waiting { site: site.clone(), progress: self.progress.clone(), outcome });
            Ok(())
        });

        let outcome = match queued {
            Ok(()) => ended.await,
            Err(refusal) => Ok(Outcome::Refused(refusal)),
        };

        let state = self.depot.state.lock();
        let outcome = outcome.map_err(|_| {
            let cause = state.trouble(Trouble::Disk).cloned().unwrap_or_default();
            cause.context(format!("the change was interrupted, and `scrimp releases {site}` shows which release runs"))
        })?;
        let differing_variables = match (&outcome, local) {
            (Outcome::Done(summary) | Outcome::Unconfirmed(summary), Some(local)) => {
                let current = summary.release.as_ref().and_then(|release| release.variables);
                local.differences(&fingerprints(&state.contents, current))
            }
            _ => Vec::new(),
        };
        Ok(ReleaseReply::Ended { site, outcome, differing_variables })
    }

    /// Puts a new list of deployers in force.
    ///
    /// Two lists with one number would split the cluster for good. So each goes first to the running balancer with the
    /// lowest name, which takes only one of them.
    async fn change_deployers(&self, new: &Chain) -> Result<ReleaseReply, Failure> {
        self.check_keeps(new).await?;

        let (depot, stored) = (&self.depot, new.stored());
        let own_name = depot.gossip.credentials.get().pass.node.name.clone();
        let first = peers::of(&depot.gossip.roster.get()).into_keys().next().filter(|peer| *peer < own_name);
        if let Some(peer) = first {
            let fix = "run the command again when that balancer responds or is down. It may have taken the list";
            let offered = peers::exchange(depot, &peer, Holdings { chain: Some(stored.clone()), records: Vec::new() });
            offered.await.map_err(|error| Failure::new(format!("the balancer {peer} has not agreed: {error}"), fix))?;
        } else {
            // An error shows below.
            let _ = depot.save(|state| state.update_chain(&stored, false)).await?;
        }

        let is_in_force = self.chain()?.stored().verify(new.anchor()).is_ok();
        is_in_force
            .ok_or_else(|| Failure::new("another deployer has just changed the list", "run the command again"))?;

        let deployers = new.deployers().iter().map(|key| format!("{} {}", key.fingerprint(), key.comment()));
        let deployers = deployers.map(|line| line.trim_end().to_owned()).collect();
        Ok(ReleaseReply::Deployers { number: new.number(), deployers, unshared: copies::share(depot, &[]).await.err() })
    }

    /// Refuses a list that would make a kept release invalid, because it was deployed while the list was being signed.
    async fn check_keeps(&self, new: &Chain) -> Result<(), Failure> {
        let (old, needed) = (self.chain()?, self.depot.state.lock().balancer.parcels());
        for parcel in needed {
            if let Ok(stored) = self.depot.open_parcel(parcel).await
                && old.still_accepts(&stored.label.signature, parcel)
                && !new.still_accepts(&stored.label.signature, parcel)
            {
                let site = stored.label.site;
                let text = format!("a deployer whom the list removes has just changed the site {site}");
                return Err(Failure::new(text, format!("check `scrimp releases {site}`, and run the command again")));
            }
        }
        Ok(())
    }
}

/// Returns the command for a new release that has the time and the signer of `parcel`.
fn deploy_of<C: Content>(
    parcel: &Verified<C>,
    code: Option<rollout::Code>,
    variables: rollout::Variables,
    watch: Option<Duration>,
) -> Command {
    let time = parcel.time().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    Command::Deploy(Deploy { code, variables, watch, time, deployer: name_of(parcel.signer()) })
}

fn name_of(deployer: &Deployer) -> String {
    if deployer.comment().is_empty() { deployer.fingerprint() } else { deployer.comment().to_owned() }
}
