//! A proxy in front of the test CA Pebble that injects faults.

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

/// Forwards ACME requests to Pebble, with these faults:
/// - It rejects every fourth order with `Retry-After`.
/// - It truncates the response to the first `POST` of each kind, and to 5 % of the later ones.
/// - Its renewal information (ARI) says that every certificate must be renewed at once.
/// - It rejects each order that says which certificate it replaces.
pub struct Faulty {
    pub address: SocketAddr,
    /// The method and the path of each request.
    pub requests: Mutex<Vec<String>>,
    /// The number of orders that were rejected because they said which certificate they replace.
    pub renewals: AtomicUsize,
    /// If set, each order is refused with this link, as Let's Encrypt does for a name that it has paused.
    pub unpause_link: Mutex<Option<String>>,
}

impl Faulty {
    pub fn start(pebble: &Pebble) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let faulty = Arc::new(Self {
            address,
            requests: Mutex::default(),
            renewals: AtomicUsize::new(0),
            unpause_link: Mutex::default(),
        });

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

            // The kind of a request is its method and path, without the last segment.
            let kind = |line: &str| line.rsplit_once('/').map(|(kind, _)| kind.to_owned());
            let is_first = requests.iter().filter(|request| kind(request) == kind(&line)).count() == 1;
            line.starts_with("POST") && (is_first || crate::seeded_bytes::<1>()[0].is_multiple_of(20))
        };

        let unpause_link = self.unpause_link.lock().unwrap().clone();
        let response = match line.as_str() {
            "POST /order-plz" if let Some(link) = &unpause_link => paused(link),
            "POST /order-plz" if self.count("POST /order-plz") % 4 == 1 => error(429, "rateLimited"),
            "POST /order-plz" if is_renewal(&body) => {
                self.renewals.fetch_add(1, Ordering::Relaxed);
                error(409, "alreadyReplaced")
            }
            _ if line.starts_with("GET /renewal/") => past_window(),
            _ => {
                let mut response = forward(pebble, &head, &body);
                if line == "GET /dir" {
                    // Add a `renewalInfo` URL (ARI) to Pebble's ACME directory, so that clients ask this proxy when to
                    // renew.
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

/// Returns the response for a paused name. It has no `Retry-After`: see `NewOrder` in Boulder's `wfe2/wfe.go`.
fn paused(link: &str) -> String {
    let detail = format!("This account may not order certificates for shop.test. To end the pause, visit {link}");
    let body = serde_json::json!({ "type": "urn:ietf:params:acme:error:rateLimited", "detail": detail }).to_string();
    format!("HTTP/1.1 429 Error\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

fn ok_json(body: &str) -> String {
    format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

/// Returns a response with renewal information (ARI) whose suggested window is already over.
fn past_window() -> String {
    let date = |days: u64| humantime::format_rfc3339_seconds(SystemTime::now() - Duration::from_secs(days * 86_400));
    ok_json(&format!("{{\"suggestedWindow\":{{\"start\":\"{}\",\"end\":\"{}\"}}}}", date(2), date(1)))
}

/// Returns whether the signed ACME order in `body` says that it replaces an earlier certificate.
fn is_renewal(body: &[u8]) -> bool {
    let signed: Value = serde_json::from_slice(body).unwrap();
    let payload = BASE64_URL_SAFE_NO_PAD.decode(signed["payload"].as_str().unwrap()).unwrap();
    String::from_utf8_lossy(&payload).contains("replaces")
}
