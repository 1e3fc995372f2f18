//! Tells [`scrimp_model::fate::intercept`] the circumstances in which a request has arrived.

use scrimp_model::fate::Arrival;

use crate::rules::{RequestContext, https_redirect};

impl Arrival for RequestContext<'_> {
    #[inline]
    fn is_at_clear_port(&self) -> bool {
        self.client.port == self.client.config.https.clear_port
    }

    fn is_at_tls_port(&self) -> bool {
        self.client.port == self.client.config.https.tls_port
    }

    fn has_identity(&self) -> bool {
        self.client.worker.with_pools(|pools| pools.identity.is_some())
    }

    fn reserves_validation(&self, token: Option<&str>) -> bool {
        self.client.worker.shared.tls.reserves_validation(&self.target.host, token)
    }

    #[inline]
    fn is_misdirected(&self) -> bool {
        let client = self.client;
        client.is_tls() && !client.worker.shared.tls.covers(&client.encryption, &self.target.host)
    }

    #[inline]
    fn needs_https(&self) -> bool {
        https_redirect::is_needed(self)
    }
}
