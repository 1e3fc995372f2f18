//! Lets the AWS SDK send its requests through [`Client`], so that it uses the same forward proxy and trusts the same
//! certificates as the rest of scrimp.

use std::net::IpAddr;
use std::time::Duration;

use aws_smithy_runtime_api::client::http::{
    HttpClient, HttpConnector, HttpConnectorFuture, HttpConnectorSettings, SharedHttpClient, SharedHttpConnector,
};
use aws_smithy_runtime_api::client::orchestrator::{HttpRequest, HttpResponse};
use aws_smithy_runtime_api::client::result::ConnectorError;
use aws_smithy_runtime_api::client::runtime_components::RuntimeComponents;
use aws_smithy_types::body::SdkBody;
use bytes::Bytes;
use http::header::HOST;
use http::{HeaderValue, Request};
use scrimp_model::network::forbidden;

use super::{Client, ExchangeError, Route, url_of};
use crate::tls_client::Trust;

/// Returns an HTTP client for the AWS SDK. It cannot send streaming bodies.
#[must_use]
pub fn client(trust: &Trust) -> SharedHttpClient {
    SharedHttpClient::new(Connector {
        routed: Client::new(&Route::Environment, trust, None),
        metadata: Client::new(&Route::Direct, &Trust::default(), None),
    })
}

#[derive(Debug, Clone)]
struct Connector {
    routed: Client,
    /// The client for the services that hand out the credentials of an instance or a container. It bypasses forward
    /// proxies, which would return the credentials of their own machine.
    metadata: Client,
}

impl HttpClient for Connector {
    fn http_connector(&self, settings: &HttpConnectorSettings, _: &RuntimeComponents) -> SharedHttpConnector {
        // `Client` has one timeout for a whole request, so add up the two of the SDK.
        let connect_timeout = settings.connect_timeout().unwrap_or(Duration::ZERO);
        let timeout = settings.read_timeout().map(|read_timeout| read_timeout.saturating_add(connect_timeout));

        SharedHttpConnector::new(Self {
            routed: Client { timeout, ..self.routed.clone() },
            metadata: Client { timeout, ..self.metadata.clone() },
        })
    }
}

impl HttpConnector for Connector {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let connector = self.clone();
        HttpConnectorFuture::new(async move {
            connector.send(request).await.map_err(|error| match error {
                ExchangeError::Timeout(_) => ConnectorError::timeout(error.into()),
                ExchangeError::Invalid(_) => ConnectorError::user(error.into()),
                _ => ConnectorError::io(error.into()),
            })
        })
    }
}

impl Connector {
    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, ExchangeError> {
        let request = convert(request)?;
        let host = request.uri().host().unwrap_or_default().trim_matches(['[', ']']);
        let is_metadata = host.parse::<IpAddr>().is_ok_and(|ip| forbidden(ip).is_some());
        let client = if is_metadata { &self.metadata } else { &self.routed };

        let response = client.send(&request).await?.map(|body| SdkBody::from_body_1_x(body.frames));
        HttpResponse::try_from(response).map_err(|error| ExchangeError::Connection(error.to_string()))
    }
}

/// Converts a request of the SDK to one for [`Client`].
fn convert(request: HttpRequest) -> Result<Request<Bytes>, ExchangeError> {
    let (head, body) = request.try_into_http1x().map_err(invalid)?.into_parts();
    let body = body.bytes().ok_or_else(|| invalid("the body of the request is a stream"))?;
    let mut request = Request::from_parts(head, Bytes::copy_from_slice(body));

    // The signature covers the host as it is written, but `Client` would send it in lower case.
    let port = url_of(&request)?.port().map_or_default(|port| format!(":{port}"));
    let host = format!("{}{port}", request.uri().host().unwrap_or_default());
    request.headers_mut().insert(HOST, HeaderValue::try_from(host).map_err(invalid)?);
    Ok(request)
}

fn invalid(reason: impl std::fmt::Display) -> ExchangeError {
    ExchangeError::Invalid(reason.to_string())
}
