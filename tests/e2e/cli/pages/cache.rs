//! WordPress and Django with the settings from guides/cache.md.

use support::{promise, repository, short_or_full};

use super::fleet::{add_second_balancer, run, shop};
use super::{BACKENDS, LB, blocks, paste, php};

const GUIDE: &str = include_str!("../../../../deploy/docs/guides/cache.md");
const FUNCTIONS: &str = r#"status() { get "$@" -o /dev/null -w '%header{cache-status}\n'; }
is_hit() { [ "$(status "$@")" = 'scrimp; hit' ]; }"#;

#[test]
#[ignore = "long: needs root for systemd"]
fn cached_django_keeps_logins_apart_and_outlasts_its_machines() {
    let lab = shop(2);
    add_second_balancer(&lab);
    run(&lab, "laptop", &format!("{FUNCTIONS}\n{}", include_str!("cached_django.sh")));
    run(&lab, "lb-2", "collect_alerts");
    run(&lab, LB, "collect_alerts");
    BACKENDS.iter().for_each(|(machine, _)| lab.power_off(machine));
    run(&lab, "laptop", "visit() { get /release && get /release --connect-to ::10.0.0.2:; }; repeat visit");
    std::thread::sleep(std::time::Duration::from_secs(short_or_full(30, 600)));
    run(&lab, "laptop", &format!("{FUNCTIONS}; stop; diff /dev/null /tmp/failed; status /release | grep ttl=-"));
    // This page was cached only under the replaced release, so it must not be served.
    run(&lab, "laptop", "ends_with 22 'error: 50' get '/release?two'");
    run(&lab, LB, "ends_with 3 'do not respond' scrimp status");
    let alerts = [LB, "lb-2"].map(|machine| run(&lab, machine, "cat /tmp/alerts")).concat();
    // The worker has a problem of its own, which may come in the same message.
    let topics = ["application shop ", "no machine runs the worker"];
    assert_eq!(topics.map(|topic| alerts.lines().filter(|alert| alert.contains(topic)).count()), [1, 1]);
    assert!(alerts.lines().all(|alert| topics.iter().any(|topic| alert.contains(topic))));
}

#[test]
#[ignore = "benchmark: needs WordPress, and root for systemd"]
fn cached_wordpress_keeps_logins_apart_and_serves_100_times_the_pages() {
    let lab = php::machines();
    paste(&lab, &blocks(php::GUIDE)[..1]);
    let rate = |count: u32| -> f64 {
        let output = run(&lab, "laptop", &format!("h2load -c 8 -n {count} https://$DOMAIN/hello-world/"));
        assert!(output.contains(&format!("status codes: {count} 2xx")));
        output.split(" req/s").next().unwrap().rsplit(' ').next().unwrap().parse().unwrap()
    };
    let without = rate(100).max(rate(200));
    paste(&lab, &blocks(GUIDE));
    run(&lab, "laptop", &format!("{FUNCTIONS}\n{}", include_str!("cached_wordpress.sh")));
    promise::at_most("pages a second without the cache", 100.0 * without / rate(50_000), 1.0, "% of those with it");
    php::publish(&lab, "first");
}

#[test]
#[ignore = "long: needs WordPress, and root for systemd"]
fn crowd_from_facebook_costs_wordpress_at_most_5_requests() {
    const LOG: &str = "/srv/blog/uploads/requests";
    let (web, _) = BACKENDS[0];
    let lab = php::machines();
    lab.copy("laptop", &repository("tests/tools/prefetch.mjs"), "/root/prefetch.mjs");
    paste(&lab, &blocks(php::GUIDE)[..1]);

    // Let WordPress itself log its requests. The guide's block commits and deploys that change.
    let log = format!(r#"file_put_contents("{LOG}", ($_SERVER["REQUEST_URI"] ?? "") . PHP_EOL, FILE_APPEND);"#);
    run(&lab, "laptop", &format!("sed -i '1a {log}' blog/public/wp-config.php"));
    paste(&lab, &blocks(GUIDE));

    run(&lab, "laptop", include_str!("crowd.sh"));
    let requests = run(&lab, web, &format!("grep hello-world {LOG}"));
    assert!(requests.lines().count() <= 5, "{requests}");

    let chromium = "TOOLS=/root/browser CHROMIUM=/usr/bin/chromium node /root/prefetch.mjs";
    let status = run(&lab, "laptop", &format!("{chromium} https://$DOMAIN/hello-world/"));
    assert!(status.contains("scrimp; hit") || status.contains("detail=expired"), "{status}");
    run(&lab, web, &format!("! grep fbclid {LOG}"));

    lab.power_off(web);
    run(&lab, "laptop", &format!("{FUNCTIONS}; wait_for 'status /hello-world/ | grep ttl=-'"));
    run(&lab, "laptop", include_str!("crowd.sh"));
}
