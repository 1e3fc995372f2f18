//! Each promise of `deploy/docs/security.md`, with the tests that attack it.

use std::fs;
use std::path::Path;

use support::repository;

pub(super) const PAGE: &str = include_str!("../../../../deploy/docs/security.md");

/// The first sentence after each "Cannot" without its links, and the names of tests in `tests` or `src`.
const PROMISES: &[(&str, &[&str])] = &[
    // An attacker on the network
    (
        "join, read or forge gossip, or read requests in the tunnel",
        &[
            "node_with_other_key_stays_outside_and_learns_why",
            "forged_and_replayed_datagrams_change_nothing",
            "gossip_and_tunnel_show_no_offer_and_no_request",
            "missing_tunnel_is_named_and_sends_no_clear_text",
        ],
    ),
    (
        "read a query to an internal application, or reach one through a balancer's ports",
        &["no_query_is_in_clear_text_and_no_port_is_open", "only_invited_machines_offer_and_use"],
    ),
    (
        "bypass `auth` or choose its identity headers, even while the login server is missing or broken",
        &[
            "login_server_decides_and_only_it_names_the_user",
            "client_chooses_no_identity_under_any_name_or_route",
            "check_describes_the_routed_request_and_nothing_forged",
            "broken_login_server_gives_503_after_one_retry",
            "no_other_application_stands_in_for_the_login_server",
        ],
    ),
    (
        "change anything with a replayed message, even after a restart of the balancer",
        &[
            "malformed_and_replayed_requests_get_nothing",
            "recorded_invitation_gives_nothing_away",
            "replayed_runs_do_not_evict_the_running_backend",
        ],
    ),
    (
        "consume unbounded memory with a flood on port 7377",
        &["flood_of_invalid_datagrams_changes_nothing", "burst_of_a_member_passes_during_a_flood"],
    ),
    (
        "push a balancer far above `lb.limits.memory` with requests or stalled connections",
        &[
            "unread_pages_for_an_unknown_host_are_bounded",
            "unread_websockets_in_the_tunnel_are_bounded",
            "uploads_that_stall_in_the_tunnel_are_bounded",
        ],
    ),
    (
        "get requests at the address of a backend that is down",
        &["stranger_at_the_address_of_a_dead_backend_gets_no_request"],
    ),
    (
        "read or change requests between two machines, unless you have put their network into `lb.direct`, or listed a backend without TLS",
        &["request_to_another_machine_is_encrypted_and_does_not_look_local"],
    ),
    // The program
    (
        "get a key, the admin socket, a capability, or scrimp's `SCRIMP_…` and `AWS_…` variables",
        &["program_has_its_own_user_and_nothing_of_scrimp", "program_gets_no_secret_variable"],
    ),
    (
        "make scrimp publish or read a secret for it through a link",
        &[
            "program_gains_nothing_by_links_with_the_package",
            "files_behind_a_link_give_no_key",
            "error_page_behind_a_link_gives_no_key",
            "link_in_a_shared_directory_leads_to_no_secret",
        ],
    ),
    (
        "route visitors to scrimp's admin socket, or through a link to the socket of another user",
        &[
            "program_gains_nothing_by_links_with_the_package",
            "socket_of_an_application_never_leads_to_scrimp",
            "name_of_a_socket_does_not_lead_out_of_its_directory",
        ],
    ),
    (
        "use an invitation of `scrimp invite --renew`, even if it reads it",
        &["leaked_line_of_a_renewal_gives_no_key", "made_up_key_cannot_state_its_own_domains"],
    ),
    // Another user of the machine
    (
        "use an alias, the loopback address of a tunnelled application, to get past `clients` or `users`",
        &[
            "other_user_cannot_use_an_alias_of_the_proxy",
            "only_the_user_of_nginx_can_use_an_alias",
            "other_user_gains_nothing_by_closing_first",
            "other_user_cannot_use_a_udp_alias",
            "other_user_cannot_forge_a_flow_of_the_proxy",
            "udp_alias_of_nginx_needs_clients_that_admit_this_machine",
        ],
    ),
    (
        "get requests by listening at an alias",
        &[
            "other_user_cannot_listen_at_an_alias_while_scrimp_is_stopped",
            "alias_that_another_process_has_is_replaced",
            "process_with_all_aliases_gets_no_request",
            "each_service_of_a_balancer_may_open_low_ports",
        ],
    ),
    (
        "read the release of another user's site, once it is deployed",
        &["release_is_closed_to_the_users_of_other_sites"],
    ),
    (
        "stall the balancer with an nginx of their own, or with connections to an alias",
        &[
            "flood_of_resets_at_an_alias_stalls_no_site",
            "other_nginx_delays_no_drain",
            "haproxy_of_another_user_delays_no_drain",
        ],
    ),
    (
        "reach an internal application as a user of a balancer's machine, unless that machine offers or uses it",
        &["no_query_is_in_clear_text_and_no_port_is_open"],
    ),
    (
        "take the local port of an internal application, to collect the password of a program that scrimp starts",
        &[
            "program_waits_while_its_port_is_taken",
            "port_of_a_use_outlives_the_programs_of_a_dead_node_or_launcher",
            "several_programs_leave_each_other_alone",
        ],
    ),
    // A backend
    (
        "take a port or use up the limits of another site, if it has `--domain`",
        &[
            "stolen_key_takes_no_port",
            "stolen_key_gets_no_share_in_an_application_with_the_same_name",
            "sites_of_the_proxy_share_no_limit",
            "sites_of_nginx_share_no_limit",
            "sites_of_haproxy_share_no_limit",
        ],
    ),
    (
        "take more than its budget of a balancer's memory, or keep nginx's file from being written for other sites, if it has `--domain`",
        &[
            "random_offers_of_one_key_take_at_most_16_mb",
            "changing_routes_take_at_most_16_mb",
            "file_is_written_although_many_keys_add_up",
            "expanding_offer_is_refused_by_the_proxy",
            "copies_of_the_ca_bundle_count_and_a_refusal_opens_no_path",
            "number_that_nginx_cannot_read_is_refused",
            "offer_that_nginx_rejects_is_left_out",
            "offer_that_fails_only_with_a_certificate_is_left_out",
            "port_that_another_program_has_is_left_out",
            "port_that_another_program_has_on_ipv6_is_left_out",
            "unusual_offers_keep_the_file_valid_and_the_password",
            "expanding_offer_does_not_block_the_file_of_nginx",
        ],
    ),
    (
        "connect to another internal application, or offer one without `--offer`",
        &["balancer_refuses_a_connection_without_the_right", "only_invited_machines_offer_and_use"],
    ),
    (
        "fetch the release of a site that does not name it, or that its key does not permit",
        &[
            "backend_of_another_site_gets_no_byte_under_any_name",
            "machine_of_another_site_gets_neither_a_parcel_nor_the_record",
            "key_must_permit_the_whole_site",
        ],
    ),
    ("keep an internal connection after `scrimp revoke`", &["removal_of_either_end_cuts_its_connections"]),
    (
        "get requests for other domains, impersonate a balancer or another backend, or invite a machine",
        &[
            "backend_gets_only_the_domains_of_its_pass",
            "connection_of_the_old_key_gets_no_later_request",
            "thief_cannot_speak_for_a_backend_or_a_balancer",
            "stolen_key_cannot_take_the_name_or_address_of_a_member",
            "key_of_a_backend_makes_no_balancer_and_no_line",
        ],
    ),
    (
        "otherwise respond to a CA at these paths, or get the key of one of scrimp's certificates",
        &[
            "key_of_a_backend_gives_no_certificate",
            "only_the_cluster_key_gets_documents",
            "backend_of_the_proxy_answers_no_ca",
            "backend_of_nginx_answers_no_ca",
            "backend_of_haproxy_answers_no_ca",
        ],
    ),
    (
        "get a provider's token, or choose the names whose address records scrimp changes",
        &["bad_dns_provider_is_named_and_changes_nothing", "domain_of_a_backend_gets_no_record"],
    ),
    (
        "get another request or rejoin with its key or an earlier one-time invitation, after `scrimp revoke NAME` has exited with status 0",
        &[
            "removal_under_load_loses_no_request_on_direct_paths",
            "removed_key_gets_no_tunnel",
            "removal_ends_the_renewal_of_another_balancer",
            "removed_machine_gets_nothing_after_random_histories",
            "starting_balancer_keeps_invited_backends_from_the_database",
            "remove_fails_while_nginx_keeps_the_old_file",
            "remove_waits_for_the_old_workers_of_nginx",
            "remove_fails_while_nginx_runs_without_scrimp",
            "remove_fails_while_a_balancer_is_silent_but_not_after_it_has_left",
        ],
    ),
    // A writer to the bucket
    (
        "join, forge a removal, or plant a certificate",
        &[
            "node_with_other_key_stays_outside_and_learns_why",
            "store_keeps_removals_for_a_new_balancer_and_takes_no_forged_one",
            "certificates_that_do_not_fit_are_refused",
            "link_in_the_seed_store_leads_nowhere",
        ],
    ),
    // A balancer
    (
        "run its own code on a backend that has joined, set a variable there, or add a deployer",
        &[
            "own_key_in_the_files_of_a_balancer_deploys_nothing",
            "applier_refuses_all_that_a_balancer_with_the_cluster_key_forges",
            "node_can_ask_only_about_ports_and_its_own_programs",
            "parcel_of_another_key_cluster_site_or_kind_is_refused",
            "forged_list_is_refused",
        ],
    ),
    (
        "connect through the tunnel to anything that the backend does not offer",
        &["backend_connects_only_to_its_own_applications"],
    ),
    (
        "stay a member, or block later removals, after its key was deleted on the other balancers",
        &[
            "holder_that_only_claims_the_new_key_is_expelled",
            "removals_of_a_stolen_balancer_end_with_its_key",
            "epoch_of_a_thief_locks_no_balancer_out",
            "thief_at_the_address_of_a_balancer_hides_it_only_until_its_key_is_deleted",
        ],
    ),
];

/// Returns the first sentence after each "Cannot" of the page.
fn promises_of(page: &str) -> Vec<String> {
    let mut text = page.split_whitespace().collect::<Vec<_>>().join(" ").replace('[', "");
    while let Some((before, rest)) = text.split_once("](") {
        text = format!("{before}{}", rest.split_once(')').unwrap().1);
    }
    let sentence = |rest: &str| rest.split(". ").next().unwrap().to_owned();
    text.split("**Cannot** ").skip(1).map(sentence).collect()
}

/// Whether `tests/run` runs a test with the attribute `ignore`.
fn is_run(attributes: &str) -> bool {
    ["\"needs ", "\"interop: ", "\"slow: "].iter().any(|reason| attributes.contains(reason))
}

/// Returns the names of the tests in a directory and below it that `tests/run` runs.
pub(super) fn tests_in(directory: &Path) -> Vec<String> {
    let mut names = Vec::new();
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            names.extend(tests_in(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let code = fs::read_to_string(path).unwrap().replace("#[tokio::test", "#[test");
            let tests = code.split("#[test").skip(1).filter_map(|rest| rest.split_once("fn "));
            let run = tests.filter(|(attributes, _)| !attributes.contains("#[ignore") || is_run(attributes));
            names.extend(run.map(|(_, rest)| rest.split('(').next().unwrap().to_owned()));
        }
    }
    names
}

#[test]
fn each_promise_of_the_page_has_a_row() {
    assert_eq!(promises_of(PAGE), PROMISES.iter().map(|(promise, _)| *promise).collect::<Vec<_>>());
}

#[test]
fn each_row_names_tests_that_run() {
    let tests = [tests_in(&repository("src")), tests_in(&repository("tests"))].concat();
    assert!(PROMISES.iter().all(|(_, names)| !names.is_empty()));
    let named = PROMISES.iter().flat_map(|(_, names)| *names);
    let missing: Vec<_> = named.filter(|name| !tests.iter().any(|test| test == *name)).collect();
    assert!(missing.is_empty(), "there are no tests {missing:?}");
}
