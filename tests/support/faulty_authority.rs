//! A certificate authority with faults, in front of pebble.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use serde_json::Value;

use crate::pebble::Pebble;
use crate::tls::{accept, any_client, connect, read_head};

/// Passes on requests to pebble. It refuses every fourth order with `Retry-After`, cuts the first of each kind of answer
/// and 5 % of the others, wants every certificate to be renewed at once, and does not accept renewals as such.
pub struct Faulty {
    pub address: SocketAddr,
    /// The method and the path of each request.
    pub requests: Mutex<Vec<String>>,
    pub renewals: AtomicUsize,
}

impl Faulty {
    pub fn start(pebble: &Pebble) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let faulty = Arc::new(Self { address, requests: Mutex::default(), renewals: AtomicUsize::new(0) });

        let server = pebble.site().server();
        let pebble_address = pebble.address();
        let shared = Arc::clone(&faulty);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let server = Arc::clone(&server);
                let faulty = Arc::clone(&shared);
                thread::spawn(move || faulty.serve(accept(client, &server), pebble_address));
            }
        });
        faulty
    }

    /// Serves one request, and closes the connection.
    fn serve(&self, mut client: impl Read + Write, pebble: SocketAddr) {
        let Ok(head) = read_head(&mut client) else { return };
        let head = String::from_utf8(head).unwrap();
        let line = head.split(" HTTP").next().unwrap_or_default().to_owned();
        let length =
            head.to_ascii_lowercase().lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        client.read_exact(&mut body).unwrap();

        let must_truncate = {
            let mut requests = self.requests.lock().unwrap();
            requests.push(line.clone());
            let kind = |line: &str| line.rsplit_once('/').map(|(kind, _)| kind.to_owned());
            let is_first = requests.iter().filter(|request| kind(request) == kind(&line)).count() == 1;
            line.starts_with("POST") && (is_first || crate::seeded_bytes::<1>()[0].is_multiple_of(20))
        };

        let response = match line.as_str() {
            "POST /order-plz" if self.count("POST /order-plz") % 4 == 1 => error(429, "rateLimited"),
            "POST /order-plz" if is_renewal(&body) => {
                self.renewals.fetch_add(1, Ordering::Relaxed);
                error(409, "alreadyReplaced")
            }
            _ if line.starts_with("GET /renewal/") => past_window(),
            _ => {
                let mut response = forward(pebble, &head, &body);
                if line == "GET /dir" {
                    // Announce this proxy's renewal information in the ACME directory.
                    let opening = format!("{{\"renewalInfo\":\"https://{}/renewal\",", self.address);
                    let directory = response.split_once("\r\n\r\n").unwrap().1.trim();
                    response = ok_json(&directory.replacen('{', &opening, 1));
                }

                if must_truncate {
                    response.truncate(response.len() / 2);
                }
                response
            }
        };

        let _ = client.write_all(response.as_bytes());
        let _ = client.flush();
    }

    fn count(&self, wanted: &str) -> usize {
        self.requests.lock().unwrap().iter().filter(|line| line.starts_with(wanted)).count()
    }
}

/// Sends a request to Pebble at `to`, and returns the whole response.
fn forward(to: SocketAddr, head: &str, body: &[u8]) -> String {
    let mut pebble = connect(to, &any_client(), None).unwrap();
    let head = head.replacen("\r\n", "\r\nconnection: close\r\n", 1);
    pebble.write_all(&[head.as_bytes(), body].concat()).unwrap();

    let mut response = Vec::new();
    let _ = pebble.read_to_end(&mut response);
    String::from_utf8(response).unwrap()
}

fn error(status: u16, kind: &str) -> String {
    let body = format!("{{\"type\":\"urn:ietf:params:acme:error:{kind}\",\"detail\":\"a fault\"}}");
    let length = body.len();
    format!("HTTP/1.1 {status} Error\r\nretry-after: 1\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}")
}

fn ok_json(body: &str) -> String {
    format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

/// Returns a window for a renewal that has ended.
fn past_window() -> String {
    let date = |days: u64| humantime::format_rfc3339_seconds(SystemTime::now() - Duration::from_secs(days * 86_400));
    ok_json(&format!("{{\"suggestedWindow\":{{\"start\":\"{}\",\"end\":\"{}\"}}}}", date(2), date(1)))
}

/// Whether a signed order names a certificate that it replaces.
fn is_renewal(body: &[u8]) -> bool {
    let signed: Value = serde_json::from_slice(body).unwrap();
    let payload = BASE64_URL_SAFE_NO_PAD.decode(signed["payload"].as_str().unwrap()).unwrap();
    String::from_utf8_lossy(&payload).contains("replaces")
}
