//! `GET /metrics`: the metrics of the node, for Prometheus.
//!
//! Each part of the node has its own counters. A scrape reads them into [`Family`]s, which `prometheus-client` formats.
//! Label cardinality is bounded: values come from fixed lists, from the configured seed stores, keys, certificates and
//! lists, and from the first thousand backends and applications ([`super::request_totals`]).

mod failover;

use std::collections::BTreeMap;
use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::{encode_eof, encode_registry};
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use scrimp_model::app::AppState;
use scrimp_model::member::{MemberState, Reach, Role};
use scrimp_model::name::AppName;
use scrimp_model::share::{KeyOwner, keep_fairly};
use scrimp_model::tunnel::is_internal;
use scrimp_pools::backend::{BOUNDS_MICROS, ResponseCounts};
use scrimp_pools::pool::Pools;
use scrimp_report::{
    CacheResult, CertificateReport, CertificateState, Counter, GenerateCounters, GossipCounters, ProxyCounters,
    RuleStep, SeedCounters, log,
};
use scrimp_sys::watch::Watched;
use scrimp_sys::{heartbeat, procfs};

use super::request_totals::RequestTotals;
use super::view::{AppsView, BackendView, KeyView};
use super::{Lifecycle, Sources, show};

/// Maximum number of seed stores that get their own label value in the metrics.
const STORES_MAX: usize = 32;

/// Maximum number of certificates that get their own label value in the metrics.
const CERTIFICATES_MAX: usize = 100;

/// Maximum number of backends that get their own label values in the metrics.
const BACKENDS_MAX: usize = 1000;

/// Maximum number of service discovery sources (lists of backends) that get their own label value in the metrics.
const LISTS_MAX: usize = 100;

/// The text format of the metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// The classic format of Prometheus, which every scraper can read.
    Classic,
    /// The OpenMetrics format, for scrapers that request it.
    OpenMetrics,
}

impl Format {
    /// Returns the format for an `Accept` header.
    pub(super) fn accepted(accept: &str) -> Self {
        if accept.contains("application/openmetrics-text") { Self::OpenMetrics } else { Self::Classic }
    }

    pub(super) fn content_type(self) -> &'static str {
        match self {
            Self::Classic => "text/plain; version=0.0.4; charset=utf-8",
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }
}

/// Formats all metrics.
pub(super) fn encode(sources: &Sources, totals: &mut RequestTotals, format: Format) -> Result<String, fmt::Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Exposition { families: families(sources, totals), format }));

    let mut text = String::with_capacity(16 * 1024);
    encode_registry(&mut text, &registry)?;
    if format == Format::OpenMetrics {
        encode_eof(&mut text)?;
    }
    Ok(text)
}

type Labels = Vec<(&'static str, String)>;

/// A metric with its samples.
#[derive(Debug)]
struct Family {
    /// The name, without the suffix `_total` of counters.
    name: &'static str,
    help: &'static str,
    samples: Samples,
}

#[derive(Debug)]
enum Samples {
    Counters(Vec<(Labels, u64)>),
    Gauges(Vec<(Labels, f64)>),
    /// Histograms of the time until a response began.
    Times(Vec<(Labels, ResponseCounts)>),
}

/// Encodes response times as a histogram.
struct Times(ResponseCounts);

impl EncodeMetric for Times {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let bounds = BOUNDS_MICROS.iter().map(|bound| *bound as f64 / 1e6).chain([f64::INFINITY]);
        let counts = self.0.by_time();
        let buckets: Vec<(f64, u64)> = bounds.zip(counts).collect();
        encoder.encode_histogram::<NoLabelSet>(self.0.total_time().as_secs_f64(), counts.iter().sum(), &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

#[derive(Debug)]
struct Exposition {
    families: Vec<Family>,
    format: Format,
}

impl Collector for Exposition {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for family in &self.families {
            match &family.samples {
                Samples::Gauges(samples) => {
                    let samples = samples.iter().map(|(labels, value)| (labels, ConstGauge::new(*value)));
                    write(&mut encoder, family.name, family.help, MetricType::Gauge, samples)?;
                }
                Samples::Times(samples) => {
                    let samples = samples.iter().map(|(labels, counts)| (labels, Times(*counts)));
                    write(&mut encoder, family.name, family.help, MetricType::Histogram, samples)?;
                }
                Samples::Counters(samples) if self.format == Format::OpenMetrics => {
                    let samples = samples.iter().map(|(labels, value)| (labels, ConstCounter::new(*value)));
                    write(&mut encoder, family.name, family.help, MetricType::Counter, samples)?;
                }
                // In the classic format the family's name must end with `_total` too, but the library adds that suffix
                // only to the samples of a counter. So add it to the name here, and encode the samples as gauges, so
                // that the library does not add it a second time.
                Samples::Counters(samples) => {
                    let samples = samples.iter().map(|(labels, value)| (labels, ConstGauge::new(*value)));
                    let name = format!("{}_total", family.name);
                    write(&mut encoder, &name, family.help, MetricType::Counter, samples)?;
                }
            }
        }
        Ok(())
    }
}

fn write<'a, M: EncodeMetric>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    kind: MetricType,
    samples: impl Iterator<Item = (&'a Labels, M)>,
) -> fmt::Result {
    let mut metric = encoder.encode_descriptor(name, help, None, kind)?;
    for (labels, value) in samples {
        if labels.is_empty() {
            return value.encode(metric);
        }
        value.encode(metric.encode_family(labels)?)?;
    }
    Ok(())
}

fn counter_family(name: &'static str, help: &'static str, samples: Vec<(Labels, u64)>) -> Family {
    Family { name, help, samples: Samples::Counters(samples) }
}

fn counter(name: &'static str, help: &'static str, counter: &Counter) -> Family {
    counter_family(name, help, vec![(Labels::new(), counter.get())])
}

fn counters<const N: usize>(
    name: &'static str,
    help: &'static str,
    label: &'static str,
    values: [(&str, &Counter); N],
) -> Family {
    let sample = |(value, counter): (&str, &Counter)| (vec![(label, value.to_owned())], counter.get());
    counter_family(name, help, values.into_iter().map(sample).collect())
}

fn gauge(name: &'static str, help: &'static str, value: f64) -> Family {
    Family { name, help, samples: Samples::Gauges(vec![(Labels::new(), value)]) }
}

fn gauges(name: &'static str, help: &'static str, samples: impl IntoIterator<Item = (Labels, f64)>) -> Family {
    Family { name, help, samples: Samples::Gauges(samples.into_iter().collect()) }
}

/// Converts a condition to the value of a gauge: 1 or 0.
fn flag(is_set: bool) -> f64 {
    f64::from(u8::from(is_set))
}

/// Converts a count to a floating-point number. Counts are far below 2^53, so this does not round.
fn count(number: usize) -> f64 {
    number as f64
}

/// Returns the seconds since 1970.
fn seconds(moment: SystemTime) -> f64 {
    moment.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

fn families(sources: &Sources, totals: &mut RequestTotals) -> Vec<Family> {
    let mut all = node(sources);
    all.extend(process());
    all.push(members(sources));
    all.push(keys(sources));
    all.push(reach(sources));
    all.extend(gossip(&sources.gossip_counters));
    all.extend(seeds(sources, &sources.seed_counters));

    if let Some(current) = &sources.pools {
        all.extend(pools(sources, &current.get()));
        all.extend(traffic(totals, sources.proxy_counters.as_deref()));
    }
    all.extend(listeners(sources));
    all.extend(sources.proxy_counters.iter().flat_map(|counters| proxy(counters)));
    all.extend(sources.generate_counters.iter().flat_map(|counters| generate(sources, counters)));

    all.extend(certificates(sources));
    all.extend(own_certificates(sources).into_iter().flatten());
    all.extend(failover::families(sources).into_iter().flatten());
    all.extend(lists(sources));
    all.extend(local_apps(sources));
    all.push(config(sources));
    all.push(problems(sources));
    all
}

fn node(sources: &Sources) -> Vec<Family> {
    let build =
        vec![("version", env!("CARGO_PKG_VERSION").to_owned()), ("role", sources.node.role.as_str().to_owned())];
    let is_ready = sources.lifecycle.get() == Lifecycle::Ready;

    vec![
        gauges("scrimp_build_info", "Always 1; the labels tell what runs", [(build, 1.0)]),
        gauge("scrimp_start_time_seconds", "When the node was started", seconds(sources.node.started)),
        gauge("scrimp_ready", "1 if the node is ready, 0 while it is starting or draining", flag(is_ready)),
        gauge("scrimp_alone", "1 if no other member is known to be there", flag(sources.join.get().alone)),
    ]
}

fn process() -> Vec<Family> {
    let resident = procfs::Process::current().and_then(|process| process.resident_bytes()).map(|bytes| {
        gauge("scrimp_process_resident_memory_bytes", "Memory of the process that is in RAM", bytes as f64)
    });
    let fds =
        procfs::open_descriptors().map(|fds| gauge("scrimp_process_open_fds", "Open file descriptors", count(fds)));
    let tasks = gauge("scrimp_process_tasks", "Async tasks, such as connections", count(heartbeat::task_count()));
    let lost = counter_family(
        "scrimp_log_lines_lost",
        "Lines of the log that could not be written",
        vec![(Labels::new(), log::lost_lines())],
    );

    resident.into_iter().chain(fds).chain([tasks, lost]).collect()
}

fn members(sources: &Sources) -> Family {
    let roles = [Some(Role::Balancer), Some(Role::Backend), None];
    let states = [MemberState::Alive, MemberState::Suspect, MemberState::Down, MemberState::Left];
    let roster = sources.roster.get();

    let samples = roles.into_iter().flat_map(|role| states.map(|state| (role, state))).map(|(role, state)| {
        let labels =
            vec![("role", role.map_or("unknown", Role::as_str).to_owned()), ("state", state.as_str().to_owned())];
        let found = roster.members.iter().filter(|member| member.role == role && member.state == state);
        (labels, count(found.count()))
    });

    gauges("scrimp_cluster_members", "Members of the cluster as this node sees them, itself included", samples)
}

fn keys(sources: &Sources) -> Family {
    let keys = show::keys(sources);
    let sample = |key: KeyView| (vec![("key", key.id)], count(key.used_by.len()));
    gauges(
        "scrimp_cluster_key_users",
        "Other members that encrypt with a cluster key of this node",
        keys.into_iter().map(sample),
    )
}

fn reach(sources: &Sources) -> Family {
    let roster = sources.roster.get();
    let samples = [Reach::Unknown, Reach::Responds, Reach::Silent].map(|reach| {
        let others = roster.members.iter().filter(|member| member.state != MemberState::Left && member.id != roster.me);
        let found = others.filter(|member| member.reach == reach);
        (vec![("reach", reach.as_str().to_owned())], count(found.count()))
    });

    gauges("scrimp_cluster_reach", "Other members that have not left, by what this node's own probes say", samples)
}

fn gossip(of: &GossipCounters) -> Vec<Family> {
    let datagrams = [("received", &of.datagrams_received), ("sent", &of.datagrams_sent)];
    let dropped = [
        ("malformed", &of.dropped_malformed),
        ("unknown-key", &of.dropped_unknown_key),
        ("unauthenticated", &of.dropped_unauthenticated),
        ("replayed", &of.dropped_replayed),
        ("invalid", &of.dropped_invalid),
        ("misaddressed", &of.dropped_misaddressed),
        ("excess", &of.dropped_excess),
    ];

    vec![
        counters("scrimp_gossip_datagrams", "Gossip datagrams", "direction", datagrams),
        counter("scrimp_gossip_sent_bytes", "Bytes of gossip datagrams sent, without headers", &of.bytes_sent),
        counters("scrimp_gossip_dropped", "Gossip datagrams dropped", "reason", dropped),
        counter("scrimp_gossip_renewals", "Times that this node rejoined the gossip with a new identity", &of.renewals),
        counter(
            "scrimp_gossip_connections_refused",
            "TCP connections closed without a response",
            &of.connections_refused,
        ),
        counter("scrimp_gossip_offers_pulled", "Offers received over TCP", &of.offers_pulled),
        counter("scrimp_gossip_offer_pull_failures", "Offers that could not be sent over TCP", &of.offer_pulls_failed),
    ]
}

fn seeds(sources: &Sources, of: &SeedCounters) -> Vec<Family> {
    let report = sources.seeds.get();
    let stores = || {
        let stores = report.stores.iter().take(STORES_MAX);
        stores.map(|store| (vec![("store", store.url.clone())], store))
    };
    let last = stores().filter_map(|(labels, store)| Some((labels, seconds(store.last_ok?.get()))));

    vec![
        counter("scrimp_seed_reads", "Successful reads of seed stores", &of.reads),
        counter("scrimp_seed_read_failures", "Reads of a seed store that failed", &of.read_failures),
        counter("scrimp_seed_writes", "Objects written to a seed store", &of.writes),
        counter("scrimp_seed_write_failures", "Writes to a seed store that failed", &of.write_failures),
        counter("scrimp_seed_invalid_objects", "Invalid objects in seed stores", &of.invalid_objects),
        gauges(
            "scrimp_seed_store_up",
            "1 if the last request to the store succeeded",
            stores().map(|(labels, store)| (labels, flag(store.ok))),
        ),
        gauges(
            "scrimp_seed_store_seeds",
            "Seeds that the store held in its last response",
            stores().map(|(labels, store)| (labels, count(store.seeds))),
        ),
        gauges("scrimp_seed_store_last_success_timestamp_seconds", "When the store last responded", last),
    ]
}

/// Returns the metrics of service discovery. They are omitted on a node that has no service discovery configured.
fn lists(sources: &Sources) -> Vec<Family> {
    let lists = sources.lists.as_ref().map_or_default(|lists| lists.get().to_vec());
    if lists.is_empty() {
        return Vec::new();
    }

    let lists = || {
        let lists = lists.iter().take(LISTS_MAX);
        lists.map(|list| (vec![("app", list.subject().to_owned()), ("source", list.source.clone())], list))
    };
    let read = lists().filter_map(|(labels, list)| Some((labels, seconds(list.read_at?.get()))));

    vec![
        gauges(
            "scrimp_list_ok",
            "1 if the list of backends was read the last time, and is neither empty nor wrong",
            lists().map(|(labels, list)| (labels, flag(list.problem.is_none() && list.read_at.is_some()))),
        ),
        gauges(
            "scrimp_list_backends",
            "Backends in the last good list",
            lists().map(|(labels, list)| (labels, count(list.backends))),
        ),
        gauges("scrimp_list_read_timestamp_seconds", "When the last good list was read", read),
    ]
}

fn pools(sources: &Sources, pools: &Pools) -> Vec<Family> {
    let empty = pools.routes.iter().filter(|route| route.pool.backends.is_empty()).count();
    let last_resort = pools.routes.iter().filter(|route| route.pool.is_last_resort).count();
    let apps = show::apps(sources);

    let mut all = vec![
        gauges("scrimp_backends", "Applications of backends, by state", backends(&apps)),
        gauge("scrimp_routes", "Routes served", count(pools.routes.len())),
        gauge("scrimp_empty_routes", "Routes without a ready backend", count(empty)),
        gauge("scrimp_last_resort_routes", "Routes whose backends are all suspected or down", count(last_resort)),
        gauge("scrimp_refused_offers", "Offers that are not served in full", count(pools.refused.len())),
    ];

    all.extend(backend_errors(&apps));
    all.extend(internal(sources, pools));
    all
}

/// Returns the metrics of internal applications and of the nodes that use them. They are omitted on a balancer that has
/// neither.
fn internal(sources: &Sources, pools: &Pools) -> Vec<Family> {
    let uses = sources.uses.as_ref().map_or_default(Watched::get);
    if pools.internal.is_empty() && uses.is_empty() {
        return Vec::new();
    }

    let open = |app: &AppName| {
        pools
            .open_counts()
            .filter(|((name, at), _)| name == app && is_internal(*at))
            .map(|(_, count)| count)
            .sum::<u32>()
    };
    let open = pools.internal.keys().take(BACKENDS_MAX).map(|app| (vec![("app", app.to_string())], open(app).into()));
    let usable = uses.iter().take(BACKENDS_MAX).map(|report| {
        let labels = vec![("app", report.app.to_string()), ("node", report.node.to_string())];
        (labels, flag(report.problem().is_none()))
    });

    vec![
        gauges("scrimp_internal_connections", "Open connections to an internal application", open),
        gauges(
            "scrimp_internal_use_ok",
            "1 if the node can use the internal application through this balancer",
            usable,
        ),
    ]
}

/// Returns the error metrics of each backend whose HTTP responses this balancer sees.
fn backend_errors(apps: &AppsView) -> [Family; 2] {
    let backends = apps.apps.iter().flat_map(|app| app.backends.iter().map(move |backend| (app, backend)));

    // Deduplicate by labels, because a backend with several routes appears in several entries of `apps`.
    let mut counted: BTreeMap<Labels, &BackendView> = BTreeMap::new();
    for (app, backend) in backends.filter(|(_, backend)| backend.recent_errors.is_some()) {
        let labels = [("app", &app.name), ("node", &backend.node), ("address", &backend.address)];
        counted.insert(labels.map(|(name, value)| (name, value.clone())).into(), backend);
    }

    let mut counted = Vec::from_iter(counted);
    keep_fairly(&mut counted, BACKENDS_MAX, |(_, backend)| KeyOwner::named(&backend.node).into());

    let errors = counted.iter().map(|(labels, backend)| (labels.clone(), backend.errors)).collect();
    let ejected = counted.iter().map(|(labels, backend)| (labels.clone(), flag(backend.is_ejected)));
    [
        counter_family(
            "scrimp_backend_errors",
            "Requests that got a 5xx from a backend, or failed there with 502 or 504",
            errors,
        ),
        gauges("scrimp_backend_ejected", "1 while a backend is ejected because of its errors", ejected),
    ]
}

fn backends(apps: &AppsView) -> Vec<(Labels, f64)> {
    let mut states: BTreeMap<&str, usize> =
        ["ready", "starting", "draining", "suspected", "ejected", "down"].map(|state| (state, 0)).into();
    for backend in apps.apps.iter().flat_map(|app| &app.backends) {
        // Count an unhealthy backend as `starting`, because the alerts of users find it by that label.
        let state = if backend.state == crate::unhealthy::UNHEALTHY { "starting" } else { &backend.state };
        *states.entry(state).or_default() += 1;
    }

    states.into_iter().map(|(state, found)| (vec![("state", state.to_owned())], count(found))).collect()
}

fn traffic(totals: &mut RequestTotals, counters: Option<&ProxyCounters>) -> Vec<Family> {
    let by_label = totals.totals();
    let labels = |app: &String| vec![("app", app.clone())];
    let requests = by_label.iter().map(|(app, total)| (labels(app), total.requests)).collect();
    let failures = by_label.iter().map(|(app, total)| (labels(app), total.failures)).collect();
    let active = by_label.iter().map(|(app, total)| (labels(app), total.active as f64));

    // A request that no backend could serve got a 5xx from the balancer, so it counts in that class.
    let unanswered = counters.map_or_default(|counters| counters.unanswered.get());
    let mut responses: BTreeMap<&str, [u64; 5]> =
        by_label.iter().map(|(app, total)| (app.as_str(), total.responses.by_class())).collect();
    for (app, count) in &unanswered {
        let [.., server_errors] = responses.entry(totals.label(app)).or_default();
        *server_errors += count;
    }

    // Omit applications without HTTP responses, such as TCP and UDP applications.
    responses.retain(|_, classes| *classes != [0; 5]);
    let times = by_label.iter().filter(|(app, _)| responses.contains_key(app.as_str()));
    let times = times.map(|(app, total)| (labels(app), total.responses)).collect();
    let classes = responses.iter().flat_map(|(app, classes)| {
        let labels = |class: &str| vec![("app", (*app).to_owned()), ("class", class.to_owned())];
        ["1xx", "2xx", "3xx", "4xx", "5xx"].map(labels).into_iter().zip(*classes)
    });

    vec![
        counter_family("scrimp_app_requests", "Requests and connections begun to backends", requests),
        counter_family("scrimp_app_failures", "Requests and connections that failed on the backend's side", failures),
        counter_family(
            "scrimp_app_responses",
            "HTTP responses for an application, including those of the balancer when no backend could respond",
            classes.collect(),
        ),
        Family {
            name: "scrimp_app_request_duration_seconds",
            help: "Time from a complete request to the head of the response, with queue, connecting and retries",
            samples: Samples::Times(times),
        },
        counter_family(
            "scrimp_app_cache_requests",
            "Requests for paths with the key cache",
            cache_requests(totals, counters),
        ),
        gauges("scrimp_app_requests_open", "Requests and connections open to backends now", active),
    ]
}

/// Returns the number of cacheable requests by application label and cache result.
fn cache_requests(totals: &RequestTotals, counters: Option<&ProxyCounters>) -> Vec<(Labels, u64)> {
    let mut samples = BTreeMap::new();
    for (counts, result) in counters.iter().flat_map(|counters| &counters.cache).zip(CacheResult::ALL) {
        for (app, count) in &counts.get() {
            let labels = vec![("app", totals.label(app).to_owned()), ("result", result.as_str().to_owned())];
            *samples.entry(labels).or_default() += count;
        }
    }
    samples.into_iter().collect()
}

fn listeners(sources: &Sources) -> Option<Family> {
    let ports = sources.listeners.as_ref()?.get();
    let failed = ports.iter().filter(|port| port.error.is_some()).count();
    let sample = |state: &str, found| (vec![("state", state.to_owned())], count(found));
    let samples = [sample("open", ports.len() - failed), sample("failed", failed)];
    Some(gauges("scrimp_listen_ports", "Listen ports; failed if not open at every address", samples))
}

fn proxy(of: &ProxyCounters) -> impl Iterator<Item = Family> {
    [client_connections(of), http(of), proxy_failures(of), tcp_and_udp(of)].into_iter().flatten()
}

fn client_connections(of: &ProxyCounters) -> Vec<Family> {
    let open = of.connections.get().saturating_sub(of.connections_closed.get());
    let shed = [
        ("connection-refused", &of.connections_refused),
        ("connection-ended", &of.connections_ended),
        ("memory", &of.memory_evictions),
        ("request-refused", &of.requests_refused),
    ];

    vec![
        counter("scrimp_connections", "Client connections accepted", &of.connections),
        gauge("scrimp_connections_open", "Client connections open now", open as f64),
        gauge("scrimp_client_memory_bytes", "Memory that clients hold now", of.memory_used.get() as f64),
        gauge("scrimp_client_memory_limit_bytes", "The memory budget for clients", of.memory_limit.get() as f64),
        counter("scrimp_accept_failures", "Accepts that failed", &of.accept_failures),
        counters("scrimp_shed", "Connections and flows that were evicted at a limit", "reason", shed),
        counter("scrimp_tls_handshakes", "TLS handshakes with clients finished", &of.tls_handshakes),
        counter("scrimp_tls_resumptions", "TLS handshakes that resumed an earlier session", &of.tls_resumed),
        counter("scrimp_tls_failures", "TLS handshakes with clients that failed", &of.tls_failures),
        counter(
            "scrimp_proxy_header_failures",
            "Connections of trusted proxies closed because the PROXY protocol header was missing",
            &of.proxy_header_failures,
        ),
        counter(
            "scrimp_empty_pool_connections",
            "Client connections closed because no backend was available",
            &of.empty_pool,
        ),
        counter(
            "scrimp_forbidden",
            "Requests, connections and datagrams refused by the setting clients",
            &of.forbidden,
        ),
    ]
}

fn http(of: &ProxyCounters) -> Vec<Family> {
    let [_, one, two, three, four, five] = &of.responses;
    let responses = [("1xx", one), ("2xx", two), ("3xx", three), ("4xx", four), ("5xx", five)];
    let errors = [
        ("no-route", &of.no_route),
        ("no-backend", &of.no_backend),
        ("bad-gateway", &of.bad_gateway),
        ("gateway-timeout", &of.gateway_timeout),
        ("loop", &of.loops),
    ];
    let rule_responses = RuleStep::ALL.map(|step| (step.key(), &of.rule_responses[step as usize]));

    vec![
        counter("scrimp_http_requests", "HTTP requests taken", &of.requests),
        counters("scrimp_http_responses", "HTTP responses of backends and of the balancer", "class", responses),
        counters("scrimp_http_errors", "HTTP responses that the balancer made itself", "reason", errors),
        counters(
            "scrimp_http_rule_responses",
            "HTTP requests that a setting of their application refused or redirected",
            "step",
            rule_responses,
        ),
    ]
}

fn proxy_failures(of: &ProxyCounters) -> Vec<Family> {
    vec![
        counter("scrimp_retries", "Attempts made again on another backend", &of.retries),
        counter("scrimp_connect_failures", "Connects to backends that failed", &of.connect_failures),
        counter("scrimp_killed_connections", "Connections closed because their backend was gone", &of.killed),
        counter("scrimp_broken_connections", "Connections and responses that a backend broke off", &of.broken),
        counter("scrimp_panics", "Connections and requests aborted by a bug in scrimp", &of.panics),
        counter(
            "scrimp_request_log_lines_lost",
            "Lines of the request log that could not be written",
            &of.request_log_lost,
        ),
    ]
}

fn tcp_and_udp(of: &ProxyCounters) -> Vec<Family> {
    let bytes = [("in", &of.bytes_in), ("out", &of.bytes_out)];
    let flows = of.udp_flows.get().saturating_sub(of.udp_flows_closed.get());
    let datagrams = [("in", &of.udp_in), ("out", &of.udp_out)];
    let dropped = [
        ("full", &of.udp_full),
        ("no-backend", &of.udp_no_backend),
        ("unsent", &of.udp_unsent),
        ("unanswerable", &of.udp_unanswerable),
    ];

    vec![
        counters("scrimp_tcp_bytes", "Bytes of TCP applications, as seen from the clients", "direction", bytes),
        counter("scrimp_udp_flows", "UDP flows begun", &of.udp_flows),
        gauge("scrimp_udp_flows_open", "UDP flows open now", flows as f64),
        counters("scrimp_udp_datagrams", "Datagrams passed on, as seen from the clients", "direction", datagrams),
        counters("scrimp_udp_dropped", "Datagrams dropped", "reason", dropped),
    ]
}

fn generate(sources: &Sources, of: &GenerateCounters) -> Vec<Family> {
    let mut all = vec![
        counter("scrimp_generate_renders", "Renders", &of.renders),
        counter("scrimp_generate_writes", "Files written", &of.writes),
        counter("scrimp_generate_reloads", "Reloads that succeeded", &of.reloads),
        counter("scrimp_generate_failures", "Renders, checks, writes and reloads that failed", &of.failures),
    ];

    if let Some(report) = &sources.generate {
        let report = report.get();
        all.push(gauge("scrimp_generate_up_to_date", "1 if the newest state is in use", flag(report.ok)));
        if let Some(last) = report.last_ok {
            let help = "When the file was last known to be correct and in use";
            all.push(gauge("scrimp_generate_last_success_timestamp_seconds", help, seconds(last.get())));
        }
    }
    all
}

fn problems(sources: &Sources) -> Family {
    let counts = super::problems::summary(sources, SystemTime::now()).counts;
    let samples = counts.into_iter().map(|(kind, number)| (vec![("kind", kind.to_owned())], count(number)));
    gauges("scrimp_problems", "Problems that `scrimp status` shows, by kind", samples)
}

fn config(sources: &Sources) -> Family {
    let is_refused = sources.files.get().refused_at.is_some();
    gauge(
        "scrimp_config_refused",
        "1 if the last reload was refused: a restart would fail, or skip a site",
        flag(is_refused),
    )
}

fn certificates(sources: &Sources) -> Option<Family> {
    let certificates = sources.certificates.as_ref()?.get();
    let sample = |one: &CertificateReport| Some((vec![("file", one.file.clone())], seconds(one.expires?.get())));

    // Deduplicate by file: two sections of the configuration can use the same file, and Prometheus rejects samples with
    // equal labels.
    let samples: BTreeMap<_, _> = certificates.iter().take(CERTIFICATES_MAX).filter_map(sample).collect();
    Some(gauges("scrimp_certificate_expiry_timestamp_seconds", "When a certificate for clients expires", samples))
}

/// Returns the metrics of automatic HTTPS, or `None` if this node does not use it.
fn own_certificates(sources: &Sources) -> Option<Vec<Family>> {
    let reports = sources.https.as_ref()?.get();
    let own = sources.https_counters.as_ref()?;

    let state = |one: &CertificateReport| match one.state {
        CertificateState::NotRenewed { .. } if one.problem.is_some() => Some("overdue"),
        CertificateState::Issued { .. } | CertificateState::NotRenewed { .. } => Some("issued"),
        CertificateState::Overdue { .. } => Some("overdue"),
        CertificateState::Failed { .. } => Some("failed"),
        CertificateState::Waiting { .. } => Some("waiting"),
        CertificateState::File | CertificateState::LeftOut { .. } => None,
    };
    let states = ["issued", "overdue", "failed", "waiting"].map(|word| {
        let found = reports.iter().filter(|one| state(one) == Some(word)).count();
        (vec![("state", word.to_owned())], count(found))
    });
    let orders = [("issued", &own.issued), ("failed", &own.failed)];

    // Consider only certificates that will be renewed. The expiry of a name that is no longer offered does not matter.
    let next = reports.iter().filter(|one| one.state.renews().is_some()).filter_map(|one| one.expires).min();
    let next = next.map(|end| (Vec::new(), seconds(end.get())));

    Some(vec![
        gauges(
            "scrimp_certificates",
            "Names for which this balancer gets certificates automatically, by state",
            states,
        ),
        gauges(
            "scrimp_certificate_next_expiry_timestamp_seconds",
            "When the first automatic certificate expires",
            next,
        ),
        counters("scrimp_certificate_orders", "Orders at the CA, by result", "result", orders),
    ])
}

fn local_apps(sources: &Sources) -> Option<Family> {
    let apps = sources.local_apps.as_ref()?.get();
    let states = [AppState::Starting, AppState::Ready, AppState::Busy, AppState::Draining];
    let samples = states.map(|state| {
        let found = apps.iter().filter(|app| app.state.shown() == state).count();
        (vec![("state", state.as_str().to_owned())], count(found))
    });
    Some(gauges("scrimp_local_apps", "This node's own applications, by state", samples))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(format: Format) -> String {
        let dropped = Counter::default();
        dropped.add(3);
        let families = vec![
            counters("scrimp_x_dropped", "Dropped", "reason", [("bad\"\n\\", &dropped)]),
            gauge("scrimp_y", "Why", 0.5),
        ];

        let mut registry = Registry::default();
        registry.register_collector(Box::new(Exposition { families, format }));

        let mut text = String::new();
        encode_registry(&mut text, &registry).unwrap();
        text
    }

    #[test]
    fn the_classic_format_names_counters_in_full() {
        let expected = "# HELP scrimp_x_dropped_total Dropped\n# TYPE scrimp_x_dropped_total counter\n\
                        scrimp_x_dropped_total{reason=\"bad\\\"\\n\\\\\"} 3\n\
                        # HELP scrimp_y Why\n# TYPE scrimp_y gauge\nscrimp_y 0.5\n";
        assert_eq!(text(Format::Classic), expected);
    }

    #[test]
    fn openmetrics_names_the_family_without_total() {
        let text = text(Format::OpenMetrics);
        assert!(text.contains("# TYPE scrimp_x_dropped counter\nscrimp_x_dropped_total{"), "{text}");
    }

    #[test]
    fn openmetrics_is_for_those_who_ask() {
        assert_eq!(Format::accepted("*/*"), Format::Classic);
        assert_eq!(Format::accepted(""), Format::Classic);
        assert_eq!(Format::accepted("application/openmetrics-text;version=1.0.0;q=0.5,*/*"), Format::OpenMetrics);
    }

    #[test]
    fn this_process_has_memory() {
        assert!(procfs::Process::current().unwrap().resident_bytes().unwrap() > 100_000);
    }
}
