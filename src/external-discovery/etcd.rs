//! Reads a list of backends from etcd: the values of all keys with a prefix.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::AUTHORIZATION;
use http::{Method, Response};
use scrimp_model::Failure;
use scrimp_sys::http_client::Body;
use serde_json::{Value, json};

use super::connection::read_json;
use super::provider::{Listing, Provider, Work};
use super::responses;
use crate::registry_client::RegistryClient;

pub(super) struct Etcd {
    client: RegistryClient,
    /// The etcd revision of the last read. The watch starts after it.
    revision: u64,
    /// The token of the last login. Empty without a password.
    token: String,
}

impl Etcd {
    pub(super) fn new(client: RegistryClient) -> Self {
        Self { client, revision: 0, token: String::new() }
    }

    async fn post(&mut self, path: &str, body: &Value) -> Result<Response<Body>, Failure> {
        // With this header, an etcd member that has lost its leader returns an error instead of stale data.
        let mut headers = vec![("grpc-metadata-hasleader", "true")];
        if !self.token.is_empty() {
            headers.push((AUTHORIZATION.as_str(), self.token.as_str()));
        }
        self.client.request(Method::POST, path, &headers, body.to_string()).await
    }

    async fn log_in(&mut self) -> Result<(), Failure> {
        let Some(password) = self.client.secret().await? else { return Ok(()) };
        self.token.clear();
        let login = json!({ "name": self.client.registry.user, "password": password });

        let response = read_json(self.post("/v3/auth/authenticate", &login).await?).await?;
        response["token"].as_str().ok_or("the response to the login has no token")?.clone_into(&mut self.token);
        Ok(())
    }

    async fn read_text(&mut self) -> Result<String, Failure> {
        self.client.begin_read();
        self.log_in().await?;

        let response = read_json(self.post("/v3/kv/range", &key_range(&self.client.registry.key)).await?).await?;
        let (list, revision) = responses::of_etcd(&response)?;
        self.revision = revision;

        self.client.end_read();
        Ok(list)
    }

    async fn wait(&mut self) -> Result<(), Failure> {
        let mut create = key_range(&self.client.registry.key);
        create["start_revision"] = (self.revision + 1).to_string().into();
        let mut body = self.post("/v3/watch", &json!({ "create_request": create })).await?.into_body();

        // The first line of the stream confirms the watch. Any further data reports a change or the end of the watch,
        // and both call for a new read.
        let mut is_confirmed = false;
        while let Some(bytes) = body.chunk().await.map_err(|error| error.to_string())? {
            for byte in bytes {
                if is_confirmed && !byte.is_ascii_whitespace() {
                    return Ok(());
                }
                is_confirmed |= byte == b'\n';
            }
        }
        Err("the watch was closed".into())
    }
}

impl Provider for Etcd {
    fn read(&mut self) -> Work<'_, Listing> {
        Box::pin(async { self.read_text().await.map(Into::into) })
    }

    fn changed(&mut self) -> Work<'_, ()> {
        Box::pin(self.wait())
    }
}

/// Returns the fields of an etcd request that select all keys with a prefix.
fn key_range(prefix: &str) -> Value {
    // The exclusive end of the range is the prefix with its last byte incremented. That cannot overflow, because UTF-8
    // has no byte 255.
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    json!({ "key": STANDARD.encode(prefix), "range_end": STANDARD.encode(end) })
}
