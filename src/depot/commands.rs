//! Executes `scrimp publish` and `scrimp rollback`. Once its input is read, a command does not depend on its user.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use scrimp_model::Failure;
use scrimp_model::name::SiteName;
use scrimp_release::digest::Digest;
use scrimp_release::rollout::{self, Command, Deploy, Id, Outcome, Presence, Progress, Refusal};
use scrimp_release::selector::{Match, Selector};
use scrimp_release::signed::{
    self, Chain, Content, DeployVariables, Keeps, Request, RequestError, StoredMachines, Verified,
};
use scrimp_report::releases::{ReleaseAction, ReleaseReply, ReleaseRequest, Upload};
use scrimp_sys::watch::Watched as _;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use crate::contents::Fingerprints;
use crate::deployers::name_of;
use crate::disk::write_failure;
use crate::facts::fingerprints;
use crate::parcels::Parcel;
use crate::state::{Trouble, Waiting};
use crate::{Depot, blocking, copies, deployers};

/// Maximum number of commands that upload, wait or run.
const COMMANDS_MAX: usize = 64;

/// Time in which an applier notices that its machine has got deployers, and connects again.
const NOTICE_TIME: Duration = Duration::from_secs(2);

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

        let mut job = Job { depot: Arc::clone(depot), progress, stored: BTreeMap::new() };
        tasks.spawn(async move {
            let result = job.run(action).await;

            // The parcels of a command that has failed must not fill the disk.
            let Job { depot, stored, .. } = job;
            blocking(move || stored.into_keys().for_each(|parcel| depot.discard(parcel, Duration::MAX))).await;
            let _ = reply.send(result);
        });
    }
}

/// One command.
struct Job {
    depot: Arc<Depot>,
    progress: mpsc::Sender<Progress>,
    /// The parcels that came with it, each with the fingerprint of its signer.
    stored: BTreeMap<Digest, String>,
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
            Request::Deploy { code, machines, variables, watch } => self.deploy(code, machines, variables, watch).await,
            Request::Env { variables, watch } => {
                let digest = self.store_variables(&variables).await?;
                let deploy = self.deploy_of(&variables, None, rollout::Variables::Replace(digest), watch);
                self.submit(variables.site().clone(), deploy, None).await
            }
            Request::Delete { deletion, parcel } => {
                let (site, digest) = (deletion.site().clone(), deletion.digest());
                self.store(parcel, &deletion, Parcel::Deletion).await?;
                self.submit(site, Command::Delete(digest), None).await
            }
            Request::Deployers(chain) => deployers::change(&self.depot, &chain).await,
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
        let current = record.and_then(|sealed| sealed.record().current());
        let has_variables = current.is_some_and(|release| release.variables.is_some());
        let keeps = if site.is_some() { Keeps::default() } else { deployers::keeps(&state, &chain) };
        let reply = signed::reply(&chain, current.is_some(), has_variables, &keeps);
        reply.map(ReleaseReply::Asked).map_err(|error| error.to_string().into())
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
        signed_machines: Box<StoredMachines>,
        variables: DeployVariables,
        watch: Option<Duration>,
    ) -> Result<ReleaseReply, Failure> {
        let (site, digest) = (code.site().clone(), code.digest());
        self.stored.insert(digest, code.signer().fingerprint());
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
        let signed::Code { machines, migrate, commit, identity, deadline, .. } = code.content().clone();
        let header = rollout::Code {
            digest,
            machines,
            migrates: migrate.is_some(),
            commit,
            signed_machines: Some(signed_machines),
            identity: Some(identity),
            deadline,
        };
        self.submit(site, self.deploy_of(&code, Some(header), variables, watch), local).await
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
        self.stored.insert(digest, verified.signer().fingerprint());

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
        let mut outcome = self.roll_out(&site, command.clone()).await;
        if matches!(outcome, Ok(Outcome::Refused(Refusal::NoDeployers(_) | Refusal::NoBackend(_)))) {
            // A script can deploy right after its `scrimp join --deployers` or `scrimp init --backend`.
            tokio::time::sleep(NOTICE_TIME).await;
            outcome = self.roll_out(&site, command).await;
        }

        let state = self.depot.state.lock();
        let Ok(outcome) = outcome else {
            let cause = state.trouble(Trouble::Disk).cloned().unwrap_or_default();
            let text = format!("the change was interrupted, and `scrimp releases {site}` shows which release runs");
            return Ok(ReleaseReply::Unfinished(cause.context(text)));
        };
        let differing_variables = match (&outcome, local) {
            (Outcome::Done(summary) | Outcome::Unconfirmed(summary), Some(local)) => {
                let current = summary.release.as_ref().and_then(|release| release.variables);
                local.differences(&fingerprints(&state.contents, current))
            }
            _ => Vec::new(),
        };
        Ok(ReleaseReply::Ended { site, outcome, differing_variables })
    }

    /// Queues a command, and waits for its end. Fails if the depot has dropped it.
    async fn roll_out(&self, site: &SiteName, command: Command) -> Result<Outcome, oneshot::error::RecvError> {
        let (id, (outcome, ended)) = (Id(rand::random()), oneshot::channel());
        let queued = self.depot.update(|state| {
            state.balancer.submit(id, site.clone(), command, Instant::now())?;
            state.commands.insert(id, Waiting { site: site.clone(), progress: self.progress.clone(), outcome });
            Ok(())
        });

        match queued {
            Ok(()) => ended.await,
            Err(refusal) => Ok(Outcome::Refused(refusal)),
        }
    }

    /// Returns the command for a new release that has the time and the signer of `parcel`.
    fn deploy_of<C: Content>(
        &self,
        parcel: &Verified<C>,
        code: Option<rollout::Code>,
        variables: rollout::Variables,
        watch: Option<Duration>,
    ) -> Command {
        let time = parcel.time().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        Command::Deploy(Deploy {
            code,
            variables,
            watch,
            time,
            deployer: name_of(parcel.signer()),
            signers: self.stored.clone(),
        })
    }
}
