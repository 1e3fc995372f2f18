//! The application that the demo's backends run. It answers every request with its name.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context as _;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustix::process::{Signal, getppid, set_parent_process_death_signal};
use tokio::net::TcpListener;

/// Serves requests until this process or its parent is killed.
///
/// # Errors
/// If it cannot listen on the address.
pub async fn run(listen: SocketAddr, name: &str) -> anyhow::Result<()> {
    end_with_parent()?;
    let listener = TcpListener::bind(listen).await.with_context(|| format!("cannot listen on {listen}"))?;
    let name: Arc<str> = name.into();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            continue;
        };
        let name = Arc::clone(&name);
        tokio::spawn(async move {
            let service = service_fn(move |request| std::future::ready(Ok::<_, Infallible>(answer(&request, &name))));
            let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
        });
    }
}

/// Has the kernel kill this process when its parent dies. The demo kills a backend to simulate the loss of a machine,
/// and then the application must stop as well.
fn end_with_parent() -> anyhow::Result<()> {
    let parent = getppid();
    set_parent_process_death_signal(Some(Signal::KILL))
        .context("cannot request a signal for the death of the parent process")?;
    // The parent may have died before the call above. Then no signal comes.
    anyhow::ensure!(getppid() == parent, "the parent process has already ended");
    Ok(())
}

fn answer(request: &Request<Incoming>, name: &str) -> Response<Full<Bytes>> {
    let text = format!("{} {} answered by {name}\n", request.method(), request.uri().path());
    let mut response = Response::new(Full::new(Bytes::from(text)));
    if let Ok(value) = name.parse() {
        response.headers_mut().insert("x-served-by", value);
    }
    response
}
