//! A fake S3 server for faults that a real server does not produce on demand: it can hang, fail or respond slowly. Like
//! some S3-compatible stores, it rejects conditional requests.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;

/// A running server. Changes to `state` apply from the next request on.
#[derive(Clone)]
pub struct Stub {
    pub address: SocketAddr,
    pub state: Arc<Mutex<State>>,
}

#[derive(Default)]
pub struct State {
    pub reads: Behavior,
    pub writes: Behavior,
    /// How far the server's clock is ahead of this machine's.
    pub clock_ahead: Duration,
    /// The objects by key: the content, the ETag, and the time when it was stored.
    pub objects: BTreeMap<String, (Vec<u8>, String, SystemTime)>,
    /// The methods of all requests so far. A request that lists objects is recorded as `LIST`.
    pub requests: Vec<String>,
    /// The number of ETags that were issued, which makes each one unique.
    tags: u64,
}

/// How the server handles reads or writes.
#[derive(Default, Clone, Copy)]
pub enum Behavior {
    #[default]
    Normal,
    /// Waits before it responds.
    Slow(Duration),
    /// Fails with this status.
    Failing(u16),
    /// Never responds.
    Hanging,
}

impl Stub {
    pub async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stub = Self { address: listener.local_addr().unwrap(), state: Arc::default() };

        let server = stub.clone();
        tokio::spawn(async move {
            while let Ok((connection, _)) = listener.accept().await {
                let server = server.clone();
                let service = service_fn(move |request| {
                    let server = server.clone();
                    async move { Ok::<_, Infallible>(server.respond(request).await) }
                });
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(connection), service));
            }
        });

        stub
    }

    /// Stores an object as if it had been written `age` ago.
    pub fn put(&self, key: &str, bytes: Vec<u8>, age: Duration) {
        let mut state = self.state.lock().unwrap();
        let tag = state.next_tag();
        let stored_at = SystemTime::now() + state.clock_ahead - age;
        state.objects.insert(key.to_owned(), (bytes, tag, stored_at));
    }

    pub fn keys(&self) -> Vec<String> {
        self.state.lock().unwrap().objects.keys().cloned().collect()
    }

    async fn respond(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        let is_read = request.method() == Method::GET;
        let behavior = {
            let mut state = self.state.lock().unwrap();
            let is_list = request.uri().query().is_some_and(|query| query.contains("list-type=2"));
            let method = if is_list { "LIST" } else { request.method().as_str() };
            state.requests.push(method.to_owned());
            if is_read { state.reads } else { state.writes }
        };

        if ["if-match", "if-none-match"].iter().any(|name| request.headers().contains_key(*name)) {
            return error(501, "NotImplemented");
        }

        match behavior {
            Behavior::Normal => {}
            Behavior::Slow(delay) => tokio::time::sleep(delay).await,
            Behavior::Failing(status) => return error(status, "InternalError"),
            Behavior::Hanging => std::future::pending().await,
        }

        let (parts, body) = request.into_parts();
        let body = body.collect().await.unwrap().to_bytes().to_vec();
        self.state.lock().unwrap().handle(&parts, body)
    }
}

impl State {
    fn handle(&mut self, parts: &http::request::Parts, body: Vec<u8>) -> Response<Full<Bytes>> {
        let key = parts.uri.path().trim_start_matches('/').split_once('/').map_or("", |(_, key)| key).to_owned();
        let query = parts.uri.query().unwrap_or_default();
        if query.contains("list-type=2") {
            return self.list(query);
        }

        match parts.method {
            Method::GET => match self.objects.get(&key) {
                Some((bytes, tag, _)) => Response::builder().header("etag", tag).body(bytes.clone().into()).unwrap(),
                None => error(404, "NoSuchKey"),
            },
            Method::PUT => {
                let tag = self.next_tag();
                self.objects.insert(key, (body, tag.clone(), SystemTime::now() + self.clock_ahead));
                Response::builder().header("etag", tag).body(Full::default()).unwrap()
            }
            _ => {
                self.objects.remove(&key);
                Response::builder().status(204).body(Full::default()).unwrap()
            }
        }
    }

    fn list(&self, query: &str) -> Response<Full<Bytes>> {
        let prefix = query.split('&').find_map(|pair| pair.strip_prefix("prefix=")).unwrap_or_default();
        let prefix = prefix.replace("%2F", "/");

        let mut xml = "<ListBucketResult><IsTruncated>false</IsTruncated>".to_owned();
        for (key, (bytes, tag, stored_at)) in self.objects.iter().filter(|(key, _)| key.starts_with(&prefix)) {
            let size = bytes.len();
            let time = humantime::format_rfc3339_millis(*stored_at);
            xml += &format!(
                "<Contents><Key>{key}</Key><LastModified>{time}</LastModified><ETag>{tag}</ETag><Size>{size}</Size></Contents>"
            );
        }
        xml += "</ListBucketResult>";

        Response::builder().header("content-type", "application/xml").body(xml.into()).unwrap()
    }

    fn next_tag(&mut self) -> String {
        self.tags += 1;
        format!("\"tag-{}\"", self.tags)
    }
}

fn error(status: u16, code: &str) -> Response<Full<Bytes>> {
    let xml = format!("<Error><Code>{code}</Code><Message>requested by the test</Message></Error>");
    Response::builder().status(status).header("content-type", "application/xml").body(xml.into()).unwrap()
}
