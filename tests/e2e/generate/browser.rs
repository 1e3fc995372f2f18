//! A real browser uses a site through the proxy and through nginx, and sees the same.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use support::tls::Authority;
use support::{Running, repository, require, short_or_full};

use super::both_modes::BothModes;

/// Starts the site in `tests/tools/browser.mjs`. Returns its process and its port.
fn start_site() -> (Running, u16) {
    let mut process = Running(browser(&["serve"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
    let mut port = String::new();
    BufReader::new(process.0.stdout.as_mut().unwrap()).read_line(&mut port).unwrap();
    (process, port.trim().parse().expect("the site prints its port"))
}

fn browser(arguments: &[&str]) -> Command {
    let mut command = require::command("node");
    command.arg(repository("tests/tools/browser.mjs")).args(arguments);
    command.env("TOOLS", require::tool("browser")).env("CHROMIUM", require::program("chromium"));
    command.env("PAUSE_SECONDS", short_or_full("1", "45"));
    command.env("DOWNLOAD_MEGABYTES", short_or_full("10", "100")).env("UPLOAD_MEGABYTES", short_or_full("3", "30"));
    command
}

/// The application responds with 413 and closes its connection while the upload still arrives.
const REFUSED_AND_CLOSED: &str = "30 MB upload, refused and closed";

/// The parts of the page, and what the browser must see.
const PARTS: [(&str, &str); 9] = [
    ("100 requests with 16 KB of cookies", "100 × 200 16014"),
    ("upload, accepted", "complete"),
    ("30 MB upload, refused", "413 too large"),
    (REFUSED_AND_CLOSED, "413 too large"),
    ("events with a pause", "first, second, last"),
    ("WebSocket", "text, 200000 bytes, closed with 1000"),
    ("range request", "206 9abcdef-012345678"),
    ("download", "complete"),
    ("protocols", "h2"),
];

#[test]
#[ignore = "interop: needs Chromium, Node.js and nginx"]
fn browser_sees_the_same_site_through_proxy_and_nginx() {
    let ((_site, port), authority) = (start_site(), Authority::new());
    let certificate = authority.site("site", &["site.example"]);
    let both = BothModes::new(port, Some(&certificate.files), "");
    let urls = [both.proxy, both.nginx].map(|address| format!("https://{address}/"));
    let output = browser(&["visit", &urls[0], &urls[1]]).output().unwrap();
    let (text, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{text}\n{errors}");
    let seen: BTreeMap<String, [String; 2]> = serde_json::from_str(&text).unwrap();
    println!("{:<36}  {:<40}  nginx", "", "proxy");
    for (part, [proxy, nginx]) in &seen {
        println!("{part:<36}  {proxy:<40}  {nginx}");
    }
    let mut expected = BTreeMap::from(PARTS.map(|(part, result)| (part.to_owned(), [result; 2].map(str::to_owned))));
    // nginx responds with 502 if a write of the upload fails before it has read the response. No setting changes that.
    // The proxy reads the response after a failed write, so it must always pass on the 413.
    let [_, through_nginx] = &seen[REFUSED_AND_CLOSED];
    if through_nginx.starts_with("502 ") {
        expected.get_mut(REFUSED_AND_CLOSED).unwrap()[1].clone_from(through_nginx);
    }
    assert_eq!(seen, expected, "{errors}");
}
