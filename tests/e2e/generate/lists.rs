//! nginx in front of backends that are in a list.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::time::{Duration, Instant};

use support::node::DemoApp;
use support::{free_port, short_or_full};

use super::{Place, web};

/// The time between two lists.
const PAUSE: Duration = Duration::from_millis(10);

/// At full size, 1,000 lists arrive in 10 s.
#[test]
#[ignore = "needs nginx"]
fn many_lists_cause_few_reloads_and_the_last_one_is_served() {
    let count = short_or_full(200, 1000);
    let (place, ports) = (Place::new(), [free_port(), free_port()]);
    let [a, b] = [("a", ports[0]), ("b", ports[1])].map(|(name, port)| DemoApp::start(name, port));
    let pipe = place.cluster.pipe("lists");
    let app = web(1, place.port(), &format!("backends = \"exec:cat {}\"\n", pipe.display()));
    let lb = place.balancer_with("lb", &(place.settings("nginx", &place.target()) + &app));
    let mut lists = OpenOptions::new().write(true).open(&pipe).unwrap();
    writeln!(lists, "127.0.0.1:{}\n", ports[0]).unwrap();
    place.await_served(&lb, "a", &["a"]);

    let reloads = || lb.metric("scrimp_generate_reloads_total").unwrap();
    let (before, began) = (reloads(), Instant::now());
    for i in 1..count {
        writeln!(lists, "127.0.0.1:{}\n", 1000 + i).unwrap();
        std::thread::sleep((began + PAUSE * i).saturating_duration_since(Instant::now()));
    }
    // Only the last list has a backup backend.
    writeln!(lists, "127.0.0.1:{}\n127.0.0.1:{},priority=1\n", ports[0], ports[1]).unwrap();
    let backup = format!("127.0.0.1:{} weight=1 max_fails=2 fail_timeout=5s backup", ports[1]);
    place.await_text(&lb, "the last list is in the file", |text| text.contains(&backup));
    place.await_served(&lb, "a", &["a"]);
    let (took, reloads) = (began.elapsed(), reloads() - before);
    println!("{count} lists in {took:?}: {reloads} reloads");
    // Allow one reload at the beginning, and one every two seconds.
    assert!(reloads <= 1.0 + (took.as_secs_f64() / 2.0).ceil(), "{reloads} reloads in {took:?}");

    // nginx fails over to the backup by itself.
    drop(a);
    place.await_served(&lb, "a", &["b"]);
    drop(b);
}
