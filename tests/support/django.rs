//! Django in gunicorn with its defaults: one process, which serves one request at a time.
//!
//! `tests/tools/django_site.py` lists the site's pages.

use std::net::SocketAddr;
use std::process::{Child, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::NamedTempFile;

use crate::node::http_get;
use crate::{PATIENCE, free_port, repository, require, until_within};

pub struct Django {
    pub port: u16,
    requests: NamedTempFile,
    gunicorn: Child,
}

impl Django {
    /// Starts the Django test site at 127.0.0.1, and waits until it responds.
    pub fn start() -> Self {
        let port = free_port();
        let requests = NamedTempFile::new().unwrap();
        let address = SocketAddr::from(([127, 0, 0, 1], port));

        let gunicorn = require::command("python3")
            .args(["-m", "gunicorn", "--log-level=warning", "--bind", &address.to_string(), "django_site"])
            .current_dir(repository("tests/tools"))
            .env("PYTHONPATH", require::tool("django"))
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .env("REQUESTS", requests.path())
            .stdin(Stdio::null())
            .spawn()
            .unwrap();
        let django = Self { port, requests, gunicorn };

        until_within("Django responds", 2 * PATIENCE, || matches!(http_get(address, "localhost", "/up"), Ok((200, _))));
        django
    }

    /// Returns the requests that the site has begun to process, such as `DELETE /item`.
    pub fn requests(&self) -> Vec<String> {
        std::fs::read_to_string(self.requests.path()).unwrap().lines().map(str::to_owned).collect()
    }
}

impl Drop for Django {
    fn drop(&mut self) {
        // Send SIGQUIT, so that gunicorn stops its worker too.
        let _ = kill_process(Pid::from_child(&self.gunicorn), Signal::QUIT);
        let _ = self.gunicorn.wait();
    }
}
