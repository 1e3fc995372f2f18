//! A site whose only backend runs its application: `scrimp backend -- COMMAND`.

use std::fs;
use std::net::SocketAddr;

use support::application::Application;
use support::node::{Cluster, Node};

/// Balancers, and the backend `a`, which runs the application `web`.
pub(crate) struct ProgramSite {
    pub(crate) balancers: Vec<Node>,
    /// The address of `web` at each balancer.
    pub(crate) listen: Vec<SocketAddr>,
    pub(crate) backend: Node,
    pub(crate) application: Application,
    /// Dropped last, so that the nodes of a failed test can print their logs.
    pub(crate) cluster: Cluster,
}

impl ProgramSite {
    /// Starts one balancer for each entry of `balancers` (at most two), which holds its settings. `port` is the part of
    /// `--app` after the name, or empty for a fixed port. `script` is the first version of the program: see
    /// [`Self::install`]. `arguments` are extra flags of the backend.
    pub(crate) fn start(cluster: Cluster, balancers: &[&str], port: &str, script: &str, arguments: &[&str]) -> Self {
        let (first, [a, b, c, _]) = (cluster.listen(), cluster.ip.octets());
        let listen = [first, ([a, b, c, 255], first.port()).into()][..balancers.len()].to_vec();
        let start = |at: usize| cluster.balancer_at(listen[at].ip(), &format!("lb{at}"), balancers[at], &[]);
        let balancers: Vec<Node> = (0..balancers.len()).map(start).collect();
        let application = Application::new(cluster.directory.path());
        let (port, command) = match port {
            "" => (application.port.to_string(), application.command()),
            port => (port.to_owned(), application.command_without_port()),
        };
        fs::write(cluster.path("version"), script).unwrap();
        let app = format!("web:{port},listen={}", first.port());
        let script = format!(". {}; exec \"$@\"", cluster.path("version").display());
        let mut words = [arguments, &["--app", &app, "--", "sh", "-c", &script, "sh"]].concat();
        words.extend(command.iter().map(String::as_str));
        let backend = cluster.start("backend", "a", "", &words);
        balancers.iter().for_each(|lb| lb.wait_ready_backends("web", 1));
        Self { balancers, listen, backend, application, cluster }
    }

    /// Makes the program run this shell script before the application, from its next start on.
    pub(crate) fn install(&self, script: &str) {
        fs::write(self.cluster.path("version"), script).unwrap();
    }

    /// Runs a command for the backend. Returns its exit status and its output.
    pub(crate) fn run(&self, words: &[&str]) -> (i32, String) {
        let (status, text) = self.backend.command(&words.join(" "));
        println!("{text}");
        (status, text)
    }
}
