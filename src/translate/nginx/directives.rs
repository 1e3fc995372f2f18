//! The nginx directives that are known to be harmless, which means that they never block a request. The translation
//! treats any other directive as access control. So add a directive here only if no argument can make it refuse a
//! request, or hide a path of the application. Add it to `UNNEEDED` only if no argument can make it change a response.
//!
//! Directives that count as access control include `types`, `default_type` and `index` with another file than the
//! default, `allow` behind a proxy without `real_ip_recursive on`, and an `include` that cannot be read.

use super::parse::Directive;
use crate::notes::{ERROR_PAGES, Notes, UNKNOWN};
use crate::plan::Plan;

pub(super) const BY_ITSELF: &str = "scrimp does this by itself";
pub(super) const NO_CHANGES: &str = "scrimp changes only fixed headers of responses: let the application do this";

/// Harmless directives that other files of this module translate. `allow` is harmless because it refuses no client by
/// itself, and `satisfy` because it only combines other checks.
const TRANSLATED: &str = "access_log add_header allow auth_basic_user_file brotli client_body_timeout client_header_timeout \
    client_max_body_size expires grpc_hide_header grpc_set_header proxy_set_header proxy_ssl_verify grpc_ssl_verify \
    limit_req proxy_hide_header \
    grpc_connect_timeout grpc_read_timeout grpc_send_timeout gzip keepalive_timeout \
    large_client_header_buffers listen location proxy_connect_timeout proxy_protocol proxy_read_timeout \
    proxy_redirect proxy_request_buffering proxy_responses proxy_send_timeout proxy_ssl proxy_timeout real_ip_header \
    satisfy send_timeout alias root index types default_type autoindex real_ip_recursive server server_name set_real_ip_from ssl ssl_certificate ssl_certificate_key ssl_preread \
    zstd";

/// Further nginx directives that never block a request, and for which the report has no specific message. A
/// name that ends with `_` stands for all that begin with it.
const OTHERS: &str = "add_header_inherit aio_write brotli_ charset_map fastcgi_ geoip_ \
    geoip2 grpc_buffer_size grpc_next_upstream grpc_socket_keepalive grpc_ssl_ gzip_ http2_ http3 http3_ \
    ignore_invalid_headers limit_conn_ limit_req_ open_log_file_cache proxy_bind proxy_cache_ \
    proxy_download_rate proxy_half_close proxy_ignore_client_abort proxy_requests proxy_ssl_ proxy_upload_rate quic_ \
    read_ahead scgi_ send_lowat sendfile_max_chunk slice source_charset ssl_handshake_timeout ssl_password_file \
    ssl_stapling_ sub_filter_ timer_resolution underscores_in_headers uwsgi_ worker_ zstd_";

/// Directives that refuse no request, but set limits or headers. If one cannot be translated, the translation's summary
/// lists the site as less protected than before.
const SAFEGUARDS: &str = "limit_conn limit_rate more_clear_headers more_set_headers proxy_cookie_ proxy_download_rate \
    proxy_limit_rate proxy_ssl_crl proxy_upload_rate";

/// Access control directives whose argument `off` disables them for a block.
const SWITCHES: &str = "disable_symlinks auth_basic auth_digest auth_jwt auth_ldap auth_pam auth_request modsecurity ssl_reject_handshake \
    ssl_verify_client";

/// Directives that scrimp does not need, grouped by reason.
const UNNEEDED: &[(&str, &str)] = &[
    (
        BY_ITSELF,
        "worker_processes worker_rlimit_nofile worker_connections worker_cpu_affinity worker_priority \
         worker_shutdown_timeout multi_accept accept_mutex use pcre_jit thread_pool sendfile tcp_nopush tcp_nodelay aio \
         directio http2 http2_max_concurrent_streams keepalive keepalive_requests keepalive_time keepalive_disable \
         reset_timedout_connection lingering_close lingering_time lingering_timeout proxy_http_version proxy_buffering \
         proxy_buffer_size proxy_buffers proxy_busy_buffers_size proxy_max_temp_file_size proxy_temp_file_write_size \
         proxy_temp_path proxy_socket_keepalive proxy_next_upstream proxy_next_upstream_timeout proxy_next_upstream_tries \
         client_body_buffer_size client_header_buffer_size client_body_temp_path client_body_in_file_only \
         client_body_in_single_buffer types_hash_max_size types_hash_bucket_size server_names_hash_bucket_size \
         server_names_hash_max_size variables_hash_max_size variables_hash_bucket_size proxy_headers_hash_max_size \
         proxy_headers_hash_bucket_size map_hash_bucket_size map_hash_max_size http2_recv_buffer_size preread_buffer_size \
         preread_timeout request_pool_size connection_pool_size output_buffers postpone_output http2_chunk_size zone \
         open_file_cache open_file_cache_valid open_file_cache_min_uses open_file_cache_errors",
    ),
    (
        "scrimp's own program, user and log have their settings in its systemd unit",
        "user pid daemon master_process error_log load_module env lock_file working_directory debug_connection \
         worker_aio_requests log_not_found log_subrequest ssl_engine",
    ),
    (
        "scrimp uses TLS 1.2 and 1.3 with the ciphers that Mozilla recommends",
        "ssl_protocols ssl_ciphers ssl_prefer_server_ciphers ssl_session_cache ssl_session_timeout ssl_session_tickets \
         ssl_session_ticket_key ssl_dhparam ssl_ecdh_curve ssl_buffer_size ssl_conf_command ssl_stapling \
         ssl_stapling_verify ssl_trusted_certificate ssl_early_data proxy_ssl_protocols proxy_ssl_ciphers \
         proxy_ssl_session_reuse proxy_ssl_server_name",
    ),
    (
        "scrimp chooses itself which responses it compresses, and how",
        "gzip_types gzip_comp_level gzip_vary gzip_proxied gzip_min_length gzip_buffers gzip_http_version gzip_disable \
         gzip_static gunzip",
    ),
    (
        "scrimp writes its own responses in one way, see sites.md",
        "charset_types etag if_modified_since max_ranges server_tokens absolute_redirect port_in_redirect \
         recursive_error_pages override_charset msie_padding msie_refresh chunked_transfer_encoding",
    ),
    (
        "a definition; the lines that use it are listed",
        "map geo log_format limit_req_zone limit_conn_zone limit_req_status limit_conn_status limit_req_log_level \
         limit_conn_log_level split_clients proxy_cache_path set resolver resolver_timeout upstream fastcgi_param \
         fastcgi_index fastcgi_split_path_info fastcgi_cache_path proxy_cache_key proxy_cache_valid proxy_cache_lock \
         proxy_cache_use_stale proxy_cache_bypass proxy_no_cache proxy_cache_methods proxy_cache_revalidate \
         proxy_cache_background_update proxy_cache_min_uses proxy_cache_lock_timeout ssl_client_certificate \
         ssl_verify_depth ssl_crl auth_request_set rewrite_log uninitialized_variable_warn",
    ),
];

/// Unsupported directives, grouped by the message that says what to do instead.
const LISTED: &[(&str, &str)] = &[
    (
        "the application gets all requests. The key `cache` has other rules: see guides/cache.md",
        "proxy_cache fastcgi_cache proxy_store",
    ),
    (
        "scrimp does not limit the connections of each client: `rate` limits its requests, and `connections` in the [[app]] \
         the open requests of each backend",
        "limit_conn",
    ),
    (
        NO_CHANGES,
        "sub_filter sub_filter_once sub_filter_types proxy_pass_header proxy_cookie_path proxy_cookie_domain \
         proxy_cookie_flags proxy_ignore_headers more_set_headers more_clear_headers add_trailer add_before_body \
         add_after_body ssi userid proxy_force_ranges charset server_name_in_redirect",
    ),
    (ERROR_PAGES, "error_page proxy_intercept_errors"),
    ("scrimp passes each request on once, and unchanged: let the application do this", "mirror mirror_request_body"),
    ("scrimp does not proxy this: leave it to nginx", "mail rtmp"),
    (
        "point the monitoring that read this page at /metrics on scrimp's admin address, see monitoring.md",
        "stub_status",
    ),
    (
        "set `connection-bandwidth` in the [[app]]: it limits the bytes per second of each connection",
        "limit_rate limit_rate_after proxy_limit_rate",
    ),
];

/// Whether `name` is in `list`, which is separated by spaces. An entry that ends with `_` matches as a prefix.
fn has(list: &str, name: &str) -> bool {
    list.split_whitespace().any(|known| known == name || (known.ends_with('_') && name.starts_with(known)))
}

/// Returns the message of the group in `table` that has the directive `name`.
fn find(table: &[(&'static str, &str)], name: &str) -> Option<&'static str> {
    table.iter().find(|(_, names)| has(names, name)).map(|(text, _)| *text)
}

/// Whether a directive only repeats a default of nginx that matches scrimp's behavior.
fn is_default(directive: &Directive) -> bool {
    const ON: [&str; 4] =
        ["ignore_invalid_headers", "merge_slashes", "proxy_pass_request_body", "proxy_pass_request_headers"];
    directive.args == ["on"] && ON.contains(&directive.name.as_str())
}

/// Whether a directive disables access control that its block inherits, as `auth_basic off` does.
pub(super) fn is_switched_off(directive: &Directive) -> bool {
    directive.args == ["off"] && has(SWITCHES, &directive.name)
}

/// Whether a directive is known to refuse no request.
pub(super) fn is_harmless(directive: &Directive) -> bool {
    let name = directive.name.as_str();
    let is_in_table = find(UNNEEDED, name).or_else(|| find(LISTED, name)).is_some();
    let is_known = is_in_table || has(TRANSLATED, name) || has(OTHERS, name);

    // `set` is usually harmless, but assigning `$args` changes the request, and assigning `$limit_rate` limits the
    // bandwidth.
    let has_effect = name == "set" && ["$args", "$limit_rate"].contains(&directive.arg(0));
    (is_known && !has_effect) || is_switched_off(directive) || is_default(directive)
}

/// Reports a directive that is not translated: as unneeded, unsupported or unknown.
pub(super) fn report_untranslated(directive: &Directive, plan: &mut Plan) {
    let name = directive.name.as_str();
    let message = match (find(UNNEEDED, name), find(LISTED, name), name) {
        (Some(reason), ..) => return plan.notes.skip(name, reason),
        _ if is_default(directive) => return plan.notes.skip(&directive.text(), BY_ITSELF),
        _ if directive.args == ["off"] && is_harmless(directive) && name != "ignore_invalid_headers" => {
            return plan.notes.skip(&directive.text(), "scrimp does not do this either");
        }
        (_, Some(fix), _) => fix,
        // Do not report access control directives and unreadable includes here. They are reported elsewhere, for the
        // requests that they affect.
        (.., "allow" | "deny" | "include") => return,
        _ if has(SWITCHES, name) => return,
        _ => UNKNOWN,
    };

    let report = if has(SAFEGUARDS, name) { Notes::weaken } else { Notes::list };
    report(&mut plan.notes, &directive.position, &directive.text(), message);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_directive_is_in_one_table() {
        let mut names: Vec<&str> =
            [UNNEEDED, LISTED].concat().iter().flat_map(|(_, names)| names.split_whitespace()).collect();
        names.extend([TRANSLATED, OTHERS, SWITCHES].iter().flat_map(|list| list.split_whitespace()));
        names.sort_unstable();

        let twice: Vec<_> = names.windows(2).filter(|pair| pair[0] == pair[1]).collect();
        assert!(twice.is_empty(), "{twice:?}");
    }
}
