//! Real clients through the proxy: h2load, and curl over HTTP/2 and HTTP/1.1.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use support::distance::distant;
use support::http_proxy::HttpProxy;
use support::{Origin, ok, require, short_or_full};

use super::backends::h2c_proxy;

/// Runs curl and returns the status of each response. A request without a response has the status `000`.
fn curl(options: &[&str], url: &str) -> Vec<String> {
    let output = require::command("curl")
        .args(["--silent", "--show-error", "--max-time", "20", "--output", "/dev/null", "--write-out", "%{http_code} "])
        .args(options)
        .arg(url)
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let statuses: Vec<String> = text.split_whitespace().map(str::to_owned).collect();
    if statuses.iter().any(|status| status == "000") {
        println!("{}", String::from_utf8_lossy(&output.stderr));
    }
    statuses
}

/// A page with 100 pictures, in a browser that has 16 KB of cookies for it.
#[test]
#[ignore = "interop: needs h2load"]
fn parallel_requests_with_large_cookies_are_served() {
    let origin = Origin::http(|_| {
        thread::sleep(Duration::from_millis(50));
        Some(ok("picture"))
    });
    let http1 = HttpProxy::new(&[origin.address]);
    let h2c = h2c_proxy(&[http1.proxy.address(http1.port)]);
    let cookie = format!("cookie: {}a=b", "session=0123456789abcdef; ".repeat(630));
    for balancer in [&http1, &h2c] {
        let url = format!("http://{}/", balancer.proxy.address(balancer.port));
        let output =
            require::command("h2load").args(["-n", "100", "-c", "1", "-m", "100", "-H", &cookie, &url]).output();
        let text = String::from_utf8(output.unwrap().stdout).unwrap();
        assert!(text.contains("100 succeeded, 0 failed") && text.contains("status codes: 100 2xx"), "{text}");
    }
}

/// Starts an origin that rejects an upload as soon as it has the head. It then reads the rest of the body if
/// `reads_rest`, and otherwise closes the connection at once.
fn refusing_origin(reads_rest: bool) -> Origin {
    Origin::start(move |mut stream| {
        let mut head = Vec::new();
        let mut byte = [0];
        while !head.ends_with(b"\r\n\r\n") {
            match stream.read(&mut byte) {
                Ok(1) => head.push(byte[0]),
                _ => return,
            }
        }
        let _ = stream.write_all(b"HTTP/1.1 413 Content Too Large\r\nContent-Length: 2\r\nConnection: close\r\n\r\nno");
        if reads_rest {
            let _ = stream.shutdown(std::net::Shutdown::Write);
            let mut rest = vec![0; 65_536];
            while let Ok(1..) = stream.read(&mut rest) {}
        }
    })
}

/// Also uses a link with high latency, over which a client sends much more of the body before the rejection reaches it.
#[test]
#[ignore = "needs curl"]
fn refused_uploads_get_their_response() {
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(30 << 20).unwrap();
    let upload = ["--upload-file", file.path().to_str().unwrap(), "--header", "Expect:"];
    for reads_rest in [true, false] {
        let origin = refusing_origin(reads_rest);
        let balancer = HttpProxy::new(&[origin.address]);
        let near: SocketAddr = balancer.proxy.address(balancer.port);
        for (address, tries) in [(near, 1), (distant(near), short_or_full(2, 8))] {
            for version in ["--http2-prior-knowledge", "--http1.1"] {
                let options = [&upload[..], &[version]].concat();
                let statuses: Vec<_> = (0..tries).flat_map(|_| curl(&options, &format!("http://{address}/"))).collect();
                assert_eq!(statuses, vec!["413"; tries], "{version}, distant: {}, {reads_rest}", address != near);
            }
        }
    }
}
