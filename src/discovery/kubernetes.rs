//! A list in Kubernetes: the ready endpoints of a service.

use http::header::AUTHORIZATION;
use http::{Method, Response};
use scrimp_model::Failure;
use scrimp_sys::http_client::Body;

use super::answers;
use super::connection::read_json;
use super::provider::{Listing, Provider, Work};
use crate::registry_client::RegistryClient;

pub(super) struct Kubernetes {
    client: RegistryClient,
    /// The version of the last list.
    version: String,
}

impl Kubernetes {
    pub(super) fn new(client: RegistryClient) -> Self {
        Self { client, version: String::new() }
    }

    async fn ask(&mut self, more: &str) -> Result<Response<Body>, Failure> {
        let (namespace, service) = self.client.registry.key.split_once('/').unwrap_or_default();
        let slices = format!("/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices");
        let path = format!("{slices}?labelSelector=kubernetes.io%2Fservice-name%3D{service}{more}");
        // Kubernetes replaces the token in the file every hour.
        let token = self.client.secret().await?.map(|token| format!("Bearer {token}"));
        let headers: Vec<_> = token.iter().map(|token| (AUTHORIZATION.as_str(), token.as_str())).collect();
        self.client.request(Method::GET, &path, &headers, String::new()).await
    }

    async fn text(&mut self) -> Result<String, Failure> {
        let (list, version) = answers::of_kubernetes(&read_json(self.ask("").await?).await?)?;
        self.version = version;
        Ok(list)
    }
}

impl Provider for Kubernetes {
    fn read(&mut self) -> Work<'_, Listing> {
        // Kubernetes knows when all pods are gone.
        Box::pin(async { Ok(Listing { is_authoritative: true, ..self.text().await?.into() }) })
    }

    fn changed(&mut self) -> Work<'_, ()> {
        Box::pin(async {
            let response = self.ask(&format!("&watch=true&resourceVersion={}", self.version)).await?;
            // Any event will do: a change, or that the version is too old.
            let event = response.into_body().chunk().await.map_err(|error| error.to_string())?;
            event.map(drop).ok_or_else(|| "the watch has ended".into())
        })
    }
}
