//! Executes the jobs of a site. No job trusts its order: each verifies the signatures again.

use std::collections::BTreeSet;
use std::io::{Seek as _, SeekFrom};
use std::sync::Arc;
use std::time::Duration;

use scrimp_depot::parcels::{Parcel, ParcelError};
use scrimp_model::Failure;
use scrimp_model::name::{NodeName, SiteName};
use scrimp_release::digest::Digest;
use scrimp_release::rollout::{Id, Job, JobResult, Release, Removal};
use scrimp_release::selector::Identity;
use scrimp_release::signed::{Code, Refusal};
use scrimp_sys::program;
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::child::{self, Exit};
use crate::deployers::Deployers;
use crate::link::Link;
use crate::releases::{self, Directory, PREPARE};
use crate::secrets::Secrets;
use crate::state::State;
use crate::task::{Change, EXIT_FIXED_PORT, Task, Unpacked};
use crate::transfer::{self, Fetch};
use crate::{Hooks, blocking, disk_failure, machine};

/// Time limit of a job, without its watch. It ends before a balancer gives up, so that the user learns the reason.
const TIME_LIMIT: Duration = Duration::from_mins(55);

/// The longest watch that a node accepts.
const WATCH_MAX: Duration = Duration::from_hours(24);

/// Time for which a change waits for a node that is restarting.
const NODE_TIMEOUT: Duration = Duration::from_secs(30);

/// What all jobs and sessions share.
pub(crate) struct Context {
    pub(crate) hooks: Hooks,
    pub(crate) state: State,
    pub(crate) deployers: Deployers,
    pub(crate) link: Link,
    pub(crate) identity: Identity,
}

/// One job of a site.
pub(crate) struct Worker {
    pub(crate) context: Arc<Context>,
    pub(crate) site: SiteName,
    /// Receives the lines for the user. If it is full, they are only in the log.
    pub(crate) output: mpsc::Sender<String>,
    /// Cancelled at the time limit, or when the service stops.
    pub(crate) cancelled: CancellationToken,
}

impl Worker {
    /// Runs a job. After its time limit, interrupts it and waits until none of its processes is left.
    pub(crate) async fn run(&self, job: Job) -> Result<JobResult, Failure> {
        let watch = if let Job::Activate { watch: Some(watch), .. } = job { watch } else { Duration::ZERO };
        let limit = TIME_LIMIT + watch.min(WATCH_MAX);

        let mut work = std::pin::pin!(self.execute(job));
        tokio::select! {
            result = &mut work => return result,
            () = sleep(limit) => self.cancelled.cancel(),
        }

        let late = format!("the machine has given up after {}", humantime::format_duration(limit));
        work.await.map_err(|failure| failure.context(late).or_fix("make `prepare` and the migration finish sooner"))
    }

    async fn execute(&self, job: Job) -> Result<JobResult, Failure> {
        (self.context.hooks.machine)()?.check(&self.context.identity, machine::has_consent())?;
        match job {
            Job::Stage { release, balancer } => {
                let unpacked = self.stage(&release, balancer.as_ref()).await?;
                let exit = self.run_task(Change::Check(unpacked)).await?;
                let has_fixed_port = exit.status.code() == Some(EXIT_FIXED_PORT.into());
                if !has_fixed_port {
                    check_exit(&exit)?;
                }
                return Ok(JobResult::Staged { is_seamless: !has_fixed_port });
            }
            Job::Activate { release, migrate, watch } => {
                let mut release = self.stage(&release, None).await?;
                release.migrate.take_if(|_| !migrate);
                let watch = watch.filter(|watch| watch.as_millis() > 0).map(|watch| watch.min(WATCH_MAX));
                self.change(Change::Activate { release, watch }).await?;
            }
            Job::Remove(removal) => {
                self.verify_removal(removal).await?;
                self.change(Change::Remove).await?;
            }
            Job::Withdraw => self.change(Change::Withdraw).await?,
            Job::Restore => self.change(Change::Restore).await?,
        }
        Ok(JobResult::Done)
    }

    async fn verify_removal(&self, removal: Removal) -> Result<(), Failure> {
        match removal {
            Removal::Undone => Ok(()),
            Removal::Deleted(parcel) => {
                matches!(self.obtain(parcel, None).await?, Parcel::Deletion(_)).ok_or_else(|| other_kind("a deletion"))
            }
            Removal::Dropped(code) => {
                let chain = self.context.deployers.chain()?;
                let machines = code.signed_machines.and_then(|signed| signed.verify(&chain, &self.site).ok());
                machines.is_some_and(|machines| machines.matches(&self.context.identity).is_none()).ok_or_else(|| {
                    let text = "the site stays, because no deployer has signed that it leaves this machine";
                    Failure::new(text, "deploy the site again, or run `scrimp delete` on this machine")
                })
            }
        }
    }

    /// Verifies a release, and does what is still missing of: fetch, unpack and prepare.
    async fn stage(&self, release: &Release, balancer: Option<&NodeName>) -> Result<Unpacked, Failure> {
        let Parcel::Code(code) = self.obtain(release.code.digest, balancer).await? else {
            return Err(other_kind("code"));
        };
        let code = code.content();
        if code.machines.matches(&self.context.identity).is_none() {
            let text = format!("the release is signed for machines = {}, which does not name this one", code.machines);
            return Err(Failure::new(text, "correct `machines` in deploy.conf, and deploy again"));
        }

        let variables = match release.variables {
            None if code.needs_variables => {
                let text = "the code is signed to run with variables, and the release has none";
                return Err(Failure::new(text, "deploy the commit with --env"));
            }
            None => Vec::new(),
            Some(parcel) => match self.obtain(parcel, balancer).await? {
                Parcel::Variables(variables) => variables.content().file().to_vec(),
                _ => return Err(other_kind("variables")),
            },
        };

        let directory = Directory::new(&releases::of_site(&self.site), &self.site, release, &code.commit);
        if !directory.is_complete()?
            && let Err(failure) = self.fill(&directory, release.code.digest, code, &variables).await
        {
            // A broken release must neither keep the disk full, nor stay open to other users.
            let _ = blocking(move || directory.remove()).await;
            return Err(failure);
        }

        let Code { site_file, migrate, deadline, .. } = code.clone();
        Ok(Unpacked { id: release.id.0, directory: directory.path, site_file, variables, migrate, deadline })
    }

    /// Returns a parcel that is signed for this site. Fetches it if this machine has no intact copy.
    async fn obtain(&self, parcel: Digest, balancer: Option<&NodeName>) -> Result<Parcel, Failure> {
        let parcels = self.context.state.parcels(&self.site);
        match self.verify(parcel).await? {
            Err(ParcelError::Disk(_) | ParcelError::Refused(Refusal::Changed)) => parcels.remove(parcel),
            verified => return verified.map_err(|error| transfer::explain(&error, &parcels)),
        }

        let fetch = Fetch { context: &self.context, site: &self.site, parcel, balancer };
        self.cancelled.run_until_cancelled(fetch.run()).await.ok_or("the download is not complete")??;
        self.verify(parcel).await?.map_err(|error| transfer::explain(&error, &parcels))
    }

    /// Verifies the copy in this site's directory, whose label has the name of this site.
    async fn verify(&self, parcel: Digest) -> Result<Result<Parcel, ParcelError>, Failure> {
        let (parcels, chain) = (self.context.state.parcels(&self.site), self.context.deployers.chain()?);
        Ok(blocking(move || parcels.verify(parcel, &chain)).await)
    }

    /// Unpacks the verified `parcel` into `directory`, and runs its `prepare`.
    async fn fill(&self, directory: &Directory, parcel: Digest, code: &Code, variables: &[u8]) -> Result<(), Failure> {
        let parcels = self.context.state.parcels(&self.site);
        let unreadable = |error| disk_failure(&error, "read", parcels.directory());
        let mut archive = parcels.open(parcel).map_err(unreadable)?.file;
        archive.seek(SeekFrom::Start(code.archive_offset)).map_err(unreadable)?;

        let (target, cancelled) = (directory.clone(), self.cancelled.clone());
        if blocking(move || target.unpack(archive, &cancelled)).await? {
            let mut command = Command::new("sh");
            command.args(["-e", PREPARE]).current_dir(&directory.path);
            let Exit { status, tail } = self.run_child(command, b"", variables).await?;
            if !status.success() {
                let text = format!("prepare has failed ({status})\n{tail}");
                return Err(Failure::new(text.trim_end(), "correct the script `prepare`, and deploy again"));
            }
        }

        let target = directory.clone();
        blocking(move || target.complete()).await
    }

    /// Changes what the site runs. That needs a running node, so that no job starts a backend that root has stopped.
    async fn change(&self, change: Change) -> Result<(), Failure> {
        let mut link = self.context.link.clone();
        let found = self.cancelled.run_until_cancelled(timeout(NODE_TIMEOUT, link.wait_for(Option::is_some)));
        if !matches!(found.await, Some(Ok(Ok(_)))) {
            return Err(Failure::new("no node runs on this machine", "start the service scrimp-backend"));
        }
        check_exit(&self.run_task(change).await?)
    }

    async fn run_task(&self, change: Change) -> Result<Exit, Failure> {
        let variables = match &change {
            Change::Check(release) | Change::Activate { release, .. } => release.variables.clone(),
            Change::Remove | Change::Withdraw | Change::Restore => Vec::new(),
        };
        let task = Task { site: self.site.clone(), change };
        let input = serde_json::to_vec(&task).map_err(|error| error.to_string())?;

        let mut command = Command::new("/proc/self/exe");
        command.arg0("scrimp").arg("applier-task").current_dir("/");
        self.run_child(command, &input, &variables).await
    }

    /// Runs a command as root. Its output loses the values of the site's variables, and of the new ones in `variables`.
    async fn run_child(&self, mut command: Command, input: &[u8], variables: &[u8]) -> Result<Exit, Failure> {
        let secrets = Secrets::new(&(self.context.hooks.values)(&self.site, variables), &self.site);
        let home = scrimp_sys::users::home("root").unwrap_or_else(|| "/root".into());
        command.env_clear().envs(program::inherited_variables()).env("HOME", home);

        let exit = child::run(command, input, &secrets, &self.cancelled, |line| {
            info!("{}: {line}", self.site);
            let _ = self.output.try_send(line.to_owned());
        });
        exit.await.map_err(|error| Failure::of(&error).context("cannot start a process"))
    }
}

fn check_exit(Exit { status, tail }: &Exit) -> Result<(), Failure> {
    match status.code() {
        Some(0) => Ok(()),
        Some(_) if !tail.is_empty() => Err(tail.into()),
        _ => Err(format!("the deploy has ended early ({status})\n{tail}").trim_end().into()),
    }
}

fn other_kind(expected: &'static str) -> Failure {
    Refusal::OtherKind(expected).to_string().into()
}

/// Deletes the files of a site that it no longer needs. This blocks.
pub(crate) fn prune(state: &State, site: &SiteName, kept: &BTreeSet<Id>, parcels: &BTreeSet<Digest>, by_hand: bool) {
    releases::prune(&releases::of_site(site), site, kept);

    let stored = state.parcels(site);
    stored.list().difference(parcels).for_each(|parcel| stored.remove(*parcel));
    stored.remove_leftovers();

    if !by_hand {
        state.forget_by_hand(site);
    }
}
