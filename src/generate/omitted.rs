//! Warnings for applications that the program behind a built-in template cannot serve as their backends expect.

use std::collections::BTreeSet;

use super::TemplateSource;
use super::pools::PoolModel;
use crate::variables::{Model, StreamPort};

/// Maximum number of warnings.
const WARNINGS_MAX: usize = 10;

/// Returns the warnings, at most 10.
pub fn warnings(source: &TemplateSource, model: &Model) -> Vec<String> {
    let mut all = of_template(source, model);
    all.extend(drain_graces(model));
    all.truncate(WARNINGS_MAX);
    all
}

/// nginx and HAProxy hold the connections, so scrimp cannot end them with any template.
fn drain_graces(model: &Model) -> BTreeSet<String> {
    let pools = model.pools.iter().filter(|pool| pool.settings.settings.drain_grace_ms.is_some());
    let warning = |pool: &PoolModel| {
        format!(
            "drain-grace of application {} has no effect in generate mode: set worker_shutdown_timeout in nginx or \
             hard-stop-after in HAProxy",
            pool.app
        )
    };
    pools.map(warning).collect()
}

fn of_template(source: &TemplateSource, model: &Model) -> Vec<String> {
    match source {
        TemplateSource::Haproxy => {
            let limited =
                model.pools.iter().filter(|pool| pool.settings.connection_bandwidth > 0 || pool.bandwidth > 0);
            let bodies =
                model.pools.iter().filter_map(|pool| buffering(pool, "HAProxy buffers at most 16 KiB of a body"));
            model.udp.iter().map(udp).chain(limited.map(haproxy_bandwidth)).chain(bodies).take(WARNINGS_MAX).collect()
        }
        TemplateSource::NginxStream => {
            let headers = model.tcp.iter().filter_map(|port| proxy_protocol(model, port));
            headers.chain(bandwidths(model, false)).take(WARNINGS_MAX).collect()
        }
        TemplateSource::Nginx => {
            let h2c = model.pools.iter().filter(|pool| pool.protocol == "h2c");
            let bodies = h2c.filter_map(|pool| buffering(pool, "nginx cannot buffer bodies for h2c"));
            bandwidths(model, true).chain(bodies).take(WARNINGS_MAX).collect()
        }
        TemplateSource::File(_) => Vec::new(),
    }
}

fn udp(port: &StreamPort) -> String {
    format!(
        "UDP port {} of application {} is not served: HAProxy cannot forward UDP; run a second balancer with lb.mode = \
         \"proxy\" or with the template nginx-stream",
        port.listen, port.app
    )
}

fn haproxy_bandwidth(pool: &PoolModel) -> String {
    format!(
        "the bandwidth of application {} is not limited: HAProxy can do that only from version 2.7; use lb.mode = \"proxy\", \
         or a template of your own",
        pool.app
    )
}

/// Names a pool that has `buffer-requests = true`, although its bodies are not buffered for this `reason`.
fn buffering(pool: &PoolModel, reason: &str) -> Option<String> {
    (pool.settings.settings.buffer_requests == Some(true)).then(|| {
        format!("buffer-requests of application {} does not hold: {reason}; use lb.mode = \"proxy\"", pool.app)
    })
}

/// nginx limits single connections, but not all of them together, and none of HTTP/2.
fn bandwidths(model: &Model, is_http: bool) -> impl Iterator<Item = String> {
    let pools = model.pools.iter().filter(move |pool| (pool.transport == "http") == is_http);
    pools.filter_map(|pool| {
        let app = &pool.app;
        if pool.protocol == "h2c" && (pool.settings.connection_bandwidth > 0 || pool.bandwidth > 0) {
            return Some(format!(
                "the bandwidth of application {app} is not limited: nginx cannot do that for h2c; use lb.mode = \"proxy\""
            ));
        }
        (pool.bandwidth > 0).then(|| {
            format!(
                "the bandwidth of application {app} is not limited as a whole: nginx can limit only single connections \
                 (connection-bandwidth); use lb.mode = \"proxy\""
            )
        })
    })
}

/// nginx sends only version 1 of the header, and decides about it for a whole port.
fn proxy_protocol(model: &Model, port: &StreamPort) -> Option<String> {
    let expects_header = |pool: &str| {
        let backends = model.pools.iter().filter(|other| other.name == pool).flat_map(|pool| &pool.backends);
        backends.into_iter().any(|backend| !backend.proxy_protocol.is_empty())
    };
    if port.names.iter().any(|name| expects_header(&name.pool))
        || (!port.names.is_empty() && expects_header(&port.pool))
    {
        return Some(format!(
            "no application on TCP port {} gets a PROXY protocol header: nginx cannot send it only to some of them; give \
             the application a port of its own",
            port.listen
        ));
    }
    (port.proxy_protocol == "v2").then(|| {
        format!(
            "application {} on TCP port {} expects version 2 of the PROXY protocol, and nginx sends version 1: set \
             proxy-protocol to \"v1\" if the application can read it",
            port.app, port.listen
        )
    })
}
