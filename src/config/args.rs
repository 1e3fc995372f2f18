//! The command line arguments and their help texts. The other modules of this crate check the values.
//!
//! clap does not read the environment variables. [`crate::load`] does, so that it can report errors in them
//! together with those in the file, each with its source.
#![allow(rustdoc::broken_intra_doc_links, reason = "the comments are help texts, with variables in brackets")]

use std::ffi::{OsStr, OsString};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PossibleValue, PossibleValuesParser, StringValueParser, TypedValueParser};
use clap::{ArgGroup, Args, Parser, Subcommand, ValueHint};
use scrimp_model::alert::AlertId;
use scrimp_model::app::UserName;
use scrimp_model::closed_id::ClosedId;
use scrimp_model::member::Role;
use scrimp_model::name::{AppName, NodeName, ProgramName, SiteName};

/// The exit status for an invalid configuration (`EX_CONFIG` in sysexits.h). For a usage error, clap exits with 2.
pub const EXIT_CONFIG: u8 = 78;

/// The exit status of `scrimp status` while a node has a problem.
pub const EXIT_PROBLEMS: u8 = 3;

/// Returns the version. It includes the commit if `SCRIMP_COMMIT` was set at build time, as it is for packages.
fn version() -> String {
    let version = scrimp_model::version::VERSION;
    option_env!("SCRIMP_COMMIT").map_or_else(|| version.to_owned(), |commit| format!("{version} ({commit})"))
}

/// Parses `--timeout` of `scrimp php`. FPM counts whole seconds, and would take 0 for no limit.
fn script_timeout(text: &str) -> Result<Duration, String> {
    let seconds = humantime::parse_duration(text).map_err(|error| error.to_string())?.as_secs();
    let is_valid = (1..=24 * 3600).contains(&seconds);
    if is_valid { Ok(Duration::from_secs(seconds)) } else { Err("write a duration from 1s to 24h".to_owned()) }
}

/// Parses `--watch`. A node would refuse other durations in each step of a deploy, even in its rollback.
fn watch_duration(text: &str) -> Result<Duration, String> {
    let duration = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    let is_valid = (Duration::from_millis(1)..=Duration::from_hours(24)).contains(&duration);
    if is_valid { Ok(duration) } else { Err("write a duration from 1ms to 24h, or leave out --watch".to_owned()) }
}

/// A load balancer that finds its backends by itself.
#[derive(Debug, Clone, Parser)]
#[command(name = "scrimp", version = version(), arg_required_else_help = true, after_help = EXAMPLES)]
#[command(help_template = help_template())]
pub struct Cli {
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The headings of `--help` and their commands, in the order in which a new user needs them.
const GROUPS: &[(&str, &[&str])] = &[
    ("Get started", &["demo", "init", "invite", "join", "translate"]),
    ("Look at the cluster", &["status", "apps", "members", "ui", "top", "explain", "errors", "events"]),
    ("Manage the releases of the cluster", &["releases", "rollback", "publish"]),
    ("Deploy and configure", &["deploy", "run", "add", "delete", "restart", "drain", "undrain", "check", "reload"]),
    ("Manage access", &["revoke", "admit", "open", "keygen", "password"]),
    ("Run a node in the foreground", &["lb", "backend", "applier"]),
    ("Other tools", &["php", "healthcheck", "alert", "seeds", "render", "addresses", "completions"]),
];

/// Returns a tip for a command that scrimp lacks but a newcomer may guess, such as `logs`. Without the tip, clap would
/// suggest an unrelated command with a similar spelling.
#[must_use]
pub fn tip_for(command: &str) -> Option<&'static str> {
    Some(match command {
        "migrate" => {
            "`scrimp translate` reads the files of nginx, Caddy or scrimplb, and `scrimp deploy NAME DIR -- COMMAND` runs \
             a database migration"
        }
        "remove" => "`scrimp revoke NAME` removes a machine, and `scrimp delete NAME` a site",
        "logs" | "log" => "run `journalctl -t PROGRAM` on its machine. For all machines, see guides/deploy.md",
        "exec" | "shell" | "console" => "run `scrimp run PROGRAM -- COMMAND`",
        "stop" => "`scrimp drain APP` takes an application out of service, and `scrimp delete NAME` stops a site",
        "ps" | "ls" | "list" => "`scrimp apps` on a balancer lists the applications and workers of all machines",
        _ => return None,
    })
}

/// Returns the layout of `scrimp --help`. clap has only one heading for commands, so this renders each group
/// separately.
fn help_template() -> String {
    let root = Command::augment_subcommands(clap::Command::new("scrimp"));
    let style = root.get_styles().get_header();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();

    for (heading, names) in GROUPS {
        let commands = names.iter().filter_map(|name| root.find_subcommand(name)).cloned();
        let commands = commands.enumerate().map(|(index, command)| command.display_order(index));
        let group = clap::Command::new("scrimp").subcommands(commands).disable_help_subcommand(true);
        let list = group.help_template("{subcommands}").render_help();
        template += &format!("{style}{heading}:{style:#}\n{}\n", list.ansi());
    }

    template + &format!("{style}Options:{style:#}\n") + "{options}{after-help}"
}

const EXAMPLES: &str = "\
Start here:
  scrimp demo                                  run a test cluster on this machine

Then, on the machine that receives the requests:
  scrimp init                                  create the cluster, and start the balancer
  scrimp invite                                print an invitation for the next machine

And on each machine that runs the application:
  scrimp join -                                paste the invitation
  scrimp deploy web /srv/web/v1                run the release there, as its scrimp.toml says
  scrimp status                                members, applications and problems

Exit status: 0 success, 1 error at run time, 2 wrong usage, 3 `scrimp status` shows a problem,
78 wrong configuration.";

/// Returns the text below the options of `scrimp backend --help`.
fn backend_help() -> String {
    format!("{SPEC_FORM}\n{}\n{BACKEND_EXAMPLES}", crate::app::keys_help())
}

const SPEC_FORM: &str = "\
SPEC is NAME:PORT[/PROTOCOL][,key=value]...
  PORT       where the application runs on this machine, or auto if scrimp
             starts its program or serves its files
  PROTOCOL   http (default), https (TLS to the backend), h2c (HTTP/2),
             h2 (HTTP/2 with TLS), tcp, tls (TCP, TLS to the backend) or udp";

const BACKEND_EXAMPLES: &str = "\
Examples:
  scrimp backend --seed s3://bucket/prefix --app web:8080
  scrimp backend --app web:8080,domain=example.com,health=/up
  scrimp backend --app db:5432/tcp --app dns:5353/udp,listen=53
  scrimp backend --app shop:8080,max-body=25MB,rule=/login,rate=5/m
  scrimp backend --app site:auto,domain=example.com,files=/srv/site
  scrimp backend --app docker:
      offers the containers on this machine that have a label, such as
      scrimp.app=web:8080,domain=example.com
  scrimp backend --app web:8080 -- ./server --port 8080
      starts ./server and offers it while it accepts connections;
      drains it before stopping it, and exits with its status
  scrimp backend --restart on-failure --app web:auto -- ./server
      chooses a free port, which ./server finds in the variable PORT
      (with several such applications also PORT_WEB, PORT_API, ...)";

/// The commands.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// Run a test cluster on this machine, and show a failover, a deploy and a rollback
    #[command(after_help = "\
Examples:
  scrimp demo              until Ctrl-C
  scrimp demo --for 20s    stops after 20 s
  scrimp demo --nginx      the same cluster drives a real nginx

Exit status: 0 if no request failed, apart from those that the bad version serves before its
rollback. The demo counts these separately. The balancer must have no problem at the end.")]
    Demo(Demo),
    /// Make this machine the first balancer: create the key and the configuration, and start the service
    #[command(after_help = "\
Examples:
  scrimp init
  scrimp init --deployers /root/.ssh/authorized_keys            also on a balancer that runs already
  scrimp init --backend                                         lets any balancer run releases
  scrimp init --seed 's3://bucket/prefix?region=eu-west-1'      tests the access to the bucket first
  scrimp init --app web:auto,domain=example.com -- ./server     a whole site on one machine
  scrimp init --app site:auto,domain=example.com,files=/srv/site

It needs ports 80, 443 and 7377, and writes /etc/scrimp/cluster.key and /etc/scrimp/config.toml.
It never changes one of these files: if they exist, it only starts the services that do not run.
With --app, --use or COMMAND, it also writes a site, as `scrimp add` does.
SPEC is described in `scrimp backend --help`. Add more machines with `scrimp invite`.

Exit status: 0 if the balancer runs, 1 if not or if the existing file lacks one of the arguments,
78 for an invalid setting.")]
    Init(Init),
    /// Run a balancer in the foreground
    #[command(after_help = "\
Examples:
  scrimp lb --seed s3://bucket/prefix --key /etc/scrimp/cluster.key
  scrimp lb --bind 127.0.0.1:7377              only for this machine, needs no key
  scrimp lb                                    all settings from /etc/scrimp/config.toml
  scrimp lb --app web:8080,backend=10.0.0.5,backend=10.0.0.6       for backends that run no scrimp

The balancer opens a port when a backend offers an application for it, and closes it after the last
one. On INT and TERM it finishes open requests and leaves the cluster. On HUP it reads the
configuration again.")]
    Lb(Balancer),
    /// Run a backend: offer applications to the balancers
    #[command(after_help = backend_help())]
    Backend(Backend),
    /// Run the root service that verifies and applies the cluster's releases
    #[command(after_help = "\
The packages run this as the service scrimp-applier. It opens no port, and reaches the balancers
through the node on this machine. It does nothing until /etc/scrimp/deployers exists, and on a
balancer's machine until `scrimp init --backend`.

It unpacks releases into /srv/SITE/releases, and keeps its state in /var/lib/scrimp-applier.")]
    Applier,
    /// Do one task of the applier, which its standard input describes
    #[command(hide = true)]
    ApplierTask,
    /// Check the configuration and list all errors
    #[command(after_help = "\
Examples:
  scrimp check
  scrimp check --config ./config.toml --role backend

Exit status: 0 if the configuration is valid, 78 if not.")]
    Check(Check),
    /// Show the state and the problems of the running node
    #[command(after_help = "\
Exit status: 0 without problems, 3 while there is a problem (even with --json), 1 if no node
responds. A terminal gets colours, unless the variable NO_COLOR is set.")]
    Status(Show),
    /// List the members of the cluster as the running node sees them
    Members(Show),
    /// List the applications, with their backends
    Apps(Show),
    /// Open the status page of a node in the browser
    #[command(after_help = "\
Examples:
  scrimp ui root@10.0.0.1        from a laptop, through ssh; stop it with Ctrl-C
  scrimp ui                      for the node on this machine

Without scrimp on the laptop, let ssh make the connection, and open http://localhost:9377/:
  ssh -L 9377:/run/scrimp-lb/scrimp.sock.readonly root@10.0.0.1")]
    Ui(Ui),
    /// Show applications, requests and response times, and update them every 2 s
    #[command(after_help = "\
Keys: q quits, the arrows choose a row, / filters (Escape removes the filter),
Enter explains what requests for the application get, d copies the command that drains the machine.")]
    Top(Show),
    /// Explain what a request for a URL gets: which application, which backends, and why
    #[command(after_help = "\
Examples:
  scrimp explain https://example.com/api
  scrimp explain example.com:8080")]
    Explain(Explain),
    /// List the last 100 failed and slow requests of this balancer
    #[command(after_help = "\
A request has failed if it got a status of 500 or more. Status 499 means that its client gave up
after 2 s without a response. The id is on the error page, and in the header X-Request-Id.
A request is slow if it has waited 1 s or more for its response.
A REQUEST-ID also finds the balancer's own errors, such as 404 for an unknown host, 413 or 429.

Exit status: 1 if this balancer does not have the REQUEST-ID. Another balancer may have it.")]
    Errors(Errors),
    /// List what happened in the last day: members that came and went, applications, ports, certificates
    Events(Events),
    /// Test the webhook in [lb.alerts], or end an alert about something that is gone for good
    #[command(after_help = "\
Examples:
  scrimp alert --test
  scrimp alert --forget 3fa2b1c9

--test reads the configuration file, so the balancer need not run.
After a change, run `scrimp reload`.

Exit status: 0 if the webhook has accepted the message or the alert has ended, 1 if not.")]
    Alert(Alert),
    /// Make the running node read its configuration again; if it is invalid, nothing changes
    #[command(after_help = "If a balancer and a backend run on this machine, both reload.")]
    Reload(Client),
    /// Make the balancers stop sending new requests to this machine, and wait for the open ones
    #[command(after_help = "\
Examples:
  scrimp drain && sudo poweroff    when it succeeds, no balancer uses this machine any more
  scrimp drain --deadline 5m       for long downloads
  scrimp drain web -- systemctl restart web
      restarts one application without a failed request: drains it, runs the command, waits until
      the application responds, and offers it again

Requests and downloads may finish until the deadline. WebSockets, event streams, gRPC streams and
idle TCP connections are closed gracefully after 3 s (the application's drain-grace), and those that
are busy or may await a response at the deadline. The last backend of an application keeps serving
while the drain waits.

On a balancer with [lb.floating-ip] or [lb.dns], a drain without APP and COMMAND first waits until
its clients have moved to other balancers. The deadline counts from then on.

Exit status: 0 if no balancer uses the applications any more, 1 if a request is still open at the
deadline, or if no other balancer takes over. With a COMMAND, its status; it runs at the deadline
at the latest.

Without a COMMAND, the applications stay drained until `scrimp undrain`, even after a reboot. If all
backends of an application are drained, it is in maintenance: visitors get the error page at once.
A balancer's own drain ends at its next start, except that of a database.")]
    Drain(Drain),
    /// Offer the applications of this machine again, as soon as they respond
    Undrain(Undrain),
    /// Replace a program that the backend runs by a new one, without a failed request
    #[command(after_help = "\
Examples:
  scrimp restart                   also reads its settings and its environment file again
  scrimp restart shop jobs         in this order, until one fails
  scrimp restart --deadline 2m     for a program that starts slowly, or for long downloads

For a new release, use `scrimp deploy`. It replaces each program in the same way.

With port auto, a new program starts alongside the old one. When it has passed its health check and
its smoke test, it gets all new requests. If it does not pass, nothing has changed. The old one gets
the signal TERM after its last request, or at the deadline. It takes over again if, within 4 s,
the new one exits, fails its health check, or a balancer cannot connect to it. WebSockets and
other streams are closed as by `scrimp drain`.

With --watch, that trial lasts as long as you say. A GET that the new program fails goes to the old
one, whose response the visitor gets. scrimp then compares the page in both programs, and rolls back
if only the new one keeps failing or hanging. A POST goes only to the new one. Without such proof,
the new program stays, and the command counts its failed, late and 4xx responses.

A database or a program with a fixed port never runs twice. The old one drains and stops first.
Meanwhile, other machines serve its requests. If there are none, the requests wait for up to 5 s.
The command says how long that gap was.

A worker never runs twice. The old one exits first, and the new one must survive its trial.

Exit status: 0 if each new program serves and has passed its trial, 1 if not, 2 if NAME is missing.")]
    Restart(Restart),
    /// Apply a release and its site file to this machine, all or nothing
    #[command(after_help = "\
Examples:
  scrimp deploy shop /srv/shop/v2
  scrimp deploy shop /srv/shop/v2 --set-environment - --watch 30s -- ./manage.py migrate < shop.env
  scrimp deploy shop /srv/shop/v1                 a rollback

DIR/scrimp.toml has the site's [[program]], [[app]] and [[use]]. Each release needs a directory of
its own, which only root can change. Edits in place restart the programs, without a rollback.

The steps: check, migrate (COMMAND), restart the programs and then the workers, and save the site
in /etc/scrimp/sites.d. After a failure, a killed command or a power cut, the old site runs.
A migration is never undone. If nothing has changed, COMMAND does not run.

Exit status: 0 if the site runs or is unchanged, 1 if a step has failed, 78 for bad input.")]
    Deploy(Deploy),
    /// List the kept releases of each site, and which machines run them
    #[command(after_help = "\
Run it on any balancer. It also shows a running rollout, and each machine that does not serve the
current release, with the reason. It names the variables that a release has changed, never a value.

Exit status: 1 if SITE has no release.")]
    Releases(Releases),
    /// Return a site to an earlier release, with its variables, on all machines
    #[command(after_help = "\
Examples:
  scrimp rollback shop        to the release that the current one has replaced
  scrimp rollback shop 12     to a release that `scrimp releases shop` lists

Run it on any balancer. It runs no migration, and undoes none. A machine that is down follows when
it returns. The balancer does the work, so Ctrl-C stops nothing.

Exit status: 0 if each running machine serves the release or is listed with its reason, and at least
one serves it. Otherwise 1.")]
    Rollback(Rollback),
    /// Take a signed release from the deploy script, which runs this command through SSH
    #[command(after_help = "\
It has no arguments, and reads everything from standard input. Run it on a balancer, as root or as
a member of the group scrimp. Both can read the cluster key, so limit the SSH key of CI to this
command, in authorized_keys:
  restrict,command=\"scrimp publish\" ssh-ed25519 AAAA...

Once the upload is complete, Ctrl-C and a lost connection stop nothing.

Exit status: as for `scrimp rollback`.")]
    Publish,
    /// Run a command with the user, the directory and the variables of a program
    #[command(after_help = "\
Examples:
  scrimp run shop -- ./manage.py createsuperuser
  scrimp run shop -- sh -c 'psql $DATABASE_URL'

Exit status: that of COMMAND, or 78 if this machine has no such program.")]
    Run(Run),
    /// Drain and stop a site of this machine, and delete its files in /etc/scrimp
    #[command(after_help = "Its releases and its data stay. `ls /etc/scrimp/sites.d` lists the sites.")]
    Delete(Delete),
    /// Add a site to this machine, from flags
    #[command(after_help = "\
Examples:
  scrimp add web --app web:8080,domain=example.com      for an application that runs already
  scrimp add db --app db:5432/tcp,internal=true

This is a short form of a site file. It starts the site, and writes /etc/scrimp/sites.d/NAME.toml.
`scrimp delete NAME` removes it. For a site that gets new releases, use `scrimp deploy`.
SPEC is described in `scrimp backend --help`.

Exit status: 0 if it was added, 78 for an invalid setting, 1 for other errors. After an error,
nothing has changed.")]
    Add(Add),
    /// Print the configuration that generate mode would write, without writing it
    #[command(after_help = "\
Examples:
  scrimp render                          for the cluster as the running node sees it
  scrimp render --from apps.json         for a saved one: scrimp apps --json > apps.json")]
    Render(Render),
    /// Translate the configuration of nginx, Caddy or scrimplb into one for scrimp
    #[command(after_help = "\
Examples:
  nginx -T | scrimp translate - > config.toml
  caddy adapt --config /etc/caddy/Caddyfile | scrimp translate - > config.toml
  scrimp translate scrimp-backend.json applications/*.json > config.toml

The comments in the result say what to run on which machine. What could not be taken over is listed
on standard error, each with its file, its line and what to do. Nothing is changed.

Exit status: 1 if a location with a backend is left out or nothing was found, otherwise 0.")]
    Translate(Translate),
    /// List the content of the seed stores
    Seeds(Seeds),
    /// Create a cluster key, and print it or write it to a new file
    #[command(after_help = "\
Examples:
  scrimp keygen /etc/scrimp/cluster.key        a new file that other users cannot read
  scrimp keygen >> /etc/scrimp/cluster.key     adds a key, to replace the old one

`scrimp init` creates the first key. To replace it, put a new one first on each balancer and reload,
renew each backend with `scrimp invite --renew NAME`, then delete the old line and reload.")]
    Keygen(Keygen),
    /// Ask for a password, and print its line for the file in an application's `users`
    #[command(after_help = "\
Examples:
  scrimp password anna >> /etc/scrimp/shop.users        asks twice; then run `scrimp reload`
  scrimp password ci < secret >> /etc/scrimp/shop.users

The line is NAME:BCRYPT-HASH, as from `htpasswd -B`. A password has 1 to 72 bytes.")]
    Password(Password),
    /// Print an invitation with which a new machine joins the cluster
    #[command(after_help = "\
Run it on a balancer. The invitation works once and for an hour. A restart of the balancer revokes
it, and so does adding or removing a cluster key. A reusable invitation works at every balancer,
until `scrimp revoke NAME`. If no balancer runs, it is made from the key file.

Examples:
  scrimp invite --domain example.com
  scrimp invite --lb --for 10m
  scrimp invite --reusable web --domain example.com      for cloud-init and autoscaling
  scrimp invite --renew web-1                            a new key for this backend
  scrimp invite --renew web-1 --domain www.example.com   the same, with one more domain
  scrimp invite --list
  scrimp invite --revoke all
  ssh root@10.0.0.1 scrimp invite | scrimp join - --app web:8080
      on the new machine, to copy nothing")]
    Invite(Invite),
    /// Join a cluster with an invitation: get a key, write /etc/scrimp and start
    #[command(after_help = "\
Examples:
  scrimp join -                         paste the invitation, then run `scrimp deploy`
  scrimp join scrimp1-... --app web:auto,domain=example.com -- ./server
      scrimp starts ./server in this directory, with its port in the variable PORT
  scrimp join - --app web:8080,domain=example.com,health=/up
      for an application that runs already
  scrimp join - --lb                    with an invitation from `scrimp invite --lb`
  scrimp join - --lb --app web:8080     a balancer that also runs an application
  scrimp join --renew                   with an invitation from `scrimp invite --renew NAME`
  scrimp join --deployers keys.pub      on a machine that has joined without deployers

With -, paste the invitation or pipe it in. Use that wherever a program runs already: each user of a
machine can read a command line, and could use the invitation first.
A balancer gets the settings in which all balancers must agree, but no secret among them.
SPEC is described in `scrimp backend --help`.
The balancers must accept UDP and TCP port 7377. A backend needs no open port.")]
    Join(Join),
    /// Revoke a backend's key or a reusable invitation, which removes its machines permanently
    #[command(after_help = "\
Run it on a balancer. All balancers close their connections to the backend, and reject its key from
now on. They also revoke all unused one-time invitations, including renewals. The machine can join
again with a new invitation from `scrimp invite`.

Examples:
  scrimp revoke web-3              the backend with this name
  scrimp revoke workers            the reusable invitation with this name, and all its machines
  scrimp revoke web-4 --force      a machine that has been off for more than an hour

Exit status: 0 if all running balancers have confirmed the removal, 1 if not. A node that has the
cluster key cannot be removed: the command then prints how to replace the key.")]
    Revoke(Revoke),
    /// Use the invited backends although the list of removals is lost
    #[command(after_help = "\
Run it on a balancer whose status asks for it. Each backend that you have removed would get requests
again, so name all of them.

Examples:
  scrimp admit                     no backend was ever removed
  scrimp admit --except web-3      web-3 stays removed")]
    Admit(Admit),
    /// Open a protected route whose application is gone for good
    #[command(after_help = "\
A route with `clients`, `users` or `auth` stays closed when it loses its machines. After this
command, another application gets its requests, without that protection. Run it on one balancer.

Example:
  scrimp open 3fa2b1c977d0e514     the route for which `scrimp status` shows this ID")]
    Open(Open),
    /// Serve a PHP site with PHP-FPM, as the program of a backend
    #[command(after_help = "\
It listens at 127.0.0.1 and the port in $PORT. Only the scripts directly in DIRECTORY run,
and those below --scripts. No source and no dot file is sent. index.php gets all unknown paths.

Example, in a [[program]] of scrimp.toml:
  command = [\"scrimp\", \"php\", \"public\", \"--scripts\", \"/wp-admin\"]")]
    Php(Php),
    /// Become the PHP-FPM of `scrimp php`
    #[command(hide = true)]
    Fpm {
        /// The binary
        program: PathBuf,
        /// The directory with its configuration
        directory: PathBuf,
    },
    /// Exit with 0 if all nodes on this machine are ready, and with 1 otherwise
    #[command(after_help = "\
A balancer also fails the check if it knows backends, and each of them is gone or fails its health
check. A balancer without any backend passes it.")]
    Healthcheck(Client),
    /// List this machine's addresses, and the one that `advertise = "auto"` would choose
    Addresses,
    /// Print a completion script for a shell
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Write a man page for each command
    #[command(hide = true)]
    ManPages {
        /// The directory for the pages; it is created if it is missing
        #[arg(value_hint = ValueHint::DirPath)]
        directory: PathBuf,
    },
    /// Start the programs of `scrimp backend`
    #[command(hide = true)]
    Launcher(Backend),
    /// Do one task of the launcher as a program's user
    #[command(hide = true)]
    Helper,
    /// Serve a small page, as the application of `scrimp demo`
    #[command(hide = true)]
    DemoApp(DemoApp),
}

/// Arguments of `demo`.
#[derive(Debug, Clone, Args)]
pub struct Demo {
    /// Number of backends
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=50))]
    pub backends: u8,
    /// Stop after this time, for example 20s, but not before the last step
    #[arg(long = "for", value_name = "DURATION", value_parser = humantime::parse_duration)]
    pub duration: Option<Duration>,
    /// Let nginx take the requests, with a configuration that scrimp writes
    #[arg(long)]
    pub nginx: bool,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of the hidden `demo-app`.
#[derive(Debug, Clone, Args)]
pub struct DemoApp {
    /// The address to listen at. The default is the port in the variable `PORT`, on 127.0.0.1
    #[arg(long, value_name = "ADDR")]
    pub listen: Option<SocketAddr>,
    /// The file that says which version this is
    #[arg(long, value_name = "FILE")]
    pub release: Option<PathBuf>,
    /// The name in the responses
    #[arg(long)]
    pub name: String,
}

/// Arguments of `init`.
#[derive(Debug, Clone, Args)]
pub struct Init {
    /// A store in which machines find the balancers: s3://BUCKET/PREFIX or file:///DIR; repeatable [default: none]
    #[arg(long = "seed", value_name = "URL", value_hint = ValueHint::Other)]
    pub seeds: Vec<String>,
    /// Name of this node [default: the host's name]
    #[arg(long, value_name = "NAME", value_hint = ValueHint::Other)]
    pub name: Option<String>,
    /// Address at which others reach this machine, such as its public IP address behind NAT [default: auto]
    #[arg(long, value_name = "ADDR", value_parser = Suggest(&["auto", "ipv6", "ec2"]), hide_possible_values = true)]
    pub advertise: Option<String>,
    /// Let the public SSH keys in this file deploy sites to the cluster, as root
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub deployers: Option<PathBuf>,
    /// Also run a backend that takes releases. Each deployer can then read the cluster key
    #[arg(long)]
    pub backend: bool,
    /// The first site of this machine.
    #[command(flatten)]
    pub site: SiteOptions,
}

/// Arguments of `lb`.
#[derive(Debug, Clone, Default, Args)]
pub struct Balancer {
    /// An application whose backends run no scrimp, as for `scrimp backend`, with backend=ADDRESS; repeatable
    #[arg(long = "app", value_name = "SPEC", value_hint = ValueHint::Other)]
    pub apps: Vec<String>,
    /// The arguments that all nodes have.
    #[command(flatten)]
    pub common: Common,
}

/// Arguments of `backend`.
#[derive(Debug, Clone, Default, Args)]
pub struct Backend {
    /// An application to offer; repeatable; see below [SCRIMP_APP, separated by spaces]
    #[arg(long = "app", value_name = "SPEC", value_hint = ValueHint::Other)]
    pub apps: Vec<String>,
    /// Start the program again after it has exited: never, on-failure or always [SCRIMP_RESTART] [default: never]
    #[arg(long, value_name = "WHEN", value_parser = Suggest(&["never", "on-failure", "always"]), hide_possible_values = true)]
    pub restart: Option<String>,
    /// The application's program, which scrimp starts and stops
    #[arg(last = true, value_name = "COMMAND", value_hint = ValueHint::CommandWithArguments)]
    pub command: Vec<OsString>,
    /// The arguments that all nodes have.
    #[command(flatten)]
    pub common: Common,
}

/// Arguments of `add`.
#[derive(Debug, Clone, Args)]
#[command(group = ArgGroup::new("what").args(["apps", "uses", "command"]).required(true).multiple(true))]
pub struct Add {
    /// The name of the site, and of its program
    pub name: String,
    /// The site.
    #[command(flatten)]
    pub site: SiteOptions,
}

/// Arguments of `deploy`.
#[derive(Debug, Clone, Args)]
pub struct Deploy {
    /// The name of the site
    pub name: String,
    /// The directory of the release, with the file scrimp.toml
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub directory: PathBuf,
    /// Store these NAME=value lines as the site's environment file; - is standard input
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub set_environment: Option<PathBuf>,
    /// Watch the responses of each new program with port auto for this long, and roll back if a page is broken
    #[arg(long, value_name = "DURATION", value_parser = watch_duration)]
    pub watch: Option<Duration>,
    /// How long to wait for a new program to respond, and then for open requests to finish
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = humantime::parse_duration)]
    pub deadline: Duration,
    /// Deploy nothing: only check that no other user than root can change DIR, which need not exist yet
    #[arg(long, conflicts_with_all = ["set_environment", "watch", "deadline", "command"])]
    pub check_directory: bool,
    /// A migration: it runs before the restarts, with the settings of the new release's first program
    #[arg(last = true, value_name = "COMMAND", value_hint = ValueHint::CommandWithArguments)]
    pub command: Vec<OsString>,
}

/// Arguments of `run`.
#[derive(Debug, Clone, Args)]
pub struct Run {
    /// The name of the program
    pub program: ProgramName,
    /// Replace this process with the command
    #[arg(long, hide = true)]
    pub child: bool,
    /// Take this site from the deploy in progress
    #[arg(long, hide = true)]
    pub candidate: Option<SiteName>,
    /// The command to run
    #[arg(last = true, required = true, value_name = "COMMAND", value_hint = ValueHint::CommandWithArguments)]
    pub command: Vec<OsString>,
}

/// Arguments of `releases`.
#[derive(Debug, Clone, Args)]
pub struct Releases {
    /// Only this site
    #[arg(value_name = "SITE", value_hint = ValueHint::Other)]
    pub site: Option<SiteName>,
    /// The arguments of all commands that show something.
    #[command(flatten)]
    pub show: Show,
}

/// Arguments of `rollback`.
#[derive(Debug, Clone, Args)]
pub struct Rollback {
    /// The name of the site
    #[arg(value_name = "SITE", value_hint = ValueHint::Other)]
    pub site: SiteName,
    /// The number of a kept release [default: the previous one]
    #[arg(value_name = "NUMBER", value_hint = ValueHint::Other)]
    pub number: Option<u64>,
    /// How to reach the running node.
    #[command(flatten)]
    pub client: Client,
}

/// Arguments of `delete`.
#[derive(Debug, Clone, Args)]
pub struct Delete {
    /// The name of the site
    pub name: String,
}

/// The flags that describe a site, for `init`, `join` and `add`.
#[derive(Debug, Clone, Default, Args)]
pub struct SiteOptions {
    /// An application that runs on this machine; repeatable
    #[arg(long = "app", value_name = "SPEC", value_hint = ValueHint::Other)]
    pub apps: Vec<String>,
    /// Forward this port of 127.0.0.1 to an internal application, as in db:5432; repeatable
    #[arg(long = "use", value_name = "APP:PORT", value_hint = ValueHint::Other)]
    pub uses: Vec<String>,
    /// How long the program may take to exit [default: 30s]
    #[arg(long, value_name = "DURATION", requires = "command", value_hint = ValueHint::Other)]
    pub stop_timeout: Option<String>,
    /// The user that runs the program [default: scrimp-program]
    #[arg(long, value_name = "NAME", value_hint = ValueHint::Username)]
    pub user: Option<String>,
    /// The program's working directory [default: the current one]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub directory: Option<PathBuf>,
    /// A file with the program's variables, as NAME=value lines
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub environment_file: Option<PathBuf>,
    /// The application's program, which scrimp starts and stops
    #[arg(last = true, value_name = "COMMAND", value_hint = ValueHint::CommandWithArguments)]
    pub command: Vec<OsString>,
}

/// Arguments of `drain`.
#[derive(Debug, Clone, Args)]
pub struct Drain {
    /// The applications to drain (default: all of this machine)
    #[arg(value_name = "APP")]
    pub apps: Vec<AppName>,
    /// How long to wait for the balancers, for example 5m
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = humantime::parse_duration)]
    pub deadline: Duration,
    /// A command to run while this machine is drained
    #[arg(last = true, value_name = "COMMAND", value_hint = ValueHint::CommandWithArguments)]
    pub command: Vec<OsString>,
    /// How to reach the running node.
    #[command(flatten)]
    pub client: Client,
}

/// Arguments of `undrain`.
#[derive(Debug, Clone, Args)]
pub struct Undrain {
    /// The applications to offer again (default: all of this machine)
    #[arg(value_name = "APP")]
    pub apps: Vec<AppName>,
    /// Take over a database from a machine that is permanently lost
    #[arg(long, requires = "apps")]
    pub force: bool,
    /// How to reach the running node.
    #[command(flatten)]
    pub client: Client,
}

/// Arguments of `php`.
#[derive(Debug, Clone, Args)]
pub struct Php {
    /// The directory with index.php
    #[arg(value_name = "DIRECTORY", value_hint = ValueHint::DirPath)]
    pub directory: PathBuf,
    /// Let the scripts at or below this path run too, such as /wp-admin; can be repeated
    #[arg(long, value_name = "PATH", value_hint = ValueHint::Other)]
    pub scripts: Vec<String>,
    /// Give a script the rest of the path, as in /index.php/admin. A rule for /admin does not cover that
    #[arg(long)]
    pub path_info: bool,
    /// The number of scripts that run at once, from 1 to 256
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=256), value_hint = ValueHint::Other)]
    pub workers: u16,
    /// Kill a script that runs longer than this, from 1s to 24h
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = script_timeout, value_hint = ValueHint::Other)]
    pub timeout: Duration,
    /// The binary of PHP-FPM. The default is php-fpm, or else the highest version, such as php-fpm8.2
    #[arg(long, value_name = "PROGRAM", value_hint = ValueHint::ExecutablePath)]
    pub fpm: Option<PathBuf>,
}

/// Arguments of `admit`.
#[derive(Debug, Clone, Args)]
pub struct Admit {
    /// Remove this backend or reusable invitation first; can be repeated
    #[arg(long, value_name = "NAME", value_hint = ValueHint::Other)]
    pub except: Vec<NodeName>,
    /// How to reach the running node.
    #[command(flatten)]
    pub client: Client,
}

/// Arguments of `open`.
#[derive(Debug, Clone, Args)]
pub struct Open {
    /// The ID of the closed route, as in `scrimp status`
    #[arg(value_name = "ID", value_hint = ValueHint::Other)]
    pub id: ClosedId,
    /// How to reach the running node.
    #[command(flatten)]
    pub client: Client,
}

/// Arguments of `revoke`.
#[derive(Debug, Clone, Args)]
pub struct Revoke {
    /// The name of a backend, as in `scrimp members`, or of a reusable invitation
    #[arg(value_name = "NAME", value_hint = ValueHint::Other)]
    pub name: NodeName,
    /// Accept a name that this balancer has not seen
    #[arg(long)]
    pub force: bool,
    /// How to reach the running node.
    #[command(flatten)]
    pub client: Client,
}

/// Arguments of `restart`.
#[derive(Debug, Clone, Args)]
pub struct Restart {
    /// The programs to restart (default: the only one)
    #[arg(value_name = "NAME")]
    pub programs: Vec<ProgramName>,
    /// Watch the new program's responses for this long, and roll back if a page is broken. Needs port auto
    #[arg(long, value_name = "DURATION", value_parser = watch_duration)]
    pub watch: Option<Duration>,
    /// How long to wait for the new program to respond, and then for open requests to finish
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = humantime::parse_duration)]
    pub deadline: Duration,
    /// How to reach the running node.
    #[command(flatten)]
    pub client: Client,
}

/// Arguments of `check`.
#[derive(Debug, Clone, Default, Args)]
pub struct Check {
    /// The role to check for [default: lb if there is an [lb] section, backend if there are only applications]
    #[arg(long, value_name = "lb|backend", value_parser = role(), hide_possible_values = true)]
    pub role: Option<Role>,
    /// An application, in the format of `scrimp backend`
    #[arg(long = "app", value_name = "SPEC", value_hint = ValueHint::Other)]
    pub apps: Vec<String>,
    /// The arguments that all nodes have.
    #[command(flatten)]
    pub common: Common,
}

/// Arguments of `render`.
#[derive(Debug, Clone, Default, Args)]
pub struct Render {
    /// A file with the output of `scrimp apps --json`, instead of the running node
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub from: Option<PathBuf>,
    /// The arguments that all nodes have.
    #[command(flatten)]
    pub common: Common,
}

/// Arguments of `translate`.
#[derive(Debug, Clone, Default, Args)]
pub struct Translate {
    /// The files; - for standard input
    #[arg(required = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub files: Vec<PathBuf>,
}

/// Arguments of `keygen`.
#[derive(Debug, Clone, Default, Args)]
pub struct Keygen {
    /// Write the key to this new file, with mode 0600; an existing file is never overwritten
    #[arg(value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub file: Option<PathBuf>,
}

/// Arguments of `password`.
#[derive(Debug, Clone, Args)]
pub struct Password {
    /// The name of the user
    #[arg(value_name = "NAME", value_hint = ValueHint::Other)]
    pub name: UserName,
}

/// Arguments of `invite`.
#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("rights").multiple(true).args(["domains", "offers", "uses"])))]
pub struct Invite {
    /// How long the invitation is valid, at most 24h
    #[arg(long = "for", value_name = "DURATION", default_value = "1h", value_parser = humantime::parse_duration)]
    pub valid_for: Duration,
    /// Invite a balancer, which gets the cluster key
    #[arg(long, conflicts_with_all = ["rights", "reusable"])]
    pub lb: bool,
    /// Allow only applications with this domain, such as example.com or '*.example.com'; '*' allows all; repeatable
    #[arg(long = "domain", value_name = "DOMAIN", value_hint = ValueHint::Other)]
    pub domains: Vec<String>,
    /// Allow the machine to offer this internal application; without --domain, it may offer no other; repeatable
    #[arg(long = "offer", value_name = "APP", value_hint = ValueHint::Other)]
    pub offers: Vec<String>,
    /// Allow the machine to connect to this internal application; without --domain, it may offer none; repeatable
    #[arg(long = "use", value_name = "APP", value_hint = ValueHint::Other)]
    pub uses: Vec<String>,
    /// Print an invitation for any number of backends, which works until `scrimp revoke NAME`; needs --domain, --offer or --use
    #[arg(long, value_name = "NAME", requires = "rights", conflicts_with = "valid_for", value_hint = ValueHint::Other)]
    pub reusable: Option<NodeName>,
    /// Print an invitation that gives only this backend a new key; --domain, --offer and --use add to its permissions
    #[arg(long, value_name = "NAME", conflicts_with_all = ["lb", "reusable", "list", "revoke"], value_hint = ValueHint::Other)]
    pub renew: Option<NodeName>,
    /// With --renew: replace the permissions of the backend
    #[arg(long, requires_all = ["renew", "rights"])]
    pub only: bool,
    /// Make the reusable invitation from this key file, without a balancer
    #[arg(long, value_name = "FILE", requires = "reusable", value_hint = ValueHint::FilePath)]
    pub key: Option<String>,
    /// Make the reusable invitation without a balancer, with this seed; repeatable
    #[arg(long = "seed", value_name = "URL", requires = "reusable", value_hint = ValueHint::Other)]
    pub seeds: Vec<String>,
    /// Make the reusable invitation without a balancer, for the cluster with this name
    #[arg(long, value_name = "NAME", requires = "reusable", value_hint = ValueHint::Other)]
    pub cluster: Option<String>,
    /// Make the reusable invitation without a balancer, for the cluster whose deployers are in this file
    #[arg(long, value_name = "FILE", requires = "reusable", value_hint = ValueHint::FilePath)]
    pub deployers: Option<PathBuf>,
    /// List this balancer's one-time invitations that can still be used
    #[arg(long, conflicts_with_all = ["valid_for", "revoke", "lb", "rights", "reusable"])]
    pub list: bool,
    /// Revoke the invitation with this id, or all of this balancer
    #[arg(long, value_name = "ID|all", value_hint = ValueHint::Other)]
    #[arg(conflicts_with_all = ["valid_for", "lb", "rights", "reusable"])]
    pub revoke: Option<String>,
    /// How to reach the running node.
    #[command(flatten)]
    pub client: Client,
}

impl Invite {
    /// Whether the invitation is to be made offline, without a running balancer.
    #[must_use]
    pub fn is_offline(&self) -> bool {
        self.key.is_some() || self.cluster.is_some() || self.deployers.is_some() || !self.seeds.is_empty()
    }
}

/// Arguments of `join`.
#[derive(Clone, Args)]
pub struct Join {
    /// The invitation, or - to read it from standard input, which is the default with --renew
    #[arg(value_name = "INVITATION", value_hint = ValueHint::Other)]
    #[arg(required = false, required_unless_present_any = ["renew", "deployers"])]
    #[arg(
        default_value_if("renew", "true", "-"),
        default_value_if("deployers", clap::builder::ArgPredicate::IsPresent, "-")
    )]
    pub invitation: String,
    /// Make this machine a balancer
    #[arg(long)]
    pub lb: bool,
    /// The name to request; the machine gets another one if it is taken [SCRIMP_NAME] [default: the host's name]
    #[arg(long, value_name = "NAME", value_hint = ValueHint::Other)]
    pub name: Option<String>,
    /// Replace only the key of this backend; drain first, unless it only adds permissions
    #[arg(long, conflicts_with_all = ["apps", "uses", "lb", "command", "user", "directory", "environment_file"])]
    pub renew: bool,
    /// On a machine that has joined already: take releases, if the cluster's deployers are exactly the keys in this file
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    #[arg(conflicts_with_all = ["invitation", "renew", "name", "apps", "uses", "lb", "command", "user", "directory", "environment_file"])]
    pub deployers: Option<PathBuf>,
    /// With --renew: the backend's configuration file [SCRIMP_CONFIG]
    #[arg(short, long, value_name = "FILE", requires = "renew", conflicts_with_all = ["apps", "uses", "lb"], value_hint = ValueHint::FilePath)]
    pub config: Option<PathBuf>,
    /// With --renew: the backend's key file [SCRIMP_KEY]
    #[arg(long, value_name = "FILE", requires = "renew", conflicts_with_all = ["apps", "uses", "lb"], value_hint = ValueHint::FilePath)]
    pub key: Option<String>,
    /// With --renew: the backend's admin address [SCRIMP_ADMIN]
    #[arg(long, value_name = "ADDR", requires = "renew", conflicts_with_all = ["apps", "uses", "lb"], value_hint = ValueHint::Other)]
    pub admin: Vec<String>,
    /// The first site of this machine.
    #[command(flatten)]
    pub site: SiteOptions,
}

impl std::fmt::Debug for Join {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Leave out the invitation, because it is a secret.
        f.debug_struct("Join").field("apps", &self.site.apps).field("lb", &self.lb).finish_non_exhaustive()
    }
}

/// Arguments of `seeds`.
#[derive(Debug, Clone, Default, Args)]
pub struct Seeds {
    /// Remove the objects of dead balancers
    #[arg(long)]
    pub prune: bool,
    /// Test the permissions that a balancer needs: write, list, read and delete an object
    #[arg(long, conflicts_with = "prune")]
    pub test: bool,
    /// The arguments that all nodes have.
    #[command(flatten)]
    pub common: Common,
}

/// Arguments of `alert`.
#[derive(Debug, Clone, Args)]
pub struct Alert {
    /// Send a test message
    #[arg(long, required_unless_present = "forget", conflicts_with = "forget")]
    pub test: bool,
    /// End this alert without a recovery. `scrimp status` on a balancer shows the ID
    #[arg(long, value_name = "ID", value_hint = ValueHint::Other)]
    pub forget: Option<AlertId>,
    /// The arguments that all nodes have.
    #[command(flatten)]
    pub common: Common,
}

/// Arguments of `ui`.
#[derive(Debug, Clone, Default, Args)]
pub struct Ui {
    /// The machine of the node, as for ssh [default: this machine]
    #[arg(value_name = "USER@HOST", value_hint = ValueHint::Hostname)]
    pub host: Option<String>,
    /// Serve the page at this address instead of a free port of 127.0.0.1, and open no browser
    #[arg(long, value_name = "IP:PORT")]
    pub listen: Option<SocketAddr>,
    /// How to reach the running node.
    #[command(flatten)]
    pub client: Client,
}

/// Arguments of `explain`.
#[derive(Debug, Clone, Default, Args)]
pub struct Explain {
    /// The URL of the request; without `https://`, it is http
    #[arg(value_name = "URL", value_hint = ValueHint::Url)]
    pub url: String,
    /// The method of the request [default: GET]
    #[arg(long, value_name = "METHOD")]
    pub method: Option<scrimp_model::app::Method>,
    /// The arguments of all commands that show something.
    #[command(flatten)]
    pub show: Show,
}

/// Arguments of `errors`.
#[derive(Debug, Clone, Default, Args)]
pub struct Errors {
    /// Only the request with this id
    #[arg(value_name = "REQUEST-ID")]
    pub id: Option<String>,
    /// The arguments of all commands that show something.
    #[command(flatten)]
    pub show: Show,
}

/// Arguments of `events`.
#[derive(Debug, Clone, Default, Args)]
pub struct Events {
    /// Keep printing new events as they happen
    #[arg(short, long)]
    pub follow: bool,
    /// Only events newer than this, for example 10m
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    pub since: Option<Duration>,
    /// The arguments of all commands that show something.
    #[command(flatten)]
    pub show: Show,
}

/// Arguments of `status`, `members` and `apps`.
#[derive(Debug, Clone, Default, Args)]
pub struct Show {
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// How to reach the running node.
    #[command(flatten)]
    pub client: Client,
}

/// How to reach the running node.
#[derive(Debug, Clone, Default, Args)]
pub struct Client {
    /// Configuration file [SCRIMP_CONFIG] [default: /etc/scrimp/config.toml, if it exists]
    #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub config: Option<PathBuf>,
    /// Admin address of the node: unix:PATH or IP:PORT [SCRIMP_ADMIN] [default: unix:/run/scrimp-lb/scrimp.sock and
    /// unix:/run/scrimp-backend/scrimp.sock, the sockets of the nodes on this machine]
    #[arg(long, value_name = "ADDR", value_hint = ValueHint::Other)]
    pub admin: Vec<String>,
    /// Choose a node, if a balancer and a backend run on this machine [default: both where that is possible]
    #[arg(long, value_name = "lb|backend", value_parser = role(), hide_possible_values = true)]
    pub role: Option<Role>,
}

/// The arguments that all nodes have. Each also has an environment variable. A flag overrides the variable, and the
/// variable overrides the file.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Options of every node (each also in the environment)")]
pub struct Common {
    /// Configuration file [SCRIMP_CONFIG] [default: /etc/scrimp/config.toml, if it exists]
    #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub config: Option<PathBuf>,
    /// Seed at which nodes find each other: s3://BUCKET/PREFIX, file:///DIR or HOST:PORT; repeatable [SCRIMP_SEED,
    /// separated by commas]
    #[arg(long = "seed", value_name = "URL", value_hint = ValueHint::Other)]
    pub seeds: Vec<String>,
    /// File with the cluster key, or with a backend's own key [SCRIMP_KEY] [default: /etc/scrimp/cluster.key, if it exists]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub key: Option<String>,
    /// Name of the cluster [SCRIMP_CLUSTER] [default: default]
    #[arg(long, value_name = "NAME", value_hint = ValueHint::Other)]
    pub cluster: Option<String>,
    /// Name of this node [SCRIMP_NAME] [default: the host's name]
    #[arg(long, value_name = "NAME", value_hint = ValueHint::Other)]
    pub name: Option<String>,
    /// Address to listen at for the gossip, UDP and TCP [SCRIMP_BIND] [default: [::]:7377, including IPv4]
    #[arg(long, value_name = "ADDR", value_hint = ValueHint::Other)]
    pub bind: Option<String>,
    /// Address at which others reach this node: auto, IP, IP:PORT, interface:NAME, ipv6 or ec2 [SCRIMP_ADVERTISE]
    /// [default: auto]
    #[arg(long, value_name = "ADDR", value_parser = Suggest(&["auto", "ipv6", "ec2"]), hide_possible_values = true)]
    pub advertise: Option<String>,
    /// Address of the admin API, for `scrimp status` and others: unix:PATH or IP:PORT; repeatable
    /// [SCRIMP_ADMIN, separated by commas] [default: unix:/run/scrimp-lb/scrimp.sock for a balancer,
    /// unix:/run/scrimp-backend/scrimp.sock for a backend]
    #[arg(long, value_name = "ADDR", value_hint = ValueHint::Other)]
    pub admin: Vec<String>,
    /// Format of the log: auto, text or json [SCRIMP_LOG_FORMAT] [default: auto]
    #[arg(long, value_name = "FORMAT", value_parser = Suggest(&["auto", "text", "json"]), hide_possible_values = true)]
    pub log_format: Option<String>,
    /// Level of the log: error, warn, info, debug or trace, also per module: warn,scrimp::seed=debug [SCRIMP_LOG]
    /// [default: info]
    #[arg(long, value_name = "LEVEL", value_parser = Suggest(LEVELS), hide_possible_values = true)]
    pub log: Option<String>,
}

impl From<&Client> for Common {
    fn from(client: &Client) -> Self {
        Self { config: client.config.clone(), admin: client.admin.clone(), ..Self::default() }
    }
}

const LEVELS: &[&str] = &["error", "warn", "info", "debug", "trace"];

fn role() -> impl TypedValueParser<Value = Role> {
    PossibleValuesParser::new([PossibleValue::new("lb").alias("balancer"), PossibleValue::new("backend")])
        .map(|word| if word == "backend" { Role::Backend } else { Role::Balancer })
}

/// A value parser that accepts any string, and offers these values as shell completions. The value is checked later, by
/// [`crate::load`], because it can also come from the environment or a file.
#[derive(Debug, Clone)]
struct Suggest(&'static [&'static str]);

impl TypedValueParser for Suggest {
    type Value = String;

    fn parse_ref(
        &self,
        command: &clap::Command,
        argument: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<String, clap::Error> {
        StringValueParser::new().parse_ref(command, argument, value)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(self.0.iter().map(PossibleValue::new)))
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use clap::error::ErrorKind;

    use super::*;

    fn parse(words: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(words.split_whitespace())
    }

    #[test]
    fn argument_definitions_are_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn wrong_usage_exits_with_2_and_help_with_0() {
        for (words, status) in [
            ("scrimp", 2),
            ("scrimp lbx", 2),
            ("scrimp lb --sed x", 2),
            ("scrimp lb --config", 2),
            ("scrimp demo --backends 0", 2),
            ("scrimp demo --for 10", 2),
            ("scrimp add web", 2),
            ("scrimp --help", 0),
            ("scrimp -V", 0),
            ("scrimp --version", 0),
            ("scrimp backend --help", 0),
        ] {
            assert_eq!(parse(words).unwrap_err().exit_code(), status, "{words}");
        }

        assert!(parse("scrimp join -").is_ok());
        assert_eq!(parse("scrimp").unwrap_err().kind(), ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand);
    }

    #[test]
    fn arguments_after_two_dashes_belong_to_the_program() {
        let cli = parse("scrimp backend --app a:1 --app b:2 -c x.toml -- ./server --app c:3 -c y").unwrap();
        let Command::Backend(backend) = cli.command else { panic!("{cli:?}") };
        assert_eq!(backend.apps, ["a:1", "b:2"]);
        assert_eq!(backend.common.config, Some("x.toml".into()));
        assert_eq!(backend.command, ["./server", "--app", "c:3", "-c", "y"]);
    }

    #[test]
    fn documented_commands_are_accepted() {
        for words in [
            "scrimp demo --backends 3 --for 10s --json",
            "scrimp lb --seed s3://b/p --seed 127.0.0.1:7377 --key k --cluster c --name n --bind b --advertise auto",
            "scrimp lb --admin 127.0.0.1:9377 --log-format json --log debug",
            "scrimp backend",
            "scrimp check --role lb --config f",
            "scrimp status --json",
            "scrimp members --admin unix:/s",
            "scrimp apps --config f",
            "scrimp reload",
            "scrimp drain --deadline 5s",
            "scrimp drain -- systemctl restart web",
            "scrimp drain web api -- systemctl restart web",
            "scrimp undrain",
            "scrimp undrain web",
            "scrimp restart --deadline 2m",
            "scrimp restart --watch 30s",
            "scrimp render --from f",
            "scrimp translate -",
            "scrimp seeds --prune",
            "scrimp keygen",
            "scrimp keygen f",
            "scrimp invite --for 10m",
            "scrimp invite --lb",
            "scrimp invite --reusable web --domain a.example --domain b.example --key k --seed a:1",
            "scrimp join - --renew",
            "scrimp join --renew",
            "scrimp join scrimp1-a --app web:8080 --app db:5432/tcp",
            "scrimp join - --lb",
            "scrimp join - --lb --app web:auto --user shop -- node server.js",
            "scrimp init",
            "scrimp init --app web:auto --seed s3://b/p --directory /srv --environment-file f -- ./server",
            "scrimp join - --lb --app web:8080",
            "scrimp healthcheck",
            "scrimp addresses",
            "scrimp completions bash",
            "scrimp demo-app --listen 127.0.0.1:0 --name a",
        ] {
            assert!(parse(words).is_ok(), "{words}: {}", parse(words).unwrap_err());
        }
    }

    /// Without a terminal, clap wraps lines after 100 columns. A longer line would leave single words on a line of
    /// their own.
    #[test]
    fn written_help_fits_100_columns() {
        let cli = Cli::command();
        let texts = cli.get_subcommands().chain([&cli]).filter_map(clap::Command::get_after_help);
        let text = texts.map(ToString::to_string).collect::<Vec<_>>().join("\n");
        assert_eq!(text.lines().filter(|line| line.len() > 100).collect::<Vec<_>>(), [""; 0]);
    }

    #[test]
    fn each_visible_command_is_in_exactly_one_group() {
        let cli = Cli::command();
        let visible = cli.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<&str> = visible.map(clap::Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();

        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn help_has_examples() {
        let help = Cli::command().render_help().to_string();
        assert!(help.contains("scrimp demo ") && help.contains("scrimp init "), "{help}");
        assert!(!help.contains("demo-app"), "{help}");

        let mut cli = Cli::command();
        let backend = cli.find_subcommand_mut("backend").unwrap().render_help().to_string();
        assert!(backend.contains("NAME:PORT[/PROTOCOL]") && backend.contains("SCRIMP_SEED"), "{backend}");
    }
}
