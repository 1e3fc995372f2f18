//! Request targets that are not UTF-8.

use std::io::{BufRead as _, BufReader, Write as _};

use support::{Origin, eventually, ok};

use super::{Site, VISITOR, over_both_versions, serve};

/// An application that responds with the first line of each request, in which `\xe4` stands for a raw byte.
fn first_lines() -> Origin {
    Origin::start(|stream| {
        let mut lines = BufReader::new(&stream).split(b'\n').map_while(Result::ok);
        while let Some(first) = lines.next() {
            lines.find(|line| line == b"\r");
            let _ = (&stream).write_all(&ok(&first.trim_ascii().escape_ascii().to_string()));
        }
    })
}

fn ask(site: &Site, target: &[u8]) -> String {
    let mut wire = site.connect(VISITOR);
    wire.send([b"GET ", target, b" HTTP/1.1\r\nHost: a\r\n\r\n"].concat());
    wire.response().text().to_owned()
}

#[test]
fn query_in_latin_1_passes_unchanged() {
    let origin = first_lines();
    let site = serve("", &[origin.port()], "");
    assert_eq!(ask(&site, b"/?q=\xe4"), r"GET /?q=\xe4 HTTP/1.1");
    assert_eq!(ask(&site, b"http://a?q=\xe4%E4"), r"GET /?q=\xe4%E4 HTTP/1.1");
}

#[test]
fn raw_bytes_are_encoded_in_logs_in_paths_and_for_h2c() {
    let origin = first_lines();
    let [http1, h2c] = &over_both_versions("[lb.request-log]\nfile = \"journal\"\nquery = true", &origin);
    assert_eq!(ask(http1, b"/?q=\xf6"), r"GET /?q=\xf6 HTTP/1.1");
    eventually("the log has the request", || http1.lb.log().contains("\"path\":\"/?q=%F6\""));
    assert_eq!(ask(h2c, b"/?q=\xf6"), "GET /?q=%F6 HTTP/1.1");
    assert_eq!(ask(http1, b"/admin\xa0?q=\xf6"), r"GET /admin%A0?q=\xf6 HTTP/1.1");
}
