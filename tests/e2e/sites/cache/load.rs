//! The memory and the CPU time of the cache.

use std::net::TcpStream;
use std::time::Duration;
use std::{fs, thread};

use scrimp_generate::TemplateSource;
use support::nginx::Nginx;
use support::{eventually, frames, free_port, promise, require, short_or_full};

use super::Blog;
use crate::sites::files::cpu_time_of_workers;

#[test]
fn crawler_and_slow_clients_neither_evict_the_front_page_nor_pass_the_budget() {
    const BUDGET_KIB: u64 = 64 << 10;
    let blog = &Blog::start("limits.memory = '64MiB'", "cache=1h");
    let lb = &blog.site.lb;
    blog.get("/", "");
    blog.expect("/", "", "hit");
    let (idle, mut peak) = (lb.anonymous_kib(), 0);
    // Each stalled client holds a cached response of its own, and reads no byte of it.
    let stall = |at: u32| {
        let stream = support::connect_from([127, 0, 1, (at % 250) as u8], blog.site.listen).unwrap();
        let mut client = frames::Client::with(stream, &[(4, 0)]);
        client.get(1, &format!("/size/400000?{at}"));
        client.until_within(support::PATIENCE, |client| client.responses.contains_key(&1));
        peak = lb.anonymous_kib().max(peak);
        client
    };
    let _slow: Vec<_> = (0..500).map(stall).collect();
    let crawl = |crawler: u8| {
        let (mut client, mut peak) = (blog.site.connect([127, 0, 2, crawler]), 0);
        for at in 0..short_or_full(3000, 250_000) {
            client.send(format!("GET /size/4000?{crawler}-{at} HTTP/1.1\r\nhost: a.example\r\n\r\n"));
            assert_eq!(client.response().body.len(), 4000);
            if at % 100 == 0 {
                peak = lb.anonymous_kib().max(peak);
            }
        }
        peak
    };
    let peaks =
        thread::scope(|scope| [1, 2, 3, 4].map(|at| scope.spawn(move || crawl(at))).map(|one| one.join().unwrap()));
    assert_eq!(blog.expect("/", "", "hit").text(), "1");
    assert!(lb.metric("scrimp_client_memory_bytes").unwrap() <= (BUDGET_KIB << 10) as f64);
    let grown = peaks.into_iter().fold(peak, u64::max) - idle;
    println!("the balancer has grown by {grown} KiB");
    // Allow a margin for the allocator's overhead, as in the other tests of the budget.
    assert!(grown <= BUDGET_KIB / 4 * 5 + (10 << 10));
}

#[test]
#[ignore = "benchmark: compares the CPU time with nginx"]
fn hit_costs_no_more_than_in_nginx() {
    let (blog, mut nginx, port) = (Blog::start("workers = 1", "cache=1h"), Nginx::prepare(), free_port());
    let (target, origin) = (nginx.config(TemplateSource::Nginx).target, blog.site.origins[0].port());
    let folder = target.ancestors().nth(2).unwrap();
    let location = format!(
        "location / {{ proxy_pass http://127.0.0.1:{origin}; proxy_http_version 1.1; proxy_cache all; proxy_cache_valid 1h; }}"
    );
    let server = format!(
        "server {{ listen 127.0.0.1:{port}; access_log off; sendfile on; tcp_nopush on; keepalive_requests 100000; {location} }}"
    );
    fs::write(&target, format!("proxy_cache_path {:?} keys_zone=all:1m; {server}", folder.join("cache"))).unwrap();
    nginx.launch();
    eventually("the port is open", || TcpStream::connect(("127.0.0.1", port)).is_ok());
    // The front page of WordPress has about 50 KB.
    for bytes in [1000, 50_000] {
        let cost = |address: String, used: &dyn Fn() -> Duration| {
            let (before, url) = (used(), format!("http://{address}/size/{bytes}"));
            let output = require::command("h2load").args(["--h1", "-c", "16", "-n", "30000", &url]).output().unwrap();
            assert!(String::from_utf8_lossy(&output.stdout).contains("status codes: 30000 2xx"), "{output:?}");
            (used() - before).as_secs_f64()
        };
        let of_nginx = || cost(format!("127.0.0.1:{port}"), &|| cpu_time_of_workers(&folder.join("nginx.pid")));
        let mut ratios = [(); 5].map(|()| cost(blog.site.listen.to_string(), &|| blog.site.lb.cpu_time()) / of_nginx());
        ratios.sort_by(f64::total_cmp);
        promise::at_most(&format!("CPU time for a hit of {bytes} bytes"), ratios[2], 1.0, "× nginx");
    }
    assert!(blog.app.count.load(super::SeqCst) < 100);
}
