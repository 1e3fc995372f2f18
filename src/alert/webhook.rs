//! Posts a message to a webhook.

use bytes::Bytes;
use http::{Request, StatusCode};
use scrimp_model::name::{ClusterName, NodeName};
use scrimp_sys::http_client::{Client, Route};
use scrimp_sys::tls_client::Trust;

use crate::core::POST_TIMEOUT;
use crate::message::{Content, Post};
use crate::settings::{SecretUrl, Webhook};

/// Sends a test message in the name of `node`.
///
/// # Errors
/// If the webhook does not accept the message. The error is a sentence without the secret parts of the URL.
pub async fn send_test(webhook: &Webhook, cluster: &ClusterName, node: &NodeName) -> Result<(), String> {
    let text = format!("This is a test from {node}. Lasting problems will arrive here.");
    send(&webhook.url, Content { state: "test", text }.post(webhook.format, cluster, node)).await
}

/// Posts a message once, on a new connection. The error is a sentence without the secret parts of the URL.
pub(crate) async fn send(url: &SecretUrl, post: Post) -> Result<(), String> {
    let exchange = async {
        let mut request = Request::post(url.expose().as_str());
        for (name, value) in post.headers {
            request = request.header(name, value);
        }
        let request = request.body(Bytes::from(post.body)).map_err(|error| format!("the URL is not valid: {error}"))?;

        let response = client(url).await.send(&request).await.map_err(|error| error.to_string())?;
        check_status(response.status())
    };

    exchange.await.map_err(|error| format!("cannot send an alert to {url}: {error}"))
}

/// Creates a client for a URL.
pub(crate) async fn client(url: &SecretUrl) -> Client {
    Client::new(&Route::Environment, &trust(url).await, Some(POST_TIMEOUT))
}

/// Returns the CAs to trust for a URL. The system's CA certificates are loaded only for HTTPS.
pub(crate) async fn trust(url: &SecretUrl) -> Trust {
    match url.expose().scheme() {
        "https" => tokio::task::spawn_blocking(Trust::system).await.unwrap_or_default(),
        _ => Trust::default(),
    }
}

/// Returns an error unless the status is 2xx. The error omits the response body, which may quote the secret URL.
pub(crate) fn check_status(status: StatusCode) -> Result<(), String> {
    if status.is_success() { Ok(()) } else { Err(format!("it responded with status {status}")) }
}
