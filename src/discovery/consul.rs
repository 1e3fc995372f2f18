//! A list in Consul: the instances of a service whose health checks pass.

use http::Response;
use http::header::HeaderMap;
use scrimp_sys::http_client::Body;

use super::answers;
use super::connection::read_json;
use super::source::{Listing, Source, Work};
use crate::registry::Directory;

/// The header with the version of an answer.
const INDEX: &str = "x-consul-index";

pub(super) struct Consul {
    directory: Directory,
    /// The version of the last answer.
    index: u64,
}

impl Consul {
    pub(super) fn new(directory: Directory) -> Self {
        Self { directory, index: 0 }
    }

    async fn ask(&self, more: &str) -> Result<Response<Body>, String> {
        let token = self.directory.secret().await?;
        let headers: Vec<_> = token.iter().map(|token| ("x-consul-token", token.as_str())).collect();
        self.directory.get(&format!("/v1/health/service/{}?passing{more}", self.directory.key), &headers).await
    }

    async fn text(&mut self) -> Result<String, String> {
        let response = self.ask("").await?;
        self.index = index(response.headers()).ok_or("the answer has no X-Consul-Index")?;
        answers::of_consul(&read_json(response).await?)
    }
}

impl Source for Consul {
    fn read(&mut self) -> Work<'_, Listing> {
        Box::pin(async { self.text().await.map(Into::into) })
    }

    fn changed(&mut self) -> Work<'_, ()> {
        Box::pin(async {
            // Consul answers after a change, or after this time.
            self.ask(&format!("&index={}&wait=55s", self.index.max(1))).await.map(drop)
        })
    }
}

fn index(headers: &HeaderMap) -> Option<u64> {
    headers.get(INDEX)?.to_str().ok()?.parse().ok()
}
