//! Reads a list of backends from Kubernetes: the ready endpoints of a service.

use http::header::AUTHORIZATION;
use http::{Method, Response};
use scrimp_model::Failure;
use scrimp_sys::http_client::Body;

use super::connection::read_json;
use super::provider::{Listing, Provider, Work};
use super::responses;
use crate::registry_client::RegistryClient;

pub(super) struct Kubernetes {
    client: RegistryClient,
    /// The `resourceVersion` of the last listing of the service's endpoints. A watch request asks Kubernetes for the
    /// changes after this version.
    version: String,
}

impl Kubernetes {
    pub(super) fn new(client: RegistryClient) -> Self {
        Self { client, version: String::new() }
    }

    /// Queries the EndpointSlices of the service. `extra_query` is empty, or begins with `&`.
    async fn query(&mut self, extra_query: &str) -> Result<Response<Body>, Failure> {
        let (namespace, service) = self.client.registry.key.split_once('/').unwrap_or_default();
        let slices = format!("/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices");
        let path = format!("{slices}?labelSelector=kubernetes.io%2Fservice-name%3D{service}{extra_query}");

        // Read the token for each request, because Kubernetes replaces it every hour.
        let token = self.client.secret().await?.map(|token| format!("Bearer {token}"));
        let headers: Vec<_> = token.iter().map(|token| (AUTHORIZATION.as_str(), token.as_str())).collect();
        self.client.request(Method::GET, &path, &headers, String::new()).await
    }

    async fn read_text(&mut self) -> Result<String, Failure> {
        let (list, version) = responses::of_kubernetes(&read_json(self.query("").await?).await?)?;
        self.version = version;
        Ok(list)
    }
}

impl Provider for Kubernetes {
    fn read(&mut self) -> Work<'_, Listing> {
        // The list is authoritative: if Kubernetes reports no endpoints, the pods are really gone.
        Box::pin(async { Ok(Listing { is_authoritative: true, ..self.read_text().await?.into() }) })
    }

    fn changed(&mut self) -> Work<'_, ()> {
        Box::pin(async {
            let response = self.query(&format!("&watch=true&resourceVersion={}", self.version)).await?;

            // Do not parse the watch event. It reports either a change or that `resourceVersion` is too old, and in
            // both cases the endpoints must be listed again.
            let event = response.into_body().chunk().await.map_err(|error| error.to_string())?;
            match event {
                Some(_) => Ok(()),
                None => Err("the watch was closed".into()),
            }
        })
    }
}
