//! The application that the demo's backends run. It responds to every request with its name. A bad version responds
//! with errors.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context as _;
use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use scrimp_config::args;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

/// Path of the health check.
pub(super) const HEALTH_PATH: &str = "/up";

/// The page that the demo's clients request. The smoke test requests `/` instead.
pub(super) const PAGE_PATH: &str = "/shop";

/// Response header with the application's name.
pub(super) const NAME_HEADER: &str = "x-served-by";

/// Response header with [`Release::version`].
pub(super) const VERSION_HEADER: &str = "x-version";

/// A version of the application. It is read once from a JSON file, as a real program reads its code at the start.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Release {
    pub(super) version: u8,
    pub(super) fault: Option<Fault>,
}

/// The defect that a deliberately broken version of the demo's application simulates.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) enum Fault {
    /// Every page except the health check has status 500, so the smoke test fails.
    Home,
    /// Every page except `/` and the health check has status 500.
    Pages,
    /// Like [`Fault::Pages`], but once a page has failed, the health check has status 500 too.
    PagesThenHealth,
}

impl Release {
    fn read(path: &Path) -> anyhow::Result<Self> {
        let read = || anyhow::Ok(serde_json::from_slice(&std::fs::read(path)?)?);
        read().with_context(|| format!("cannot read the release in {}", path.display()))
    }
}

struct App {
    name: String,
    release: Option<Release>,
    has_failed: AtomicBool,
}

/// Serves requests until this process is killed.
///
/// # Errors
/// If it cannot read its release, or has no address at which it can listen.
pub async fn run(args: args::DemoApp) -> anyhow::Result<()> {
    let from_variable =
        || Some(SocketAddr::from((Ipv4Addr::LOCALHOST, crate::environment("PORT")?.parse::<u16>().ok()?)));
    let listen = args.listen.or_else(from_variable).context("there is no address: give --listen, or a port in PORT")?;
    let release = args.release.as_deref().map(Release::read).transpose()?;

    let listener = TcpListener::bind(listen).await.with_context(|| format!("cannot listen on {listen}"))?;
    let app = Arc::new(App { name: args.name, release, has_failed: AtomicBool::new(false) });

    loop {
        let Ok((stream, _)) = listener.accept().await else {
            continue;
        };
        let app = Arc::clone(&app);
        tokio::spawn(async move {
            let service = service_fn(move |request| std::future::ready(Ok::<_, Infallible>(app.respond(&request))));
            let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
        });
    }
}

impl App {
    fn respond(&self, request: &Request<Incoming>) -> Response<Full<Bytes>> {
        let name = &self.name;
        let path = request.uri().path();
        let version = self.release.map_or_default(|release| format!(", version {}", release.version));
        let text = format!("{} {path} served by {name}{version}\n", request.method());
        let mut response = Response::new(Full::new(Bytes::from(text)));

        if let Ok(value) = name.parse() {
            response.headers_mut().insert(NAME_HEADER, value);
        }

        if let Some(release) = self.release {
            response.headers_mut().insert(VERSION_HEADER, u16::from(release.version).into());
            if release.fault.is_some_and(|fault| self.fails(fault, path)) {
                *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
            }
        }

        response
    }

    /// Returns whether a version with this `fault` fails a request for `path`.
    fn fails(&self, fault: Fault, path: &str) -> bool {
        if path == HEALTH_PATH {
            return matches!(fault, Fault::PagesThenHealth) && self.has_failed.load(Ordering::Relaxed);
        }
        if path == "/" {
            return matches!(fault, Fault::Home);
        }

        self.has_failed.store(true, Ordering::Relaxed);
        true
    }
}
